"""Builds response bodies and stream chunks in the format of the OpenAI API."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from kvferry.common.protocol.generation import FinishReason, Token

Shown = Callable[[int], tuple[str, bytes | None]]
"""Returns the text and bytes of a token ID for a logprobs entry."""

# JSON has no infinity, so the OpenAI API reports this logprob for a token with zero probability.
_IMPOSSIBLE = -9999.0


class Reply(Protocol):
    """Formats one response, either as a single body or as stream chunks."""

    def opening(self) -> dict[str, Any] | None:
        """Return the chunk that precedes the first text, if the endpoint has one."""

    def chunk(self, text: str, tokens: Sequence[Token], finish: FinishReason | None) -> dict[str, Any]:
        """Return a chunk with ``text`` and the ``tokens`` generated since the previous chunk."""

    def body(self, text: str, tokens: Sequence[Token], finish: FinishReason) -> dict[str, Any]: ...

    def last_chunk(self) -> dict[str, Any]:
        """Return the chunk without choices that carries the usage."""


@dataclass(frozen=True, slots=True)
class _Head:
    """Fields common to all chunks of a response. If ``token_ids`` is set, choices include their token IDs."""

    id: str
    model: str
    created: int
    token_ids: bool

    def ids(self, tokens: Sequence[Token]) -> dict[str, Any]:
        return {"token_ids": [token.token_id for token in tokens]} if self.token_ids else {}

    def of(self, kind: str, choices: list[dict[str, Any]]) -> dict[str, Any]:
        return {"id": self.id, "object": kind, "created": self.created, "model": self.model, "choices": choices}


class ChatReply:
    """Formats a response of ``/v1/chat/completions``."""

    def __init__(self, id_: str, model: str, created: int, shown: Shown, logprobs: bool, token_ids: bool) -> None:
        self._head = _Head(id_, model, created, token_ids)
        self._shown = shown
        self._logprobs = logprobs

    def opening(self) -> dict[str, Any] | None:
        return self._chunk({"role": "assistant", "content": ""}, (), None)

    def chunk(self, text: str, tokens: Sequence[Token], finish: FinishReason | None) -> dict[str, Any]:
        return self._chunk({"content": text} if text or tokens else {}, tokens, finish)

    def last_chunk(self) -> dict[str, Any]:
        return self._head.of("chat.completion.chunk", [])

    def body(self, text: str, tokens: Sequence[Token], finish: FinishReason) -> dict[str, Any]:
        choice = {
            "index": 0,
            "message": {"role": "assistant", "content": text},
            "logprobs": self._format_logprobs(tokens),
            "finish_reason": finish.value,
            **self._head.ids(tokens),
        }
        return self._head.of("chat.completion", [choice])

    def _chunk(self, delta: dict[str, Any], tokens: Sequence[Token], finish: FinishReason | None) -> dict[str, Any]:
        choice = {
            "index": 0,
            "delta": delta,
            "logprobs": self._format_logprobs(tokens) if tokens else None,
            "finish_reason": finish.value if finish else None,
            **self._head.ids(tokens),
        }
        return self._head.of("chat.completion.chunk", [choice])

    def _format_logprobs(self, tokens: Sequence[Token]) -> dict[str, Any] | None:
        if not self._logprobs:
            return None
        content = [
            {
                **self._entry(token.token_id, token.logprob),
                "top_logprobs": [self._entry(entry.token_id, entry.logprob) for entry in token.top],
            }
            for token in tokens
        ]
        return {"content": content}

    def _entry(self, token_id: int, logprob: float | None) -> dict[str, Any]:
        text, raw = self._shown(token_id)
        return {"token": text, "logprob": _finite(logprob), "bytes": None if raw is None else list(raw)}


class CompletionReply:
    """Formats a response of ``/v1/completions``."""

    def __init__(self, id_: str, model: str, created: int, shown: Shown, logprobs: bool, token_ids: bool) -> None:
        self._head = _Head(id_, model, created, token_ids)
        self._shown = shown
        self._logprobs = logprobs
        self._offset = 0

    def opening(self) -> dict[str, Any] | None:
        return None

    def chunk(self, text: str, tokens: Sequence[Token], finish: FinishReason | None) -> dict[str, Any]:
        return self._head.of("text_completion", [self._choice(text, tokens, finish)])

    def last_chunk(self) -> dict[str, Any]:
        return self._head.of("text_completion", [])

    def body(self, text: str, tokens: Sequence[Token], finish: FinishReason) -> dict[str, Any]:
        return self.chunk(text, tokens, finish)

    def _choice(self, text: str, tokens: Sequence[Token], finish: FinishReason | None) -> dict[str, Any]:
        return {
            "index": 0,
            "text": text,
            "logprobs": self._format_logprobs(tokens),
            "finish_reason": finish.value if finish else None,
            **self._head.ids(tokens),
        }

    def _format_logprobs(self, tokens: Sequence[Token]) -> dict[str, Any] | None:
        if not self._logprobs or not tokens:
            return None
        shown = [self._shown(token.token_id) for token in tokens]
        offsets = []
        for text, raw in shown:
            offsets.append(self._offset)
            self._offset += len(text) if raw is None else _count_characters(raw)
        return {
            "tokens": [text for text, _ in shown],
            "token_logprobs": [_finite(token.logprob) for token in tokens],
            "top_logprobs": [self._alternatives(token) if token.top else None for token in tokens],
            "text_offset": offsets,
        }

    def _alternatives(self, token: Token) -> dict[str, float | None]:
        return {self._shown(entry.token_id)[0]: _finite(entry.logprob) for entry in token.top}


def _count_characters(raw: bytes) -> int:
    """Count the UTF-8 characters that start in ``raw``, by skipping continuation bytes."""
    return sum(byte & 0xC0 != 0x80 for byte in raw)


def _finite(logprob: float | None) -> float | None:
    if logprob is None:
        return None
    return logprob if math.isfinite(logprob) else _IMPOSSIBLE
