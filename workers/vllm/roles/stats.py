"""The connector's counters in vLLM's log and Prometheus metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

from kvferry.handoff import HandoffReport
from kvferry.stored import STORE_SOURCES
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.features.journal import find_journal, open_journal
from kvferry.workers.vllm.compat.api import KVConnectorPromMetrics, KVConnectorStats
from kvferry.workers.vllm.features import ADAPTER
from kvferry.workers.vllm.messages.first_token import TokenOutcome

_FEATURE_PREFIX = "feature:"


class Stats(KVConnectorStats):
    """Counter increments since the last collection, by name, in ``data``."""

    def reset(self) -> None:
        self.data: dict[str, Any] = {}

    def aggregate(self, other: KVConnectorStats) -> Stats:
        return Stats(dict(Counter(self.data) + Counter(other.data)))

    def reduce(self) -> dict[str, int | float]:
        """Return the summary for vLLM's periodic log line."""
        moved = self.data.get("received_bytes", 0)
        seconds = self.data.get("transfer_seconds", 0)
        return {
            "prompts received": self.data.get("received_prompts", 0),
            "MB": round(moved / 1e6, 1),
            "GB/s": round(moved / seconds / 1e9, 2) if seconds else 0,
            "prompts from the store": self.data.get("fetched_prompts", 0),
            "failed loads": self.data.get("lost_prompts", 0),
            "prompts with unidentified weights": self.data.get("unidentified_prompts", 0),
        }

    def is_empty(self) -> bool:
        return not self.data


def lost(prompts: int) -> Stats:
    """Count requests whose KV could not be loaded completely."""
    return Stats({"lost_prompts": prompts})


def unidentified(num_prompts: int) -> Stats:
    """Count requests that shared no KV because the engine's weights could not be identified."""
    return Stats({"unidentified_prompts": num_prompts})


def add_feature_changes(stats: Stats | None) -> Stats | None:
    """Add this process's new notices about disabled kvferry features to the connector's ``stats``.

    vLLM delivers the stats to the API servers, so the notices reach those on other hosts too.
    """
    journal = find_journal()
    if journal is None or not (lines := journal.export_changes()):
        return stats
    return Stats({_FEATURE_PREFIX + line: 1 for line in lines}).aggregate(stats or Stats({}))


def stats_of(came: int, reports: Collection[HandoffReport], fetched: int, rank: int) -> Stats:
    """Return one rank's counters. ``came`` is its number of received hand-offs, and ``fetched`` that of its store reads.

    Every rank adds its bytes and seconds, but only rank 0 counts requests.
    """
    counts = {
        "received_prompts": 0 if rank else came,
        "received_bytes": sum(report.bytes for report in reports),
        "transfer_seconds": sum(report.transfer_seconds for report in reports),
        "fetched_prompts": 0 if rank else fetched,
    }
    return Stats({name: count for name, count in counts.items() if count})


_COUNTERS = {
    "received_prompts": "Requests whose KV was received from a prefill instance.",
    "received_bytes": "Bytes of KV received from prefill instances.",
    "transfer_seconds": "Seconds spent transferring KV from prefill instances.",
    "fetched_prompts": "Requests that loaded a cached prefix from the KV store.",
    "lost_prompts": "Requests whose hand-off or store read failed or was refused.",
    "unidentified_prompts": "Requests that shared no KV because the engine's weights could not be identified.",
    "nan_requests": "Requests that have computed NaN, from their own input, bad cached KV or a fault.",
    "timed_prefill_tokens": "Prompt tokens of the large prefill steps, which are timed.",
    "timed_prefill_seconds": "Seconds that those tokens took.",
}
_PROMPT_TOKENS = "Prompt tokens by the source of their KV. Requests that another instance has prefilled are left out."
_LEFT_OUT = "1 for each feature that KVFERRY_FEATURES leaves out."
_FIRST_TOKENS = "Hand-offs that supplied the first token (prefill), or else by the cause for which this instance sampled it."


class Metrics(KVConnectorPromMetrics):
    """Exports ``vllm:kvferry_*_total`` with vLLM's own labels."""

    def __init__(self, config: Any, types: Any, labelnames: list[str], labels: dict[int, list[object]]) -> None:
        super().__init__(config, types, labelnames, labels)
        self._counters = {}
        for name, what in _COUNTERS.items():
            counter = self._counter_cls(name=f"vllm:kvferry_{name}", documentation=what, labelnames=labelnames)
            self._counters[name] = {engine: counter.labels(*values) for engine, values in labels.items()}
        for name, what, label, choices in (
            ("prompt_tokens", _PROMPT_TOKENS, "source", ["engine", *STORE_SOURCES, "computed"]),
            ("first_tokens", _FIRST_TOKENS, "outcome", [outcome.value for outcome in TokenOutcome]),
        ):
            counter = self._counter_cls(name=f"vllm:kvferry_{name}", documentation=what, labelnames=[*labelnames, label])
            for choice in choices:
                by_engine = {engine: counter.labels(*values, choice) for engine, values in labels.items()}
                self._counters[f"{name}:{choice}"] = by_engine
        # An API server without kvferry's middleware has no other way to tell routers that this is intended.
        if left_out := FeatureSet(ADAPTER).left_out:
            gauge = self._gauge_cls(
                name="vllm:kvferry_feature_left_out", documentation=_LEFT_OUT, labelnames=["feature"], multiprocess_mode="max"
            )
            for feature in left_out:
                gauge.labels(feature).set(1)

    def observe(self, transfer_stats_data: Mapping[str, float], engine_idx: int = 0) -> None:
        for name, count in transfer_stats_data.items():
            if name.startswith(_FEATURE_PREFIX):
                open_journal().import_change(name.removeprefix(_FEATURE_PREFIX))
            else:
                self._counters[name][engine_idx].inc(count)
