"""Finds instances that idled for seconds while work that they could have finished sooner was queued."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvferry.sim.model.cluster import Cluster
from kvferry.sim.model.engine import Engine
from kvferry.sim.results import Outcome
from tests.sim.placement.scenario import time_lone_prefill, time_lone_token

MIN_SECONDS = 3.0  # Longer than a router's reports can be old.


class Idling(NamedTuple):
    """From the time ``since``, the instance could have computed the request's whole prompt with ``seconds`` to spare."""

    seconds: float
    instance: str
    since: float
    request: int
    place: str

    def __str__(self) -> str:
        period = f"for {self.seconds:.1f} s from {self.since:.1f} s"
        return f"{self.instance} idles {period} while request {self.request} waits {self.place}"


class _Wait(NamedTuple):
    """A period in which a request was in a queue. Its next token came at ``served_at``."""

    outcome: Outcome
    start: float
    end: float
    served_at: float
    place: str


def find_idling(cluster: Cluster, outcomes: Sequence[Outcome]) -> Idling | None:
    """Return the longest case in a finished run."""
    long_waits = [each for each in _list_waits(cluster, outcomes) if each.end - each.start >= MIN_SECONDS]
    cases: list[Idling] = []
    for engine in cluster.engines.values():
        for start, end in engine.idle_spans:
            if end - start >= MIN_SECONDS:
                cases += _list_cases(cluster, engine, start, end, long_waits)
    return max(cases, default=None)


def _list_waits(cluster: Cluster, outcomes: Sequence[Outcome]) -> Iterator[_Wait]:
    by_number = {each.request.number: each for each in outcomes}
    first_tokens = {each.request.number: each.request.seconds + each.ttft for each in outcomes}
    dispatches = dict(first_tokens)
    for name, engine in cluster.engines.items():
        for request, start, end in engine.waits:
            dispatches[request.number] = min(dispatches[request.number], start)
            since = _skip_surprise(cluster, engine, start, end)
            yield _Wait(by_number[request.number], since, end, first_tokens[request.number], f"in {name}")
        for request, start, end in engine.pauses:
            yield _Wait(by_number[request.number], start, end, end, f"to go on in {name}")
    for number, outcome in by_number.items():
        yield _Wait(outcome, outcome.request.seconds, dispatches[number], first_tokens[number], "in the router")


def _skip_surprise(cluster: Cluster, engine: Engine, start: float, end: float) -> float:
    """Return from when a wait counts. If its instance becomes slow meanwhile, no router knows before a report of a slow step."""
    step_seconds = engine.spec.time_step(0, 0, engine.spec.max_batched_tokens)
    surprises = [each for each in cluster.spec.slowdowns if each.name == engine.name and start < each.starts_at < end]
    return max((each.starts_at + each.factor * step_seconds + MIN_SECONDS for each in surprises), default=start)


def _list_cases(cluster: Cluster, engine: Engine, start: float, end: float, waits: Sequence[_Wait]) -> Iterator[Idling]:
    """Yield the cases of one idle period. The instance is assumed to cache nothing, and to be at its slowest from then on."""
    spec = cluster.spec
    cold_seconds = 0.0 if start else dict(spec.cold_starts).get(engine.name, 0.0)
    if engine.name in spec.late_instances:
        start = max(start, spec.grows_at)
    for wait in waits:
        since = max(start, wait.start)
        overlap = min(end, wait.end) - since
        if overlap < MIN_SECONDS:
            continue
        request = wait.outcome.request
        factor = max((each.factor for each in spec.slowdowns if each.name == engine.name and each.ends_at > since), default=1.0)
        prefill_seconds = cold_seconds + factor * time_lone_prefill(engine.spec, request)
        decode_seconds = factor * (request.num_output_tokens - 1) * time_lone_token(engine.spec, request)
        is_sooner = since + prefill_seconds + decode_seconds < request.seconds + wait.outcome.latency
        spare_seconds = min(overlap, min(end, wait.served_at) - since - prefill_seconds)
        if is_sooner and spare_seconds >= MIN_SECONDS:
            yield Idling(spare_seconds, engine.name, since, request.number, wait.place)
