"""Records a healthy stream without parsing it, and removes the token IDs that only the router requested. Pure.

The patterns match the compact JSON that engines write. Quotes inside JSON strings are escaped, so generated text cannot match.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from kvferry.router.backends.proxy.failover.dialect import Dialect, list_stops
from kvferry.router.payloads.bodies import is_set

_MAX_TOKENS_PER_CHAR = 4

_NUM_FIRST_EVENTS = 4
_NUM_RECENT_EVENTS = 32
_IDS = b',"token_ids":['
_PROMPT_IDS = b',"prompt_token_ids":['
# What precedes the IDs of a token that is not the last: in vLLM's chats and completions, and in SGLang's completions.
_UNFINISHED = (
    b'"},"logprobs":null,"finish_reason":null',
    b'},"finish_reason":null',
    b'"finish_reason":null,"stop_reason":null,"prompt_token_ids":null',
    b'"finish_reason":null,"matched_stop":null',
)
# vLLM sends an event for a token that a parser consumed only if token IDs were requested.
_EMPTY_DELTA = b'"delta":{},"logprobs":null,"finish_reason":null'


class Journal:
    """The token IDs of a stream, and its first and most recent events.

    Attributes:
        prompt_ids: Decimal IDs, each followed by a comma, like ``output_ids``.
        first: The opening events. Those that a parser left empty do not count toward their number.
        recent: Single events, some of which have HTTP chunk framing.
    """

    def __init__(self, body: Mapping[str, Any], dialect: Dialect) -> None:
        self.prompt_ids = bytearray()
        self.output_ids = bytearray()
        self.first: list[bytes] = []
        self._num_first_left = _NUM_FIRST_EVENTS
        max_stop_chars = max(map(len, list_stops(body)), default=0)
        self.recent: deque[bytes] = deque(maxlen=_NUM_RECENT_EVENTS + _MAX_TOKENS_PER_CHAR * max_stop_chars)
        self._hides_ids = not is_set(body, "return_token_ids")
        self._no_ids, self._no_prompt_ids = (b"" if dialect.omits_ids else key[:-1] + b"null" for key in (_IDS, _PROMPT_IDS))

    @property
    def is_started(self) -> bool:
        return bool(self.prompt_ids)

    def take_prompt(self, events: bytes) -> bytes:
        """Record and empty a list of prompt IDs that the client will not receive. It can be megabytes, so do this first."""
        if self.prompt_ids or not self._hides_ids or (key := events.find(_PROMPT_IDS)) < 0:
            return events
        start = key + len(_PROMPT_IDS)
        if (end := events.find(b"]", start)) <= start:
            return events
        self.prompt_ids += memoryview(events)[start : end + 1]
        self.prompt_ids[-1:] = b","
        return events[:start] + events[end:]

    def record(self, event: bytes) -> bytes:
        """Record one event, and return what the client should receive."""
        self.recent.append(event)
        if self._num_first_left:
            self._keep_first(event)
        hidden = _move_ids(
            _move_ids(event, _PROMPT_IDS, self._no_prompt_ids, self.prompt_ids), _IDS, self._no_ids, self.output_ids
        )
        return event if not self._hides_ids else b"" if _EMPTY_DELTA in hidden else hidden

    def forward(self, send: Callable[[bytes], bool], chunk: bytes) -> bool:
        """Offer a framed HTTP chunk to ``send`` if it is one mid-stream event. Record it and return True if it was sent."""
        head, _, rest = chunk.partition(_IDS)
        ids, _, tail = rest.partition(b"]")
        if not ids or not head.endswith(_UNFINISHED) or chunk.find(b"\n\n") != len(chunk) - 4 or not self.output_ids:
            return False
        if self._hides_ids:
            payload = head.partition(b"\n")[2] + self._no_ids + tail
            if not send(b"%x\r\n%b" % (len(payload) - 2, payload)):
                return False
        elif not send(chunk):
            return False
        self.output_ids += ids + b","
        self.recent.append(chunk)
        if self._num_first_left:
            self._keep_first(chunk)
        return True

    def describe(self) -> tuple[bool, bytes, int, int]:
        """Return the settings with which the native relay records events for :meth:`extend`."""
        max_recent = self.recent.maxlen or 0
        return self._hides_ids, self._no_ids, max_recent + self._num_first_left if self._num_first_left else 0, max_recent

    def extend(self, ids: bytes, first: list[bytes], recent: list[bytes]) -> None:
        """Add a run of events that the native relay has recorded: their IDs, and the first and last ones."""
        self.output_ids += ids
        self.recent.extend(recent)
        for event in first:
            if not self._num_first_left:
                break
            self._keep_first(event)

    def _keep_first(self, event: bytes) -> None:
        self.first.append(event)
        self._num_first_left -= b'"delta":{},' not in event or len(self.first) > (self.recent.maxlen or 0)


def _move_ids(event: bytes, key: bytes, replacement: bytes, target: bytearray) -> bytes:
    head, found, rest = event.partition(key)
    ids, _, tail = rest.partition(b"]")
    if ids:
        target += ids + b","
    return head + replacement + tail if found else event
