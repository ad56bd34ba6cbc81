"""Remembers why blocks became unavailable, so that cache misses can be explained.

Evictions come from the pool's journal, and other causes from :meth:`Misses.note`. The latest cause for a key applies until its
block is stored again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress, repeat
from operator import is_

from kvferry.keys import BlockKey
from kvferry.kvstore.pool.journal import Changes, Removal, Removed
from kvferry.stored import LookupPart, MissReason

__all__ = ["Misses"]

# Equal to the journal's capacity. It takes about 12 MB.
_MAX_KEYS = 1 << 16
_EVICTION_DETAILS = {
    Removal.NEEDED: "the pool was full",
    Removal.EXPIRED: "unused for longer than the TTL",
    Removal.ASKED: "an operator requested the eviction",
    Removal.QUOTA: "the namespace reached its quota",
}


@dataclass(frozen=True, slots=True)
class _Cause:
    """Why and since when a block is unavailable. ``since`` is None if the block has no recorded history."""

    reason: MissReason
    since: float | None = None
    detail: str = ""


_UNKNOWN = _Cause(MissReason.NEVER_STORED)


class Misses:
    """Records the miss reason of the ``most`` keys that became unavailable most recently."""

    def __init__(self, most: int = _MAX_KEYS) -> None:
        self._max_keys = most
        self._causes: OrderedDict[BlockKey, _Cause] = OrderedDict()

    def note(self, keys: Iterable[BlockKey], reason: MissReason, now: float, detail: str = "") -> None:
        """Record that ``keys`` became unavailable. ``detail`` is shown to operators and names, for example, a peer or field."""
        causes, cause = self._causes, _Cause(reason, now, detail)
        for key in keys:
            causes[key] = cause
            causes.move_to_end(key)
        for _ in range(len(causes) - self._max_keys):
            causes.popitem(False)

    def follow(self, changes: Changes, now: float) -> None:
        """Record the evictions in ``changes``, and clear the entries of blocks that were stored again."""
        self.apply({event.key: event.why if isinstance(event, Removed) else None for event in changes.events}, now)

    def apply(self, latest: Mapping[BlockKey, BlockKey | Removal | None], now: float) -> None:
        """Like :meth:`follow`, given the detail of each key's latest journal event."""
        for key in filter(self._causes.__contains__, latest):
            del self._causes[key]
        for why, detail in _EVICTION_DETAILS.items():
            keys = compress(latest, map(is_, latest.values(), repeat(why)))
            self.note(keys, MissReason.EXPIRED if why is Removal.EXPIRED else MissReason.EVICTED, now, detail)

    def explain(self, keys: Sequence[BlockKey], stored: Sequence[bool], now: float) -> tuple[LookupPart, ...]:
        """Split a lookup into its cached prefix and ranges of missed blocks, each with its reason.

        ``stored`` has one flag per key. A stored block after a gap is unusable and inherits the reason of the gap.
        """
        found = [*stored, False].index(False)
        parts = [LookupPart(0, found)] if found else []
        first, cause = found, _UNKNOWN
        for place in () if self._causes.keys().isdisjoint(keys[found:]) else range(found, len(keys)):
            latest = cause if stored[place] else self._causes.get(keys[place], _UNKNOWN)
            if latest is not cause and latest != cause and place > first:
                parts.append(_make_part(first, place, cause, now))
                first = place
            cause = latest
        if first < len(keys):
            parts.append(_make_part(first, len(keys), cause, now))
        return tuple(parts)


def _make_part(first: int, end: int, cause: _Cause, now: float) -> LookupPart:
    return LookupPart(first, end - first, cause.reason, cause.detail, None if cause.since is None else now - cause.since)
