"""Remembers why blocks became unavailable, so that cache misses can be explained.

Evictions come from the pool's journal, and other causes from :meth:`Misses.note`. The latest cause for a key applies until its
block is stored again.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress, repeat
from operator import is_

from kvferry.keys import BlockKey
from kvferry.kvstore.pool.journal import Removal
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.stored import LookupPart, MissReason

_MAX_KEYS = 1 << 16  # The default number of block keys for which the cause of a cache miss is remembered. They take 3 MB.
_EVICTION_DETAILS = {
    Removal.NEEDED: "the pool was full",
    Removal.EXPIRED: "unused for longer than the TTL",
    Removal.ASKED: "an operator requested the eviction",
    Removal.QUOTA: "the tenant reached its quota",
}
# The cause of a cache miss is stored as bytes. _CAUSE packs an index into _REASONS, an index into _DETAILS and a timestamp. A
# detail text that is not in _DETAILS is appended.
_REASONS = tuple(MissReason)
_DETAILS = ("", *_EVICTION_DETAILS.values())
_CAUSE = struct.Struct("<BBd")


class Misses:
    """Remembers why blocks became unavailable, to explain cache misses. ``most`` is the number of recent keys that it keeps."""

    def __init__(self, most: int = _MAX_KEYS) -> None:
        self._max_keys = most
        self._causes = create_key_map(_CAUSE.size)

    def note(self, keys: Iterable[BlockKey], reason: MissReason, now: float, detail: str = "") -> None:
        """Record that ``keys`` became unavailable. ``detail`` is shown to operators and names, for example, a peer or field."""
        if not (listed := list(keys)):
            return
        if detail in _DETAILS:
            cause = _CAUSE.pack(_REASONS.index(reason), _DETAILS.index(detail), now)
        else:
            cause = _CAUSE.pack(_REASONS.index(reason), 0, now) + detail.encode(errors="replace")
        self._causes.append_all(listed, [cause] * len(listed))
        self._causes.trim(self._max_keys)

    def was_evicted(self, key: BlockKey) -> bool:
        cause = self._causes.get(key)
        return cause is not None and _REASONS[_CAUSE.unpack_from(cause)[0]] in (MissReason.EVICTED, MissReason.EXPIRED)

    def apply(self, latest: Mapping[BlockKey, BlockKey | Removal | None], now: float) -> None:
        """Remember why blocks were evicted, to explain later cache misses, and forget that for blocks that were stored again.

        ``latest`` maps each block key to its latest event. A ``Removal`` is the cause of an eviction. Any other value (the parent
        key or None) means that the block was stored.
        """
        for key in filter(self._causes.__contains__, latest):
            self._causes.pop(key)
        for why, detail in _EVICTION_DETAILS.items():
            keys = compress(latest, map(is_, latest.values(), repeat(why)))
            self.note(keys, MissReason.EXPIRED if why is Removal.EXPIRED else MissReason.EVICTED, now, detail)

    def explain(self, keys: Sequence[BlockKey], stored: Sequence[int], now: float) -> tuple[LookupPart, ...]:
        """Split a lookup into its cached prefix and ranges of missed blocks, each with its reason.

        ``stored`` has one flag per key. A stored block after a gap is unusable and inherits the reason of the gap.
        """
        flags = bytes(stored) + b"\0"
        found = flags.index(0)
        parts = [LookupPart(0, found)] if found else []
        first = found
        cause = None
        has_causes = any(map(self._causes.__contains__, keys[found:]))
        if has_causes:
            for place in range(found, len(keys)):
                latest = cause if stored[place] else self._causes.get(keys[place])
                if latest != cause and place > first:
                    parts.append(_make_part(first, place, cause, now))
                    first = place
                cause = latest
        if first < len(keys):
            parts.append(_make_part(first, len(keys), cause, now))
        return tuple(parts)


def _make_part(first: int, end: int, cause: bytes | None, now: float) -> LookupPart:
    if cause is None:
        return LookupPart(first, end - first, MissReason.NEVER_STORED)
    reason, detail, since = _CAUSE.unpack_from(cause)
    return LookupPart(first, end - first, _REASONS[reason], _DETAILS[detail] or cause[_CAUSE.size :].decode(), now - since)
