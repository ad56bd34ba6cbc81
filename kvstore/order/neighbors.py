"""Chooses the few peers, its *neighbors*, to which a sidecar passes on every record. Pure (no I/O).

The sidecars form two rings, one in the order of their addresses and one in the order of the addresses' hashes. Each sidecar
chooses the next working one in both rings, and a link carries records both ways. A sidecar thus has about four neighbors.

One ring is enough to connect all sidecars, even if their lists of peers differ, provided that all lists share one working
sidecar. The second ring makes the paths logarithmic. A sidecar that joins or leaves changes only the links next to it.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto

import xxhash


class Health(Enum):
    """What a sidecar knows about a peer's ability to pass records on."""

    WORKING = auto()
    UNKNOWN = auto()
    FAILING = auto()


class Rings:
    """The control addresses of a sidecar's peers, in the order of each ring."""

    def __init__(self) -> None:
        self._rings: tuple[list[tuple[int, str]], ...] = ([], [])

    def add(self, control: str) -> None:
        for ring, place in zip(self._rings, _locate(control), strict=True):
            insort(ring, place)

    def remove(self, control: str) -> None:
        for ring, place in zip(self._rings, _locate(control), strict=True):
            del ring[bisect_left(ring, place)]

    def list_nearest(self, own: str, num_each_way: int) -> list[str]:
        """Return the peers that are next to the address ``own`` in either ring and direction."""
        nearest: list[str] = []
        for ring, place in zip(self._rings, _locate(own), strict=True):
            start = bisect_left(ring, place)
            indices = range(start - num_each_way, start + num_each_way) if ring else ()
            nearest += [ring[index % len(ring)][1] for index in indices]
        return list(dict.fromkeys(nearest))

    def choose(self, own: str, get_health: Callable[[str], Health]) -> list[str]:
        """Return the peers that the sidecar at ``own`` chooses as neighbors, including failing ones that it has to retry."""
        chosen: list[str] = []
        for ring, place in zip(self._rings, _locate(own), strict=True):
            start = bisect_left(ring, place)
            following = (ring[index % len(ring)][1] for index in range(start, start + len(ring)))
            chosen += _walk(following, get_health)
        return list(dict.fromkeys(chosen))


def _locate(control: str) -> tuple[tuple[int, str], ...]:
    """Return an address's sort key in each ring."""
    return (0, control), (xxhash.xxh3_64_intdigest(control.encode()), control)


def _walk(following: Iterable[str], get_health: Callable[[str], Health]) -> Iterator[str]:
    """Yield peers up to the first working one.

    Finding that a peer is cut off takes a timeout. So for each peer that has been passed over, one more is tried at the same
    time, and a long run of them is crossed in a logarithmic number of timeouts.
    """
    num_passed = 0
    num_unknown = 0
    for control in following:
        health = get_health(control)
        yield control
        num_unknown += health is Health.UNKNOWN
        num_passed += health is Health.FAILING
        if health is Health.WORKING or num_unknown > num_passed:
            return
