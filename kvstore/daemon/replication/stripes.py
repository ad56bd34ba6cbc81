"""Divides a remote read into stripes across peers so that the worker waits as little as possible. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise

from kvferry.kvstore.daemon.tiers.costs import READ_OVERHEAD_SECONDS
from kvferry.node import NodeInfo

__all__ = ["Offer", "Stripe", "plan_stripes"]

# Minimum saving that justifies one more peer. Each costs about 2 ms of overhead.
_EXTRA_PEER_SECONDS = 0.005
_TICKS = 1_000_000  # Ticks per second. A block takes at least one tick.


@dataclass(frozen=True, slots=True)
class Offer:
    """A peer that has the first ``blocks`` blocks of a prompt and delivers one block in ``seconds``.

    ``near`` marks a peer on the reader's host. Such peers share memory bandwidth and cores, so a second one adds nothing.
    """

    peer: NodeInfo
    blocks: int
    seconds: float
    near: bool = False


@dataclass(frozen=True, slots=True)
class Stripe:
    """The blocks [first, end) to read from ``peer``."""

    peer: NodeInfo
    first: int
    end: int


def plan_stripes(offers: Sequence[Offer], stored: int, computing: float, peers: int) -> tuple[Stripe, ...]:
    """Return the consecutive stripes that minimize read time plus prefill time. Ties favor fewer peers, then earlier offers.

    Args:
        stored: Number of leading blocks that are cached locally.
        computing: Prefill seconds per block, for the blocks after the last stripe.
        peers: Maximum number of peers, of which at most one is on this host.
    """
    offers = [offer for offer in offers if offer.blocks > stored]
    longest = max((offer.blocks for offer in offers), default=stored)
    best: tuple[Stripe, ...] = ()
    best_seconds = computing * (longest - stored)
    for count in range(1, min(peers, len(offers)) + 1):
        overhead = READ_OVERHEAD_SECONDS + _EXTRA_PEER_SECONDS * (count - 1)
        if best_seconds <= overhead:
            break
        for subset in combinations(offers, count):
            if sum(offer.near for offer in subset) > 1:
                continue
            for end in sorted({offer.blocks for offer in subset}):
                reading, found = _divide(subset, stored, end)
                seconds = overhead + reading + computing * (longest - end)
                if seconds < best_seconds:
                    best, best_seconds = found, seconds
    return best


def _divide(offers: Sequence[Offer], stored: int, end: int) -> tuple[float, tuple[Stripe, ...]]:
    """Return the shortest time in seconds to read blocks [stored, end), and the stripes that achieve it.

    Peers with shorter prefixes get the earlier stripes.
    """
    offers = sorted(offers, key=lambda offer: offer.blocks)
    paces = [(offer.blocks, max(1, round(offer.seconds * _TICKS))) for offer in offers]

    def ends(time: int) -> list[int]:
        """Return the stripe boundaries that the peers reach within ``time`` ticks."""
        at = [stored]
        for blocks, ticks in paces:
            at.append(min(at[-1] + time // ticks, blocks, end))
        return at

    time = bisect_left(range(paces[-1][1] * (end - stored)), end, key=lambda time: ends(time)[-1])
    parts = zip(offers, pairwise(ends(time)), strict=True)
    return time / _TICKS, tuple(Stripe(offer.peer, first, last) for offer, (first, last) in parts if last > first)
