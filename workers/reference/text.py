"""Incremental detokenization and stop-string matching. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvferry.common.protocol.generation import FinishReason, Token

Decode = Callable[[Sequence[int]], str]
"""Converts token IDs to text, skipping special tokens. Incomplete UTF-8 sequences become U+FFFD."""

_REPLACEMENT = "\N{REPLACEMENT CHARACTER}"
# A character has at most 4 bytes, so an incomplete one spans at most 3 tokens.
_UNFINISHED = 3


@dataclass(frozen=True, slots=True)
class Piece:
    """A token and the text that it finalized. ``finish`` is set on the last piece."""

    token: Token
    text: str
    finish: FinishReason | None


class Detokenizer:
    """Converts a token stream to text, emitting each character once it can no longer change.

    It decodes a sliding window of the pending tokens and the most recently emitted ones, because the output of some decoders
    depends on the preceding token.
    """

    def __init__(self, decode: Decode, before: Sequence[int] = ()) -> None:
        """Continue after the tokens ``before``, which are ignored if they end in the middle of a character."""
        self._decode = decode
        known = decode(before) if before else ""
        self._window = [] if known.endswith(_REPLACEMENT) else list(before)
        self._sent = len(known) if self._window else 0  # Characters of the window that were emitted.
        self._context = len(self._window)  # Tokens of the window that were fully emitted at the last character boundary.

    def push(self, token_id: int) -> str:
        self._window.append(token_id)
        text = self._decode(self._window)
        certain = len(text.rstrip(_REPLACEMENT))
        if len(self._window) - self._context > _UNFINISHED:
            # No character spans this many tokens, so all but the tail is invalid for good. Until now even valid characters
            # could appear invalid, because byte fallback decodes a run of bytes as a unit.
            certain = max(certain, len(text) - _UNFINISHED)
        new = text[self._sent : certain]
        self._sent = max(self._sent, certain)
        if new and certain == len(text):
            del self._window[: self._context]
            self._context = len(self._window)
            self._sent = len(self._decode(self._window))
        elif not new and certain == len(text) and len(self._window) - self._context > _UNFINISHED:
            del self._window[self._context :]  # Tokens without text would grow the window without bound.
        return new

    def finish(self) -> str:
        """Flush an incomplete trailing character as replacement characters."""
        rest = self._decode(self._window)[self._sent :]
        self._sent += len(rest)
        return rest


class StopFilter:
    """Truncates text at the first stop string, holding back any suffix that could start one.

    The stop string that completes first wins. If several complete at the same character, the longest wins.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = stops
        self._held = ""
        self.stopped = False

    def push(self, text: str) -> str:
        """Add text and return the part that is safe to emit, which is empty once ``stopped`` is set."""
        if self.stopped:
            return ""
        held = self._held + text
        found = [(at + len(stop), at) for stop in self._stops if (at := held.find(stop)) >= 0]
        if found:
            self.stopped = True
            self._held = ""
            return held[: min(found)[1]]
        keep = max((_overlap(held, stop) for stop in self._stops), default=0)
        self._held = held[len(held) - keep :]
        return held[: len(held) - keep]

    def finish(self) -> str:
        """Flush the text that was held back."""
        rest = self._held
        self._held = ""
        return rest


def _overlap(text: str, stop: str) -> int:
    """Return the length of the longest suffix of ``text`` that is a proper prefix of ``stop``."""
    longest = min(len(text), len(stop) - 1)
    return next((size for size in range(longest, 0, -1) if text.endswith(stop[:size])), 0)


class TextStream:
    """Converts the tokens of one response to pieces of text. An end-of-sequence or stop token produces no text."""

    def __init__(self, decode: Decode, stops: Sequence[str], before: Sequence[int] = ()) -> None:
        self._detokenizer = Detokenizer(decode, before)
        self._filter = StopFilter(stops)

    def push(self, token: Token) -> Piece:
        """Return the piece for the next token. Its ``finish`` is STOP if the token completed a stop string."""
        text = "" if token.finish is FinishReason.STOP else self._filter.push(self._detokenizer.push(token.token_id))
        if token.finish is not None and not self._filter.stopped:
            text += self._filter.push(self._detokenizer.finish())
            text += self._filter.finish()
        return Piece(token, text, FinishReason.STOP if self._filter.stopped else token.finish)
