"""Collects the messages about this router's requests."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from kvferry.router.scheduling.peers.messages import Batch, Dispatch, Report, Route
from kvferry.router.scheduling.policy import MIN_HIT_RATIO, Flight

# The limit on dispatches and routes. Every router replays every message, so without it more routers would add no capacity.
_MAX_MESSAGES_PER_SECOND = 400


class Outbox:
    """The unsent messages of the router ``name``.

    Attributes:
        has_peers: Whether other routers run. Routes are collected anyway, for those that start later.
        num_open: The number of unfinished flights that the peers were told of.
    """

    def __init__(self, name: str, wake_sender: Callable[[], object]) -> None:
        self.has_peers = False
        self.num_open = 0
        self._wake_sender = wake_sender
        self._batch = Batch(name, 0, 0.0, [], [], [])
        self._num_flights = 0
        self._second = -math.inf
        self._num_in_second = 0

    @property
    def is_empty(self) -> bool:
        return not (self._batch.dispatches or self._batch.reports or self._batch.routes)

    def follow(self, flight: Flight, now: float) -> None:
        """Send a new flight, and its progress from now on."""
        if not (self.has_peers and self._count_message(now)):
            return
        self._num_flights += 1
        self.num_open += 1
        flight.on_report = partial(self._add_report, self._num_flights)
        self._batch.dispatches.append(_describe(self._num_flights, flight))
        self._wake_sender()

    def add_route(
        self,
        prefixes: Sequence[tuple[int, float]],
        names: tuple[str, ...],
        ranks: Mapping[str, int],
        now: float,
        num_tokens: int = 0,
    ) -> None:
        """Send an entry of the routing history with the next batch."""
        if prefixes and self._count_message(now):
            longest = [(key, ratio) for key, ratio in prefixes if ratio >= MIN_HIT_RATIO]
            shorter = list(prefixes[: len(prefixes) - len(longest)])
            self._batch.routes.append(Route(longest, names, dict(ranks), num_tokens=num_tokens, shorter=shorter))

    def take(self, now: float) -> Batch:
        batch = self._batch
        batch.sent_at = now
        self._batch = Batch(batch.router, batch.number + 1, 0.0, [], [], [])
        return batch

    def _add_report(self, number: int, name: str, *values: float) -> None:
        if name == "finish":
            self.num_open -= 1
        self._batch.reports.append(Report(number, name, values))
        self._wake_sender()

    def _count_message(self, now: float) -> bool:
        """Count a message, and return whether it is within the limit."""
        if now >= self._second + 1:
            self._second = now
            self._num_in_second = 0
        self._num_in_second += 1
        return self._num_in_second <= _MAX_MESSAGES_PER_SECOND


def _describe(number: int, flight: Flight) -> Dispatch:
    demand = flight.demand
    prefill, decode = flight.pair.key
    source = flight.prediction.plan.source or flight.prefill
    return Dispatch(
        number,
        prefill,
        decode,
        flight.pair.decode.models[0],
        demand.engine,
        flight.num_tokens,
        demand.prompt_bytes,
        _select(demand.hit_ratios, prefill, decode),
        _select(demand.stored_ratios, prefill, source.instance.name),
        demand.aggregated,
        demand.needs_handoff,
        demand.streams,
        demand.max_output_tokens,
        demand.min_output_tokens,
        demand.num_samples,
        demand.model if demand.is_adapter else "",
        demand.num_media,
        demand.stored_bytes_per_token,
        demand.sibling_prefill,
    )


def _select(ratios: Mapping[str, float], *names: str) -> dict[str, float]:
    return {name: float(ratios[name]) for name in names if name in ratios}
