"""Decides which running streams should move to another instance of their pool. Pure.

A move pauses its stream for a KV transfer. It is worth that if the stream would otherwise be preempted and recomputed, or if
it keeps prefills off an instance whose duty they are.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.duties.needs import measure_occupancy
from kvferry.router.scheduling.duties.preferences import has_room
from kvferry.router.scheduling.estimates.engines import Profile
from kvferry.types import Role

MAX_MOVES_AT_ONCE = 16
"""The streams that one router moves off an instance between two of its health checks."""

_OVERFULL = 0.96
# A target must stay well below that, so that no stream moves back and forth.
_MAX_TARGET_FILL = 0.88
# Most brief responses end by themselves within this time after a change of duty.
_GRACE_SECONDS = 3.0
# A move takes several steps, and the stream would free its KV soon anyway.
_MIN_TOKENS_LEFT = 32
_MAX_TRANSFER_SECONDS = 1.0


def count_excess_tokens(record: Record, num_routers: int, now: float) -> float:
    """Return how many tokens of streams this router should move off an instance, or infinity for all."""
    backlog = record.backlog
    if record.duty is Role.PREFILL and backlog.num_decodes and now - record.duty_since >= _GRACE_SECONDS:
        return math.inf
    if record.duty is Role.DECODE:
        num_used = backlog.decode_tokens - backlog.awaiting_tokens + backlog.unseen_tokens
        return max(0.0, num_used - _OVERFULL * backlog.capacity_tokens) / num_routers
    return 0.0


def is_worth_moving(num_tokens_left: float, transfer_seconds: float) -> bool:
    """Return whether a stream should pause for a move, given the tokens until its limit and the time to transfer its KV."""
    return num_tokens_left >= _MIN_TOKENS_LEFT and transfer_seconds <= _MAX_TRANSFER_SECONDS


def choose_target(source: Record, num_tokens: float, records: Iterable[Record], profile: Profile) -> Record | None:
    """Return the emptiest of ``records`` that decodes and has room for a stream of ``num_tokens``, if any."""
    targets = [each for each in records if each is not source and each.is_decoding]
    with_room = [each for each in targets if has_room(each, profile, num_tokens, _MAX_TARGET_FILL)]
    return min(with_room, key=lambda each: measure_occupancy(each, profile).num_tokens / each.num_ranks, default=None)
