"""Predicts where and when a prefill instance will have a prompt's KV, for concurrent dispatch and split prefill. Pure.

Sending the decode request before prefill finishes overlaps the decode instance's set-up and the KV transfer with prefill.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import median
from typing import Any

__all__ = ["Ahead", "is_at"]

# Time that an instance needs to parse and tokenize a request and allocate blocks, however short the prompt is.
_LEAD_SECONDS = 0.05
# Samples per size class. The estimate is their median: the maximum would delay cached prompts after one slow prefill.
_NUM_SAMPLES = 8
# Shorter prefills are not split, because the decode instance would mostly busy-wait.
_MIN_SPLIT_SECONDS = 0.2
# Consecutive responses that must name the same connector. One URL may balance over several engines.
_MIN_CONFIRMATIONS = 3
_ADDRESSES = ("remote_host", "remote_port", "remote_other_ranks")
_PLACE = ("remote_engine_id", *_ADDRESSES, "tp_size", "shares_prompts", "remote_sharding")


@dataclass(frozen=True, slots=True)
class _Server:
    """Observations of one prefill instance.

    Attributes:
        place: The connector that the last ``prompts`` responses named.
        rates: Recent prefill seconds per request byte, keyed by the bit length of the request size.
    """

    place: Mapping[str, Any]
    prompts: int = 0
    rates: Mapping[int, tuple[float, ...]] = field(default_factory=dict)


class Ahead:
    """Learns from prefill responses. It ignores connectors other than kvferry's, which cannot wait for unfinished KV."""

    def __init__(self) -> None:
        self._servers: dict[str, _Server] = {}

    def answered(self, url: str, params: Mapping[str, Any], size: int, seconds: float) -> None:
        """Record that a request of ``size`` bytes took ``seconds`` to prefill and returned the transfer ``params``."""
        before = self._servers.pop(url, None)
        # A data-parallel server may give the next request to any of its engines.
        if not isinstance(params.get("remote_other_ranks"), list) or "remote_dp_rank" in params:
            return
        place = {name: params.get(name) for name in _PLACE if name != "remote_sharding" or name in params}
        if before is None or before.place != place:
            before = _Server(place)
        rates = before.rates
        if "remote_tokens" not in params:  # A split prefill does not show how long the whole prompt takes.
            rate, bits = max(0.0, seconds - _LEAD_SECONDS) / size, size.bit_length()
            rates = {**rates, bits: (*rates.get(bits, ()), rate)[-_NUM_SAMPLES:]}
        self._servers[url] = _Server(place, before.prompts + 1, rates)

    def failed(self, url: str) -> None:
        """Forget an instance after a failure, because it may restart with another connector address."""
        self._servers.pop(url, None)

    def early(self, url: str, name: str, *, may_share: bool = False) -> dict[str, Any] | None:
        """Predict the decode request's ``kv_transfer_params`` for transfer ID ``name``, or return None if unknown.

        ``may_share`` allows the decode instance to compute the prompt's suffix.
        """
        server = self._servers.get(url)
        if server is None or server.prompts < _MIN_CONFIRMATIONS:
            return None
        transfer = {"do_remote_prefill": True, "do_remote_decode": False, "transfer_id": name, "remote_request_id": name}
        # Without this placeholder vLLM reports every transferred token as cached.
        return {**server.place, **transfer, "may_share": may_share, "remote_prefill_cached_tokens": 0}

    def seconds(self, url: str, size: int) -> float:
        """Return how long to delay the decode request for a request of ``size`` bytes, erring on the early side."""
        server = self._servers.get(url)
        known = [bits for bits in server.rates if bits <= size.bit_length()] if server is not None else []
        return median(server.rates[max(known)]) * size if server is not None and known else 0.0

    def is_shared(self, url: str, size: int) -> bool:
        """Return whether the instance supports split prefill and a request of ``size`` bytes is long enough for it."""
        server = self._servers.get(url)
        return server is not None and bool(server.place["shares_prompts"]) and self.seconds(url, size) >= _MIN_SPLIT_SECONDS


def is_at(place: Mapping[str, Any], params: Mapping[str, Any]) -> bool:
    """Return whether two sets of transfer parameters name the same addresses. The engine ID may change with a restart."""
    return all(place.get(name) == params.get(name) for name in (*_ADDRESSES, "remote_dp_rank"))
