"""Chooses the instances for a request's next attempt: a first try, a retry, a failover or a planned move."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from kvferry.errors import NoWorkersError
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.instances import Pair
from kvferry.router.request import steps
from kvferry.router.request.backend import Ending, Request
from kvferry.router.request.feedback import Feedback
from kvferry.router.request.move import Move
from kvferry.router.request.record import RunRecord
from kvferry.router.request.timeout import RequestTimeout
from kvferry.router.scheduling.policy import Demand, Failures, Flight

_FAILOVER_RETRY_SECONDS = 2.0
# The wait for instances outlasts the request's timeout by this margin, so that the timeout fires first despite timer inaccuracy.
_TIMER_SLACK_SECONDS = 0.05


async def start_attempt(record: RunRecord, request: Request, timeout: RequestTimeout) -> Ending:
    """Choose the instances of the request's next attempt, create that attempt, and return the event that says so."""
    position = record.position
    await record.suspicion.check()
    if position.destination:
        # An audit allows no other pair, so a request that has already failed there ends instead of retrying until its deadline.
        if position.pair is position.destination:
            raise NoWorkersError(record.failures.describe_last())
        pair = position.destination
    elif position.pinned:
        pair = position.pinned
    elif position.recalled_to:
        pair = position.recalled_to
    elif position.move and position.move.target and position.demand:
        demand = position.move.feedback.describe_rest(position.demand)
        flight = place_move(record.cluster, demand, position.move, record.failures.find_avoided().excluded)
        position.note_scheduled(Feedback(flight, record.now))
        pair = flight.pair
    else:
        pair = await _admit_and_place(record, request, timeout)
    position.start_attempt(pair, request.start(pair))
    return steps.Chosen(pair.is_aggregated), None


async def _admit_and_place(record: RunRecord, request: Request, timeout: RequestTimeout) -> Pair:
    cluster = record.cluster
    position = record.position
    lookup = record.timeline.begin("lookup", record.now())
    demand = await request.prepare()
    lookup.end = record.now()

    if cluster.gate.is_patient:
        demand = await record.permit.acquire(demand, record.rules.deadline - record.now(), timeout.idle_seconds)
    else:
        demand = await record.permit.acquire(demand, timeout.seconds_left())
    position.note_demand(demand)
    record.suspicion.check_record()  # It may have changed while the request was queued.

    pair, flight = await place_attempt(record, demand, timeout.find_expiry)
    position.note_scheduled(Feedback(flight, record.now, on_prefilled=cluster.gate.wake))
    if flight is not None:
        record.timeline.note_choice(cluster.registry, flight)
        record.failures.check_weights(pair.decode)
    return pair


async def place_attempt(record: RunRecord, demand: Demand, expires_at: Callable[[], float]) -> tuple[Pair, Flight | None]:
    """Choose the prefill and decode instances for a request's next attempt.

    Return them with the scheduler's record of the attempt, which is None if the scheduler did not choose them.

    A client cannot retry a half-finished stream, so a failover tries harder if no instance is available. If only the connection
    failed, the stream resumes on its previous instance, even one that is draining. Otherwise it waits briefly for an instance to
    become ready.

    Raises:
        NoWorkersError: No instance can serve the request.
    """
    cluster = record.cluster
    failures = record.failures
    suspicion = record.suspicion
    while True:
        avoided = failures.find_avoided(demand)
        if suspicion.is_confined:
            taken = await suspicion.confine(demand, avoided, expires_at())
            avoided = failures.find_avoided(demand)
            avoided = replace(avoided, excluded=avoided.excluded | taken)
        try:
            flight = await cluster.acquire(demand, avoided, expires_at() + _TIMER_SLACK_SECONDS)
        except NoWorkersError:
            if pair := failures.take_drained_pair():
                return pair, None
            if failures.forgive_resets(suspicion.list_resets()):
                continue
            if record.position.is_moving or not failures.may_wait():
                raise
        else:
            suspicion.note_placement(flight.pair)
            return flight.pair, flight
        await asyncio.sleep(_FAILOVER_RETRY_SECONDS)
        failures.forget_recovered()


def place_move(cluster: Cluster, demand: Demand, move: Move, excluded: set[str]) -> Flight:
    """Schedule a running request on the decode instance that it migrates to, and return the scheduler's record of the attempt.

    If the engine also needs a prefill instance, one that is not in ``excluded`` is chosen.

    Raises:
        NoWorkersError: The target has left, or it needs a prefill instance and there is none.
    """
    now = cluster.clock.now()
    flight = None
    # Some decode engines cannot prefill by themselves. For those, try to assign a prefill instance too, even if the old decode
    # instance supplies the KV. It is needed to recompute the KV if the request is preempted later.
    if demand.needs_handoff:
        decodes = {name for name, record in cluster.registry.records.items() if record.instance.role.decodes}
        avoided = Failures(excluded=(decodes | excluded) - {move.target})
        flight = cluster.scheduler.place(demand, avoided, now, cluster.rng)
    if flight is None and move.target and (move.offer or not demand.needs_handoff):
        flight = cluster.scheduler.place_move(demand, move.target, now, cluster.rng)
    if flight is None:
        raise NoWorkersError("the target has left, or no prefill instance can compute the request's KV for it")
    return flight
