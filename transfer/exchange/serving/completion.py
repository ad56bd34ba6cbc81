"""Adds up exactly how much of a hand-off has been served."""

from __future__ import annotations

from math import gcd

from msgspec import Struct

from kvferry.handoff import Ticket
from kvferry.transfer.exchange.messages import Send


class Share(Struct, frozen=True):
    """A fraction of a hand-off. ``fractions.Fraction`` would be several times slower, on the path to the first token."""

    numerator: int
    denominator: int

    @property
    def is_whole(self) -> bool:
        return self.numerator >= self.denominator

    def __add__(self, other: Share) -> Share:
        if not self.numerator:
            return other
        numerator = self.numerator * other.denominator + other.numerator * self.denominator
        denominator = self.denominator * other.denominator
        divisor = gcd(numerator, denominator)
        return Share(numerator // divisor, denominator // divisor)


NOTHING = Share(0, 1)


def count_blocks(ticket: Ticket) -> int:
    """Return the number of the decode rank's blocks that a request fills."""
    return -(-(ticket.grant.tokens - ticket.grant.cached_tokens) // ticket.layout.block_tokens)


def find_share(request: Send, num_blocks: int, num_readers: int) -> Share:
    """Return the part of a hand-off to ``num_readers`` decode ranks that a request for ``num_blocks`` blocks delivers."""
    # After a GPU-to-GPU request for one cache group, the decode rank may still need others. The KV stays until that rank has
    # fetched the rest through host memory or reports that it has finished.
    if request.view and not request.is_probe:
        return NOTHING
    num_missing = request.num_blocks - request.num_cached
    if num_missing > 0 and not request.is_redundant:
        return Share(num_blocks, num_missing * num_readers)
    return Share(1, max(1, request.num_segments) * num_readers)
