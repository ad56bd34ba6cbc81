"""Keeps a request that names a medium only by its ``uuid`` on the instances that have received the medium itself.

vLLM looks such a medium up in its own cache, and refuses the request if that lacks it. The routing history remembers where each
ID was sent with its data or was found, and other routers learn that with the routes. An instance may have evicted the medium, and
a router may have started later, so a refused request also tries the other instances.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from xxhash import xxh3_64_intdigest

from kvferry.router.payloads.bodies import MESSAGE_FIELDS, write
from kvferry.router.payloads.raw import Raw
from kvferry.router.scheduling.history import RoutingHistory, seed_scope

# Quotes inside JSON strings are escaped, so the text of a message cannot match.
_ID = re.compile(rb'"uuid":("(?:[^"\\]|\\.){1,512}")')
_MISS = re.compile(rb"Cache miss for \w+ at index \d+ but data is not provided")
# A content part without data has at most this much besides its ID.
_MAX_OTHER_BYTES = 160
_DESCRIPTIVE_FIELDS = ("type", "uuid", "detail", "format")
# These bound the work for a request that names very many media, or one that no instance of a large fleet has.
_MAX_IDS = 256
_MAX_REFUSALS = 16

_decode_first = json.JSONDecoder().raw_decode


class MediaIds(NamedTuple):
    """Hashes of the IDs of the media that a request has ``sent`` or linked, and of those that it has only ``named``."""

    sent: Sequence[int] = ()
    named: Sequence[int] = ()


def find_media_ids(model: str, body: Mapping[str, Any]) -> MediaIds:
    """Hash a request's IDs alike on every router."""
    seed = seed_scope((model, "uuid"))
    sent = []
    named = []
    for text, found in _list_ids(body):
        key = xxh3_64_intdigest(found[1], seed)
        if _lacks_data(text, found):
            named.append(key)
        else:
            sent.append(key)
        if len(sent) + len(named) == _MAX_IDS:
            break
    return MediaIds(sent, [key for key in named if key not in sent])


def names_media(body: Mapping[str, Any]) -> bool:
    """Return whether a request has a medium that only an instance's cache can supply."""
    return bool(find_media_ids("", body).named)


def is_media_miss(refusal: bytes) -> bool:
    return _MISS.search(refusal) is not None


class MediaSearch:
    """One request's search for an instance that has all the media that it names."""

    def __init__(self) -> None:
        self.ids = MediaIds()
        self._refused: set[str] = set()

    def find_lacking(self, history: RoutingHistory | None, prefills: Sequence[str], decodes: Sequence[str]) -> frozenset[str]:
        """Return the ready instances to avoid. Both instances of a hand-off process the prompt, so both need the media."""
        ready = {*prefills, *decodes}
        holders = ready - self._refused
        if history is not None:
            for key in self.ids.named:
                holders.intersection_update(history.match([(key, 1.0)]))
        return frozenset(self._refused if holders.isdisjoint(decodes) else ready - holders)

    def note_miss(self, name: str, decodes: Sequence[str]) -> bool:
        """Note that an instance lacks a medium, and return whether the request should try another of the ready ``decodes``."""
        if name in self._refused or len(self._refused) >= _MAX_REFUSALS:
            return False
        self._refused.add(name)
        return not self._refused.issuperset(decodes)

    @property
    def is_restricted(self) -> bool:
        return bool(self.ids.named or self._refused)


def _list_ids(body: Mapping[str, Any]) -> Iterator[tuple[bytes | memoryview, re.Match[bytes]]]:
    for messages in filter(None, map(body.get, MESSAGE_FIELDS)):
        text = messages.text if type(messages) is Raw else write(messages)
        for found in _ID.finditer(text):
            yield text, found


def _lacks_data(text: bytes | memoryview, found: re.Match[bytes]) -> bool:
    """Return whether the content part around an ID is empty otherwise. The rest of the text may be too long to parse."""
    before = bytes(text[max(0, found.start() - _MAX_OTHER_BYTES) : found.start()]).decode("latin-1")
    rest = bytes(text[found.start() : found.end() + _MAX_OTHER_BYTES]).decode("latin-1")
    start = len(before)
    while (start := before.rfind("{", 0, start)) >= 0:
        try:
            part, length = _decode_first(before[start:] + rest)
        except ValueError:
            continue
        if start + length > len(before):
            return not _has_data(part)
    return False


def _has_data(value: object) -> bool:
    if isinstance(value, dict):
        return any(_has_data(each) for name, each in value.items() if name not in _DESCRIPTIVE_FIELDS)
    return bool(value)
