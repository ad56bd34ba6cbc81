"""Decides when a decode request is sent ahead of its prefill response, and predicts its transfer parameters. Pure.

Concurrent dispatch overlaps the decode instance's set-up and the KV transfer with prefill. Its price is that the decode instance
holds blocks which it cannot use yet and never preempts, so a request is sent only once its prefill runs and while there is room.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from kvferry.router.scheduling.flight import Flight

__all__ = ["DispatchPlan", "Overlap", "is_at"]

# Shorter prefills are not split, because the decode instance would mostly busy-wait.
_MIN_SPLIT_SECONDS = 0.2
# A longer prefill is overlapped only for its last seconds, which suffice to send its earlier chunks.
_MAX_OVERLAP_SECONDS = 10.0
# The part of a decode instance's free blocks that may wait for unfinished prefills. Finished ones need the rest: until they
# are received, they occupy the prefill instance's blocks, without which a preempted prefill cannot resume.
_MAX_RESERVED_FRACTION = 0.5
# How long a connector that lacks AwaitStart is not asked again. Its sidecar can be upgraded while the engine runs.
_UNSUPPORTED_SECONDS = 60.0
# Consecutive responses that must name the same connector. One URL may balance over several engines.
_MIN_CONFIRMATIONS = 3
_ADDRESSES = ("remote_host", "remote_port", "remote_other_ranks")
_PLACE = ("remote_engine_id", *_ADDRESSES, "tp_size", "shares_prompts", "remote_sharding")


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
    """The connector that the last ``num_responses`` responses of a prefill instance named."""

    place: Mapping[str, Any]
    num_responses: int = 0
    lacks_start_until: float = -math.inf


class Overlap:
    """Learns from prefill responses. It ignores connectors other than kvferry's, which cannot wait for unfinished KV."""

    def __init__(self, *, splits_prefill: bool = False) -> None:
        self._splits_prefill = splits_prefill
        self._connectors: dict[str, _Connector] = {}  # By prefill instance.
        self._reserved: dict[str, dict[Flight, float]] = {}  # Tokens, by decode instance.

    def note_response(self, prefill: str, params: Mapping[str, Any]) -> None:
        """Record the transfer parameters that a prefill instance returned."""
        known = self._connectors.pop(prefill, None)
        if "kv_checksums" in params and not params.get("sends_checksums"):  # The decode instance needs each response.
            return
        # A data-parallel server may give the next request to any of its engines.
        if isinstance(params.get("remote_other_ranks"), list) and "remote_dp_rank" not in params:
            place = {name: params.get(name) for name in _PLACE if name != "remote_sharding" or name in params}
            connector = self._connectors[prefill] = known if known and known.place == place else _Connector(place)
            connector.num_responses += 1

    def note_start_unsupported(self, prefill: str, now: float) -> None:
        """Record that an instance cannot report the start of a prefill, so that only requests which find it idle overlap."""
        if connector := self._connectors.get(prefill):
            connector.lacks_start_until = now + _UNSUPPORTED_SECONDS

    def forget(self, prefill: str) -> None:
        """Forget an instance after a failure, because it may restart with another connector address."""
        self._connectors.pop(prefill, None)

    def predict_params(self, prefill: str, transfer_id: str) -> dict[str, Any] | None:
        """Return a decode request's ``kv_transfer_params``, or None if the instance's connector is unknown."""
        connector = self._connectors.get(prefill)
        if connector is None or connector.num_responses < _MIN_CONFIRMATIONS:
            return None
        transfer = {"do_remote_prefill": True, "do_remote_decode": False, "may_share": False}
        names = {"transfer_id": transfer_id, "remote_request_id": transfer_id}
        # Without this placeholder vLLM reports every transferred token as cached.
        return {**connector.place, **transfer, **names, "remote_prefill_cached_tokens": 0}

    def plan(self, flight: Flight, transfer_id: str, now: float) -> DispatchPlan | None:
        """Plan the decode request of a flight whose prefill is about to be sent. None means to wait for its response.

        An idle instance starts at once. Not waiting for its report lets both instances tokenize at the same time.
        """
        prefill, seconds = flight.pair.prefill.name, flight.prediction.plan.compute
        if (params := self.predict_params(prefill, transfer_id)) is None:
            return None
        is_alone = flight.prefill.load == flight.decode.load == 1
        if self._splits_prefill and is_alone and params["shares_prompts"] and seconds >= _MIN_SPLIT_SECONDS:
            return DispatchPlan({**params, "may_share": True})
        is_busy = flight.prefill.load + flight.prefill.backlog.num_foreign > 1
        if is_busy and now < self._connectors[prefill].lacks_start_until:
            return None
        return DispatchPlan(params, awaits_start=is_busy, delay=max(0.0, seconds - _MAX_OVERLAP_SECONDS))

    def reserve(self, flight: Flight, plan: DispatchPlan, usage: float) -> bool:
        """Return whether the decode request may be sent now. If so, its tokens count until :meth:`release`.

        ``usage`` is the fraction of the decode instance's KV cache in use, as last seen. It includes other routers' requests.
        """
        decode, capacity = flight.pair.decode.name, flight.decode.backlog.capacity_tokens
        others = self._reserved.get(decode, {})
        if capacity == math.inf:
            has_room = not others
        else:
            has_room = sum(others.values()) + flight.num_tokens <= _MAX_RESERVED_FRACTION * (1 - usage) * capacity
        if not (has_room or plan.params["may_share"]):  # The prefill instance relies on a split, and both are idle.
            return False
        self._reserved.setdefault(decode, others)[flight] = flight.num_tokens
        return True

    def release(self, flight: Flight) -> None:
        """Record that a flight's prefill has ended, whether or not it had a reservation."""
        decode = flight.pair.decode.name
        if self._reserved.get(decode, {}).pop(flight, None) is not None and not self._reserved[decode]:
            del self._reserved[decode]


def is_at(place: Mapping[str, Any], params: Mapping[str, Any]) -> bool:
    """Return whether two sets of transfer parameters name the same addresses. The engine ID may change with a restart."""
    return all(place.get(name) == params.get(name) for name in (*_ADDRESSES, "remote_dp_rank"))
