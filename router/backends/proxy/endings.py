"""Decides whether an engine's stream has reached its end or was cut. Pure.

A proxy in front of the engine may hide a broken connection: it ends the HTTP response cleanly, and may even append ``[DONE]``.
"""

from __future__ import annotations

import re

from kvferry.common.protocol.trails import SILENT_HEAD
from kvferry.router.payloads import sse
from kvferry.router.payloads.bodies import has_final_event

TYPED_EVENT_PATHS = ("/v1/messages", "/v1/responses")
"""The APIs whose events have types, and whose streams end with one of those instead of ``[DONE]``."""

# On these routes, both engines report a finish reason or an error before [DONE].
_FINISH_REASON_PATHS = ("/v1/completions", "/v1/chat/completions", "/generate")
# Quotes inside JSON strings are escaped, so generated text cannot match.
_FINISHED = re.compile(rb'"(?:finish_reason": ?["{]|error": ?["{])')
_UNFINISHED = re.compile(rb'"finish_reason": ?null')
_NAMED_EVENT = re.compile(rb"^event: ", re.MULTILINE)
_LAST_TYPED_EVENT = re.compile(
    rb'^(?:event: |data: \{"type": ?")(?:error|message_stop|response\.(?:completed|incomplete|failed|cancelled))["\n]',
    re.MULTILINE,
)
_OPENING_EVENTS = (b"event: response.created\n", b"event: response.in_progress\n")


def split_opening(events: bytes) -> tuple[bytes, bytes]:
    """Return the events that the Responses API sends before its engine has the request, and the rest of a batch."""
    end = 0
    while events.startswith(_OPENING_EVENTS, end):
        end = events.index(b"\n\n", end) + 2
    return events[:end], events[end:]


def ends_generation(path: str, events: bytes) -> bool:
    """Return whether a batch has a finish reason or the final usage. The first event of the Messages API has usage too."""
    if path.startswith(TYPED_EVENT_PATHS):
        return b"event: message_delta\n" in events or has_last_event(path, events)
    return has_final_event(events)


def has_last_event(path: str, events: bytes) -> bool:
    """Return whether a client of the API at ``path`` stops reading after this batch."""
    return sse.DONE in events or (path.startswith(TYPED_EVENT_PATHS) and _LAST_TYPED_EVENT.search(events) is not None)


class EndDetector:
    """Follows one stream at ``path``. It must see the first batch, and each one for which :meth:`must_see` is true.

    ``has_finished`` means that an earlier attempt has produced the last token, so that only ``[DONE]`` may be left.

    Attributes:
        is_whole: The stream's last event has arrived.
    """

    def __init__(self, path: str, *, has_finished: bool = False) -> None:
        self.is_whole = False
        self._is_typed = path.startswith(TYPED_EVENT_PATHS)
        self._checks_done = self._is_typed or path in _FINISH_REASON_PATHS
        self._has_events = self._has_started = False
        self._has_finished = has_finished and not self._is_typed

    def must_see(self, events: bytes) -> bool:
        return sse.DONE in events or self._is_finishing(events)

    def check(self, events: bytes) -> bytes:
        """Take a batch, and return it without a ``[DONE]`` that comes before the generation has finished."""
        before, done, _ = events.partition(sse.DONE)
        if done:
            before = b"".join(before.rpartition(b"\n\n")[:2])  # Other fields may precede its data.
        self._has_events |= bool(before)
        if not self._has_started:
            self._has_started = bool((_NAMED_EVENT if self._is_typed else _UNFINISHED).search(before)) or SILENT_HEAD in before
        self._has_finished = self._has_finished or self._is_finishing(before)
        if done and self._checks_done and not self._has_finished and (self._has_started or not self._has_events):
            return before
        self.is_whole |= bool(done) or (self._is_typed and self._has_finished)
        return events

    def _is_finishing(self, events: bytes) -> bool:
        return (_LAST_TYPED_EVENT if self._is_typed else _FINISHED).search(events) is not None
