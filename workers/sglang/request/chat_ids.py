"""Adds token IDs to a chat stream, in the format of SGLang's completions, so that a router can continue it. Pure (no I/O)."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

HEADER = "x-kvferry-token-ids"
"""The request header with which a router asks for token IDs in a chat stream. A server without kvferry ignores it."""

_END_OF_CHOICES = "}]"


class ChatIds:
    """Adds token IDs to one chat stream with a single choice.

    Each event gets the tokens that were generated since the previous one.

    SGLang sends the last text and the finish reason in separate events. This class delays the first to send both at once, and
    puts the last token IDs only on the second, so that a router cannot continue a stream past its end.
    """

    def __init__(self) -> None:
        self._prompt: Sequence[int] | None = None
        self._pending: list[int] = []
        self._num_tokens = 0
        self._is_finishing = False
        self._held = ""

    def note_step(self, output: Mapping[str, Any]) -> None:
        """Record the token IDs in one engine output. Call this before rewriting the server-sent events for that output."""
        if not self._num_tokens:
            self._prompt = output.get("prompt_token_ids")
        ids = output["output_ids"]
        total = output["meta_info"]["completion_tokens"]
        # Queue the token IDs that are new in this engine output. With SGLang's incremental output, output_ids has only those.
        # Otherwise it is the request's live list of all output tokens, to which later steps may already have appended.
        self._pending += ids[self._num_tokens : total] if len(ids) >= total else ids
        self._num_tokens = total
        self._is_finishing = bool(output["meta_info"].get("finish_reason"))

    def rewrite(self, event: str) -> str:
        """Add token IDs to a chat stream's server-sent event, and return the text to send to the router now.

        The event with the last generated text gives an empty string. It is returned later, together with the event that has the
        finish reason.
        """
        if '"choices":[{' in event:
            # Add prompt_token_ids only to the chat stream's first event, which is the one with the assistant role.
            if self._prompt is not None:
                event = _add_field(event, "prompt_token_ids", self._prompt)
                self._prompt = None
            elif self._is_finishing and '"finish_reason":null' in event:
                self._held += event
                return ""
            elif self._pending:
                event = _add_field(event, "token_ids", self._pending)
                self._pending = []
        held = self._held
        self._held = ""
        return held + event


def _add_field(event: str, name: str, ids: Sequence[int]) -> str:
    head, end, tail = event.rpartition(_END_OF_CHOICES)
    return f'{head},"{name}":{json.dumps(list(ids), separators=(",", ":"))}{end}{tail}'
