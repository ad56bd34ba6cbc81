"""Distinguishes the events that only open a stream from those that carry a generated token. Pure.

An unknown event counts as a token, because a stream takes the relay's fast paths only after its first token.
"""

from __future__ import annotations

import re

from kvferry.router.payloads import sse

_TYPED = re.compile(
    rb'(?:(?:id|retry): .*\n)*(?:event: |data: \{"type": ?")(?:message_start|content_block_start|ping|error'
    rb'|response\.(?:created|queued|in_progress|failed|\w+\.added))["\n]'
)
_ERROR = re.compile(rb'(?:(?:id|retry): .*\n)*(?:data: \{"error"|event: (?:error|response\.failed)\n)')
_EMPTY_FIELD = rb'"\w+": ?(?:""|null|\[\])'
# Quotes inside JSON strings are escaped, so generated text cannot match.
_ONLY_ROLE = re.compile(rb'"delta": ?\{(?:%b, ?)*"role": ?"\w+"(?:, ?%b)*\}' % (_EMPTY_FIELD, _EMPTY_FIELD))


def has_token(events: bytes) -> bool:
    """Return whether a batch shows that the engine has generated a token, even one that its parser holds back."""
    return not all(map(_lacks_token, sse.split_events(events)))


def starts_with_error(events: bytes) -> bool:
    """Return whether a batch's first event is an error, on any API."""
    return _ERROR.match(events) is not None


def _lacks_token(event: bytes) -> bool:
    return event.startswith((b'data: {"error"', sse.DONE)) or bool(_TYPED.match(event) or _ONLY_ROLE.search(event))
