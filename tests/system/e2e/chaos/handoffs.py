"""Counts vLLM's hand-offs, and the prompts for which one was possible.

Faults follow the clock, but restarts take longer on a busy machine. The share of all responses that had a hand-off therefore
measures the machine. The floor applies only to the periods in which the processes that a hand-off needs were running.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import httpx

from tests.system.e2e.chaos.vllm_cluster import VllmClusterProcess

_COUNTERS = {
    "received": "vllm:kvferry_received_prompts_total",
    "lost": "vllm:kvferry_lost_prompts_total",
    "prompts": "vllm:time_to_first_token_seconds_count",
}
# The router avoids a pair for some seconds after its hand-offs have failed.
_MIN_SHARE = 0.25


@dataclass(frozen=True, slots=True)
class Sample:
    """One instance at one time. ``pid`` is 0 if it does not listen, and only a decode instance has ``counters``."""

    pid: int = 0
    has_sidecar: bool = False
    counters: Counter[str] = field(default_factory=Counter)


def take_sample(cluster: VllmClusterProcess, node: str) -> Sample:
    """Ask the instance itself, because the router's opinion of it is under test."""
    pid = 0
    try:
        pid = cluster.pid(f"{node}-vllm")
        report = cluster.http.get(cluster.get_url(node).join("/v1/kvferry/features"), timeout=30).raise_for_status().json()
        metrics = cluster.read_metrics(node) if node.startswith("decode") else None
    except (LookupError, httpx.ConnectError):
        return Sample()
    except httpx.HTTPError:
        return Sample(pid)
    counters = Counter({name: int(metrics[metric]) for name, metric in _COUNTERS.items()} if metrics else {})
    return Sample(pid, all(each["feature"] != "handoffs" for each in report["off"]), counters)


class HandoffCounts:
    """Sums the counters from the ``first`` samples on: always in ``total``, and in ``possible`` while hand-offs could work."""

    def __init__(self, first: Mapping[str, Sample]) -> None:
        self.total = Counter[str]()
        self.possible = Counter[str]()
        self._last = first
        self._counters = {each.pid: each.counters for each in first.values()}  # A restarted vLLM counts from zero.

    def add(self, samples: Mapping[str, Sample], disturbed: Collection[str]) -> None:
        """Count the period since the last samples, during which faults have acted on the ``disturbed`` nodes."""
        working = set()
        for node, sample in samples.items():
            last = self._last[node]
            if sample.has_sidecar and last.has_sidecar and sample.pid == last.pid and node not in disturbed:
                working.add(node)
        # The router may choose any prefill instance that listens.
        prefills = {node for node in samples if node.startswith("prefill") and (samples[node].pid or self._last[node].pid)}
        for node, sample in samples.items():
            if sample.counters:
                added = sample.counters - self._counters.get(sample.pid, Counter())
                self._counters[sample.pid] = sample.counters
                self.total += added
                if prefills and {node, *prefills} <= working:
                    self.possible += added
        self._last = samples

    def reaches_floor(self, num_clients: int) -> bool:
        """Return whether the fleet kept handing off. Each client may have had a request under way when a fault ended."""
        return self.total["received"] > 0 and self.possible["received"] >= _MIN_SHARE * (self.possible["prompts"] - num_clients)
