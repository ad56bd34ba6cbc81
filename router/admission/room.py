"""Decides whether an instance has room for another request. Pure.

Engines know no tenants, so a request that would only wait there waits in the router's fair queue instead. With *headroom*,
an instance counts as full a little earlier, so that a request of another tenant can start at once. That costs throughput:
a sixteenth of the decode batch, and smaller prefill batches of short prompts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

from kvferry.router.estimates.engines import Profile
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.occupancy import count_adapters, measure_occupancy

# Each rank always gets this many prefills, so that a wrong prediction cannot leave it idle.
_MIN_LOAD = 2
# With headroom, the backlog is this many times the latency of the fastest prefill. One batch waits while another runs, so
# with a factor of 2 or less, each batch would shrink to a single request.
_HEADROOM_LATENCIES = 3
_MAX_HEADROOM_BACKLOG_SECONDS = 0.5
_RESERVED_FRACTION = 1 / 16
# What a request takes from its admission to its decode instance's batch, besides the prefill.
_DISPATCH_SECONDS = 0.03
# Responses may be much longer than recent ones, such as after a warm-up. So whatever is predicted, a decode instance is full
# with this many batches of requests, besides the few that keep each of the prefill instances busy.
_MAX_BATCHES = 2
# Some prefills cannot be timed, such as those that mostly fetch their prefix. So a slow start also ends after this many requests.
_MAX_SLOW_START_REQUESTS = 128


class Room(NamedTuple):
    """Whether an instance can take a request. If not, ``own`` is how much of its ``limit`` this router's requests take."""

    is_free: bool
    own: float = 0.0
    limit: float = 0.0


def has_room(rooms: Iterable[Room], num_routers: int) -> bool:
    """Return whether any of some instances is free, or this router holds less than its part of them all.

    A router sees the end of its own requests first, and would keep all room. So the others may always take their part. That is
    no part of each instance, because placement would send the request elsewhere, and the part would never be used up.
    """
    own = 0.0
    limit = 0.0
    for room in rooms:
        if room.is_free:
            return True
        own += room.own
        limit += room.limit
    return own < limit / max(2, num_routers)


def measure_prefill_room(record: Record, profile: Profile, max_seconds: float, now: float, *, leaves_headroom: bool) -> Room:
    """Return an instance's room in seconds. It is free with less than ``max_seconds`` of prefill ahead of it."""
    if leaves_headroom:
        max_seconds = min(max_seconds, _HEADROOM_LATENCIES * profile.min_prefill_latency, _MAX_HEADROOM_BACKLOG_SECONDS)
    seconds = record.backlog.prefills.busy_until - now
    if record.load < _MIN_LOAD * record.num_ranks or seconds < max_seconds:
        return Room(is_free=True)
    own_seconds = seconds - record.backlog.prefills.get_mirrored_seconds(now)
    return Room(is_free=False, own=own_seconds, limit=max_seconds)


def awaits_first_timing(profile: Profile) -> bool:
    """Return whether the model is in its slow start, and no prefill has been timed yet."""
    return not profile.prefill.num_samples and profile.num_requests < _MAX_SLOW_START_REQUESTS


def exceeds_slow_start(record: Record, profile: Profile, now: float) -> bool:
    """Return whether an instance has as many prefills as a new estimate justifies. Each timing doubles that number.

    The first predictions can be ten times too low, and no tenant can overtake a burst that has reached the engine.
    """
    if profile.num_requests >= _MAX_SLOW_START_REQUESTS:
        return False
    # An engine's own timings end it, unless they cover only a few short prompts.
    num_timed_tokens = sum(steps.num_prompt_tokens for steps in record.backlog.speed.reported_steps.values())
    if record.backlog.speed.times_prefills(now) and num_timed_tokens >= profile.chunk_tokens:
        return False
    max_prefills = (_MIN_LOAD * record.num_ranks) << profile.prefill.num_samples
    return record.backlog.prefills.num_prefills >= max_prefills


def measure_decode_room(record: Record, profile: Profile, *, num_prefills: int, leaves_headroom: bool) -> Room:
    """Return an instance's room in requests. It is free if it is likely to have a slot when one that starts now has its KV."""
    decodes = record.backlog.decodes
    num_requests = decodes.num_decodes + decodes.num_foreign
    # Responses that wait for an adapter slot take no room, and the engine must see those that can pass them.
    if not num_requests or record.batch.num_slots == math.inf or count_adapters(record) > record.batch.max_adapters:
        return Room(is_free=True)
    # These many sequences of the present sizes fill it. Rounding keeps a number of batch slots whole.
    occupancy = measure_occupancy(record, profile)
    num_slots = max(1.0, round(occupancy.num_sequences / occupancy.measure_fill(), 3))
    mean_samples = occupancy.num_sequences / (num_requests - decodes.num_distant)
    num_arriving = _count_arriving(num_slots, record, profile)
    if leaves_headroom:
        num_reserved = math.ceil(num_slots * _RESERVED_FRACTION)
        limit = max(1, int(num_slots + num_arriving) - num_reserved)
    else:
        # Prompts differ in size, so the KV that is left beside the last whole slot may hold another.
        limit = round(math.ceil(num_slots) + 2 * num_arriving)
    num_prefilling = min(decodes.num_awaiting_prefill, _MIN_LOAD * num_prefills)
    limit = min(limit, int(_MAX_BATCHES * num_slots + num_prefilling * mean_samples))
    max_requests = limit / mean_samples
    if decodes.responses.num_extra_samples >= 1 and not leaves_headroom:  # Samples free their slots before their request ends.
        max_requests = round(max_requests) + 1
    num_own = decodes.num_decodes - decodes.num_mirrored_decodes
    return Room(num_requests < round(max_requests, 3), num_own, max_requests)


def _count_arriving(num_slots: float, record: Record, profile: Profile) -> float:
    """Return how many sequences must have been admitted ahead to keep a batch full, by Little's law."""
    num_each = num_slots / record.num_ranks
    tpot = profile.predict_step(num_each, num_each * profile.prompt_tokens.value) / profile.tokens_per_step.value
    decode_seconds = max(tpot * profile.output_tokens.value, _DISPATCH_SECONDS)
    # A local prefill already has its slot, and waits only for the next step. Sending more would bind requests too early.
    backlog = record.backlog
    is_alone = record.instance.role.prefills and backlog.decodes.num_awaiting_prefill <= backlog.prefills.num_prefills
    lead_seconds = tpot / 2 if is_alone else profile.prefill_seconds.value
    return num_slots * (lead_seconds + _DISPATCH_SECONDS) / decode_seconds
