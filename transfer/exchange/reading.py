"""Validates a decode rank's request for KV, and finds the requested tokens in the prefill rank's blocks. Pure (no I/O).

Token positions need translating, because the two ranks order their blocks differently. The prefill rank lists one KV cache group
after another. The decode rank lists the blocks that it already has first, so that the missing blocks of all groups form one range
that it can request.

In this module, a *run* is a half-open range [first, end).
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Sequence

from msgspec import Struct

from kvferry.errors import KvferryError, LayoutMismatchError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.handoff import Ticket
from kvferry.transfer.exchange.messages import MAX_BLOCKS, KvRequest, Offer, Send
from kvferry.types import RequestId

# The Python client promises PeerUnavailableError for a peer's abort, so only the message sets it apart from a lost connection.
_ABORT = re.compile(r"the (sender|receiver) of .* aborted or [a-z ]+|the hand-off .* has ended")

WHERE = Where(stage=Stage.HANDOFF)

Run = tuple[int, int]


class Reading(Struct, frozen=True):
    """Says which tokens of a prefill rank's KV a decode rank needs, and which it has already cached.

    Token positions count along a rank's list of blocks, and the two lists are ordered differently. The prefill rank lists one KV
    cache group after another. The decode rank lists all cached blocks first, and then the missing ones.

    Attributes:
        first: The position of the first missing token in the decode rank's list.
        missing: For each KV cache group, the [first, end) range of missing tokens in the prefill rank's list. The last range may
            extend past the prompt, because the decode rank's last block must be written in full.
        cached: The ranges in the prefill rank's list that the decode rank already has.
    """

    first: int
    missing: tuple[Run, ...]
    cached: tuple[Run, ...]

    def find_runs(self, first: int, end: int) -> list[Run]:
        """Translate the decode rank's tokens [first, end) into ranges of token positions in the prefill rank's blocks."""
        runs = []
        start = self.first
        for low, high in self.missing:
            if max(first, start) < min(end, start + high - low):
                runs.append((low + max(0, first - start), min(high, low + end - start)))
            start += high - low
        return runs


def locate(offer: Offer, block_tokens: int, request: KvRequest, ticket: Ticket | None) -> Reading:
    """Return which tokens of a prefill rank's KV (``offer``) a decode rank's ``request`` needs.

    ``block_tokens`` is the prefill rank's block size. Raises KvferryError if the request's blocks do not fit that KV.
    """
    theirs = ticket.layout.block_tokens if ticket else request.block_tokens or block_tokens
    is_packed = False
    if type(request) is Send and ticket is not None:
        _check_ticket(offer, block_tokens, request, ticket)
        is_packed = bool(request.pieces)
    if is_packed or not request.num_blocks:
        return Reading(0, (), ())
    first = request.num_cached * theirs
    end = request.num_blocks * theirs
    if theirs != block_tokens:
        if not (offer.has_all_tokens and -block_tokens < end - offer.lengths[0] * block_tokens < theirs <= MAX_BLOCKS):
            why = f"blocks have {block_tokens} tokens on the prefill instance and {theirs} on the decode instance"
            raise make_refusal(offer.name, why, "Use the same --block-size on both.")
        return Reading(first, ((first, end),), ((0, first),))
    if offer.lengths == (request.num_blocks,) and request.num_missing in ((), ((end - first) // theirs,)) and first <= end:
        return Reading(first, ((first, end),), ((0, first),))
    start = 0
    missing = []
    cached = []
    for length, count in zip(offer.lengths, _count_missing(offer, request), strict=True):
        cached.append((start * theirs, (start + length - count) * theirs))
        missing.append((cached[-1][1], (start := start + length) * theirs))
    return Reading(first, tuple(missing), tuple(cached))


def make_refusal(name: RequestId, why: str, hint: str = "") -> ProtocolError:
    return ProtocolError(f"cannot hand off the KV of request {name}", where=WHERE, why=why, hint=hint)


def make_length_error(group: int, num_sent: int, num_wanted: int) -> LayoutMismatchError:
    why = f"group {group} has {num_sent} blocks on the sender and {num_wanted} on the receiver"
    return LayoutMismatchError("the cache groups do not match", where=WHERE, why=why)


def make_abort_error(name: RequestId, side: str, alternative: str = "failed") -> KvferryError:
    """Return the error of a hand-off that its ``side``, the "sender" or the "receiver", has ended."""
    return PeerUnavailableError(f"the {side} of {name} aborted or {alternative}", where=WHERE)


def make_ended_error(name: RequestId, hint: str = "") -> KvferryError:
    why = "it has completed, one side aborted it, or it never began here"
    return PeerUnavailableError(f"the hand-off {name} has ended", where=WHERE, why=why, hint=hint)


def is_peer_abort(error: Exception) -> bool:
    """Return whether a transfer has ended because the other side aborted its hand-off."""
    return isinstance(error, PeerUnavailableError) and bool(_ABORT.fullmatch(error.what))


def _check_ticket(offer: Offer, block_tokens: int, request: Send, ticket: Ticket) -> None:
    grant = ticket.grant
    size = ticket.layout.block_tokens
    obstacle = offer.packing_obstacle if request.pieces else ""
    hint = ""
    if request.pieces and size != block_tokens and not obstacle:
        obstacle = f"blocks have {block_tokens} tokens here and {size} there"
        hint = "Use the same --block-size on both."
    if offer.needs_pieces and not request.pieces:
        obstacle = "the request lacks remote_sharding, because the router has not forwarded it"
    if obstacle:
        raise LayoutMismatchError("the KV cache cannot be resharded", where=WHERE, why=obstacle, hint=hint)
    first = grant.cached_tokens // size
    end = -(-grant.tokens // size)
    is_inside = (
        request.pieces or request.num_cached <= request.first_block + first < request.first_block + end <= request.num_blocks
    )
    if not (is_inside and 0 <= grant.cached_tokens == first * size < grant.tokens and end <= len(grant.blocks)):
        raise make_refusal(offer.name, "the segment is outside the prompt")
    if request.first_block and size != block_tokens:
        raise make_refusal(offer.name, "a segment with another block size must count from the start of the prompt")


def _count_missing(offer: Offer, request: KvRequest) -> Sequence[int]:
    """Return the number of trailing blocks that the decode rank lacks in each KV cache group.

    A request without a count for each group has only the total, from which the counts are then inferred.
    """
    lengths = offer.lengths
    total = request.num_blocks - request.num_cached
    limits: Sequence[int] = request.num_missing
    if len(limits) != len(lengths):
        longest = bisect_left(range(max(lengths)), total, key=lambda limit: sum(min(limit, length) for length in lengths))
        limits = [longest] * len(lengths)
    counts = list(map(min, limits, lengths))
    if (sum(counts), sum(lengths)) != (total, request.num_blocks):
        why = f"{total} of {request.num_blocks} blocks were requested, but the prompt has {sum(lengths)} in {len(lengths)} groups"
        raise make_refusal(offer.name, why)
    return counts
