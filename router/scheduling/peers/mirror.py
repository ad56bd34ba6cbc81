"""Replays other routers' flights on this router's scheduler, where they count as load and train the estimates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from kvferry.router.estimates.fits import EXPIRY_SECONDS
from kvferry.router.scheduling.flight import Progress
from kvferry.router.scheduling.peers.messages import Batch, Dispatch, Report
from kvferry.router.scheduling.policy import Demand, Flight
from kvferry.router.scheduling.scheduler import Scheduler

HEARTBEAT_SECONDS = 1.0
"""A router with unfinished flights sends a batch at least this often."""

MAX_LATE_SECONDS = 0.5
"""A batch that is later than this is ignored, because its timings would mislead the estimates."""

_SILENT_SECONDS = 4 * HEARTBEAT_SECONDS
_MAX_CLOCK_DRIFT = 1e-3
# Each batch retries these, also for instances that this router will never have.
_MAX_UNPLACED = 32


@dataclass(slots=True)
class _Peer:
    """Another router. ``min_delay`` is that of its fastest batch, including the difference between the two clocks.

    ``unplaced`` has its dispatches to instances that this router has not discovered yet, until they report progress.
    """

    last_batch: int
    received_at: float
    min_delay: float
    flights: dict[int, Flight] = field(default_factory=dict)
    unplaced: dict[int, Dispatch] = field(default_factory=dict)


class Mirror:
    """The unfinished flights of the other routers. If a router's batches stop or have a gap, its flights are dropped."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._peers: dict[str, _Peer] = {}

    def apply(self, batch: Batch, now: float) -> None:
        delay = now - batch.sent_at
        peer = self._peers.setdefault(batch.router, _Peer(-1, now, delay))
        if batch.number <= peer.last_batch:  # A write was retried.
            return
        has_gap = batch.number > peer.last_batch + 1
        peer.min_delay = min(delay, peer.min_delay + _MAX_CLOCK_DRIFT * (now - peer.received_at))
        peer.last_batch = batch.number
        peer.received_at = now
        is_late = delay > peer.min_delay + MAX_LATE_SECONDS
        if has_gap or is_late:
            _drop_flights(peer, now)
        if is_late:
            self._note_choices(batch.dispatches)
            return
        dispatches = [*peer.unplaced.values(), *batch.dispatches]
        peer.unplaced.clear()
        for dispatch in dispatches:
            if flight := self._scheduler.adopt(_read_demand(dispatch), dispatch.prefill, dispatch.decode, now):
                peer.flights[dispatch.number] = flight
            elif len(peer.unplaced) < _MAX_UNPLACED:
                peer.unplaced[dispatch.number] = dispatch
        for route in batch.routes:
            if route.num_tokens:
                self._scheduler.note_prompt(route.shorter + route.prefixes, route.num_tokens, route.names, now)
        for report in batch.reports:
            peer.unplaced.pop(report.number, None)
            if report.number in peer.flights:
                _replay(peer.flights, report, now)

    def clear(self, now: float) -> None:
        for peer in self._peers.values():
            _drop_flights(peer, now)

    def expire(self, now: float) -> None:
        """Drop the flights of routers that have died or lost the directory."""
        for name, peer in list(self._peers.items()):
            if now - peer.received_at > _SILENT_SECONDS:
                _drop_flights(peer, now)
            if now - peer.received_at > EXPIRY_SECONDS:
                del self._peers[name]

    def _note_choices(self, dispatches: Sequence[Dispatch]) -> None:
        """A request that is too old to count as load can still explain the crash of its instance."""
        for dispatch in dispatches:
            for name in dispatch.prefill, dispatch.decode:
                if record := self._scheduler.registry.records.get(name):
                    self._scheduler.note_chosen(record)


def _read_demand(dispatch: Dispatch) -> Demand:
    return Demand(
        dispatch.adapter or dispatch.model,
        hit_ratios=dispatch.hit_ratios,
        aggregated=dispatch.aggregated,
        engine=dispatch.engine,
        needs_handoff=dispatch.needs_handoff,
        prompt_tokens=dispatch.prompt_tokens,
        prompt_bytes=dispatch.prompt_bytes,
        stored_ratios=dispatch.stored_ratios,
        streams=dispatch.streams,
        max_output_tokens=dispatch.max_output_tokens,
        min_output_tokens=dispatch.min_output_tokens,
        num_samples=max(1, dispatch.num_samples),
        is_adapter=bool(dispatch.adapter),
        num_media=dispatch.num_media,
        stored_bytes_per_token=dispatch.stored_bytes_per_token,
        sibling_prefill=dispatch.sibling_prefill,
    )


def _replay(flights: dict[int, Flight], report: Report, now: float) -> None:
    flight = flights[report.number]
    match report.name, report.values:
        case "prefill_done", (num_tokens, num_cached, age):
            _set_lag(flight, age, now)
            flight.prefill_done(now, int(num_tokens), int(num_cached) if num_cached >= 0 else None, is_sending=True)
        case "release_prefill", _:
            flight.release_prefill(now)
        case "transfer_done", (num_tokens, num_bytes, seconds, tail_seconds, queue_seconds):
            flight.transfer_done(now, int(num_tokens), int(num_bytes), seconds, tail_seconds, queue_seconds)
        case "first_token", (age,):
            _set_lag(flight, age, now)
            flight.first_token(now)
        case "finish", (num_outputs, age):
            _set_lag(flight, age, now)
            flight.finish(now, int(num_outputs))
            del flights[report.number]
        case _:
            pass


def _set_lag(flight: Flight, age: float, now: float) -> None:
    """Compare a flight's age here with its ``age`` on its own router."""
    flight.lag = now - flight.times[Progress.DISPATCHED] - age


def _drop_flights(peer: _Peer, now: float) -> None:
    for flight in peer.flights.values():
        flight.finish(now)
        backlog = flight.decode.backlog
        if backlog.kv.used_tokens is not None:  # The request may still run. The engine's next report settles that.
            backlog.decodes.num_foreign += 1
    peer.flights.clear()
    peer.unplaced.clear()
