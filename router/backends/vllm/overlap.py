"""Decides when a decode request is sent ahead of its prefill response, and predicts its transfer parameters. Pure.

Concurrent dispatch overlaps the decode instance's set-up and the KV transfer with prefill. Its price is that the decode instance
holds blocks which it cannot use yet and never preempts, so a request is sent only once its prefill runs and while there is room.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from kvferry.router.scheduling.flight import Flight
from kvferry.router.scheduling.history import MIN_FULL_HIT_RATIO

# A longer prefill is overlapped only for its last seconds, or for this multiple of its predicted transfer time if that is more.
_MIN_OVERLAP_SECONDS = 10.0
_TRANSFER_MARGIN = 1.5
# The part of a decode instance's free blocks that may wait for unfinished prefills. Finished ones need the rest: until they
# are received, they occupy the prefill instance's blocks, without which a preempted prefill cannot resume.
_MAX_RESERVED_FRACTION = 0.5
# Consecutive responses that must name an address after it has changed, and after it has returned to an earlier one. In the second
# case, the URL balances over several engines.
_CONFIRMATIONS_AFTER_CHANGE = 3
_CONFIRMATIONS_AFTER_RETURN = 100
_MAX_EARLIER_PLACES = 16
_ADDRESSES = ("remote_host", "remote_port", "remote_other_ranks")
_PLACE = ("remote_engine_id", *_ADDRESSES, "tp_size")
_OPTIONAL_PLACE = ("remote_sharding", "remote_resharding", "remote_dp_rank")


class Obstacle(StrEnum):
    """Why a decode request follows its prefill response. The values are metric labels."""

    NEW_ENGINE = "new_engine"
    ADDRESS_CHANGED = "address_changed"
    OTHER_CONNECTOR = "other_connector"
    CHECKSUMS = "checksums"
    UNKNOWN_RANK = "unknown_rank"
    STATEFUL = "stateful"
    RETRY = "retry"
    NO_START_REPORT = "no_start_report"
    DECODE_FULL = "decode_full"
    PREFILL_FINISHED = "prefill_finished"


@dataclass(frozen=True, slots=True)
class Route:
    """Where on its instance a prefill request goes.

    Attributes:
        dp_rank: vLLM's number for the engine that is to run it, or None if vLLM chooses.
        num_requests: The requests on that engine, including this one, or None to count those of the whole instance.
    """

    path: str = ""
    dp_rank: int | None = None
    num_requests: int | None = None


_ANY_ROUTE = Route()


@dataclass(frozen=True, slots=True)
class DispatchPlan:
    """How to dispatch one decode request concurrently. If the prefill response arrives first, the plan is void.

    Attributes:
        params: Its ``kv_transfer_params``.
        awaits_start: Whether the prefill may be queued, so that its sidecar must first report the start.
        delay: Seconds to wait after the start.
    """

    params: dict[str, Any]
    awaits_start: bool = False
    delay: float = 0.0


@dataclass(slots=True)
class _Connector:
    """The connector that an engine's last response named. It is trusted once ``num_unconfirmed`` more have done so."""

    place: Mapping[str, Any]
    num_unconfirmed: int = 0
    earlier: deque[Mapping[str, Any]] = field(default_factory=lambda: deque(maxlen=_MAX_EARLIER_PLACES))

    def note_place(self, place: Mapping[str, Any]) -> None:
        if not is_at(self.place, place):
            has_returned = any(is_at(each, place) for each in self.earlier)
            self.num_unconfirmed = _CONFIRMATIONS_AFTER_RETURN if has_returned else _CONFIRMATIONS_AFTER_CHANGE
            self.earlier.append(self.place)
        self.place = place
        self.num_unconfirmed = max(0, self.num_unconfirmed - 1)


@dataclass(slots=True)
class _Instance:
    """What the responses of a prefill instance have shown.

    Attributes:
        connectors: By data-parallel rank. The only key is None if the instance has one engine.
        obstacle: Why its last response rules out concurrent dispatch, if it does.
        unranked_paths: The routes on which it has ignored the requested rank, as vLLM 0.32 does on the Responses API.
    """

    connectors: dict[int | None, _Connector] = field(default_factory=dict)
    obstacle: Obstacle | None = None
    unranked_paths: set[str] = field(default_factory=set)


