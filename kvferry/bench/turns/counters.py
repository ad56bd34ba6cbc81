"""Decides from the engines' own counters whether a turn ran as its case says. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from prometheus_client.parser import text_string_to_metric_families

from kvferry.bench.turns.config import DecodeCache

Counters = Mapping[str, float]

_STAGES = "kvferry_ttft_stage_seconds_total"
_VLLM_SOURCES = "vllm:prompt_tokens_by_source_total"
_SOURCE_NAMES = {"local_compute": "computed", "local_cache_hit": "cached", "external_kv_transfer": "received"}
_TOTAL_NAMES = {
    "vllm:prompt_tokens_total": "prompt",
    "sglang:prompt_tokens_total": "prompt",
    "sglang:cached_tokens_total": "cached",
    "sglang:kv_transfer_total_mb_sum": "sent_mb",
}
_MIN_HIT_RATIO = 0.9


def parse_counters(metrics: str) -> dict[str, float]:
    """Return an engine's prompt tokens by source, or the router's seconds by stage, from the text of ``/metrics``."""
    names = (_STAGES, _VLLM_SOURCES, *_TOTAL_NAMES)
    lines = [line for line in metrics.splitlines() if line.startswith(names)]
    counters: dict[str, float] = defaultdict(float)
    for family in text_string_to_metric_families("\n".join(lines)):
        for sample in family.samples:
            if sample.name == _STAGES:
                counters[sample.labels["stage"]] += sample.value
            elif sample.name == _VLLM_SOURCES:
                counters[_SOURCE_NAMES.get(sample.labels["source"], "other")] += sample.value
            elif sample.name in _TOTAL_NAMES:
                counters[_TOTAL_NAMES[sample.name]] += sample.value
    return dict(counters)


def subtract(after: Counters, before: Counters) -> dict[str, float]:
    return {name: value - before.get(name, 0.0) for name, value in after.items()}


def find_flaw(prefill: Counters, decode: Counters | None, new_tokens: int, decode_cache: DecodeCache) -> str:
    """Return why a turn with these increases of the counters must not count, or "". A single engine has no ``decode``."""
    if not prefill.get("prompt"):
        return "not split" if decode is not None else "missing from the engine's metrics"
    min_cached = _MIN_HIT_RATIO * (prefill["prompt"] - new_tokens)
    if prefill.get("cached", 0) < min_cached:
        return "the prefix was not cached"
    if decode is None:
        return ""
    if not decode.get("prompt"):
        return "not split"
    if "received" not in decode:  # SGLang's decode instances cannot prefill, and they report the prefill instance's hits.
        return "" if prefill.get("sent_mb") else "not split"
    if not decode["received"] or decode["computed"] >= new_tokens / 2:
        return "not split"
    is_as_planned = decode["cached"] >= min_cached if decode_cache is DecodeCache.WARM else decode["cached"] == 0
    return "" if is_as_planned else f"the decode cache was not {decode_cache.value}"