class Overlap:
    """Learns from prefill responses. It ignores connectors other than kvferry's, which cannot wait for unfinished KV."""

    def __init__(self) -> None:
        self._instances: dict[str, _Instance] = {}
        self._reserved: dict[str, dict[Flight, float]] = {}  # Tokens, by decode instance.

    def note_response(self, prefill: str, params: Mapping[str, Any], route: Route = _ANY_ROUTE) -> None:
        """Record the transfer parameters that a prefill instance returned, which are empty if it kept no KV."""
        instance = self._instances.setdefault(prefill, _Instance())
        instance.obstacle = _find_obstacle(params)
        if instance.obstacle:
            return
        dp_rank = params.get("remote_dp_rank")
        if (dp_rank is None) != (None in instance.connectors):  # It has restarted with or without data parallelism.
            instance.connectors.clear()
        if dp_rank is not None and route.dp_rank not in (None, dp_rank):
            instance.unranked_paths.add(route.path)
        place = {name: params.get(name) for name in _PLACE}
        place |= {name: params[name] for name in _OPTIONAL_PLACE if name in params}
        instance.connectors.setdefault(dp_rank, _Connector(place)).note_place(place)

    def forget(self, prefill: str) -> None:
        """Forget an instance after a failure, because it may restart with another connector address."""
        self._instances.pop(prefill, None)

    def predict_params(self, prefill: str, transfer_id: str) -> dict[str, Any] | None:
        """Return a decode request's ``kv_transfer_params``, or None if the instance's connector is unknown."""
        params = self._predict(prefill, transfer_id, _ANY_ROUTE)
        return None if isinstance(params, Obstacle) else params

    def plan(self, flight: Flight, transfer_id: str, now: float) -> DispatchPlan | None:
        """Do what :meth:`decide` does for an instance with one engine, but return None in place of an obstacle."""
        plan = self.decide(flight, transfer_id, now, _ANY_ROUTE)
        return None if isinstance(plan, Obstacle) else plan

    def decide(self, flight: Flight, transfer_id: str, now: float, route: Route) -> DispatchPlan | Obstacle:
        """Plan the decode request of a flight whose prefill is about to be sent, or return why it must wait for the response.

        An idle engine starts at once. Not waiting for its report lets both instances tokenize at the same time.
        """
        prefill = flight.pair.prefill.name
        params = self._predict(prefill, transfer_id, route)
        if isinstance(params, Obstacle):
            return params
        num_requests = route.num_requests or flight.prefill.load + flight.prefill.backlog.decodes.num_foreign
        is_busy = num_requests > 1
        return DispatchPlan(params, awaits_start=is_busy, delay=_choose_delay(flight))

    def reserve(self, flight: Flight, usage: float) -> bool:
        """Return whether the decode request may be sent now. If so, its tokens count until :meth:`release`.

        ``usage`` is the fraction of the decode instance's KV cache in use, as last seen. It includes other routers' requests.
        """
        decode = flight.pair.decode.name
        capacity = flight.decode.backlog.kv.capacity_tokens
        others = self._reserved.get(decode, {})
        if capacity == math.inf:
            has_room = not others
        else:
            has_room = sum(others.values()) + flight.num_tokens <= _MAX_RESERVED_FRACTION * (1 - usage) * capacity
        if not has_room:
            return False
        self._reserved.setdefault(decode, others)[flight] = flight.num_tokens
        return True

    def release(self, flight: Flight) -> None:
        """Record that a flight's prefill has ended, whether or not it had a reservation."""
        decode = flight.pair.decode.name
        if self._reserved.get(decode, {}).pop(flight, None) is not None and not self._reserved[decode]:
            del self._reserved[decode]

    def _predict(self, prefill: str, transfer_id: str, route: Route) -> dict[str, Any] | Obstacle:
        instance = self._instances.get(prefill)
        if instance is None:
            return Obstacle.NEW_ENGINE
        if instance.obstacle:
            return instance.obstacle
        has_ranks = None not in instance.connectors
        if has_ranks and (route.dp_rank is None or route.path in instance.unranked_paths):
            return Obstacle.UNKNOWN_RANK
        connector = instance.connectors.get(route.dp_rank if has_ranks else None)
        if connector is None:
            return Obstacle.NEW_ENGINE
        if connector.num_unconfirmed:
            return Obstacle.ADDRESS_CHANGED
        transfer = {"do_remote_prefill": True, "do_remote_decode": False}
        names = {"transfer_id": transfer_id, "remote_request_id": transfer_id}
        # Without this placeholder vLLM reports every transferred token as cached.
        return {**connector.place, **transfer, **names, "remote_prefill_cached_tokens": 0}


def _choose_delay(flight: Flight) -> float:
    """Return the seconds from the start of a prefill until its decode request is sent."""
    demand = flight.demand
    hit_ratio = demand.hit_ratios.get(flight.pair.prefill.name, 0.0)
    if not demand.prompt_tokens and hit_ratio >= MIN_FULL_HIT_RATIO:
        # The hit ratio comes from the routing history. The prompt may be cached to its end, and its prefill then ends at once.
        return 0.0
    overlap = max(_MIN_OVERLAP_SECONDS, _TRANSFER_MARGIN * flight.prediction.wire)
    return max(0.0, flight.prediction.plan.compute - overlap)


def _find_obstacle(params: Mapping[str, Any]) -> Obstacle | None:
    """Return why the next decode request cannot be predicted from these transfer parameters, if it cannot."""
    if not params:  # An engine keeps no KV while its sidecar is away.
        return Obstacle.ADDRESS_CHANGED
    if not isinstance(params.get("remote_other_ranks"), list) or not isinstance(params.get("remote_dp_rank", 0), int):
        return Obstacle.OTHER_CONNECTOR
    if "kv_checksums" in params and not params.get("sends_checksums"):  # The decode instance needs each response.
        return Obstacle.CHECKSUMS
    return None


def is_at(place: Mapping[str, Any], params: Mapping[str, Any]) -> bool:
    """Return whether two sets of transfer parameters name the same addresses. The engine ID may change with a restart."""
    return all(place.get(name) == params.get(name) for name in (*_ADDRESSES, "remote_dp_rank"))
