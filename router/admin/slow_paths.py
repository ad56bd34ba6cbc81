"""The counters of requests that missed an optimization, and what each of their causes means."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from kvferry.common.metrics import Metrics
from kvferry.proto import admin_pb2 as pb

# Requests by metric and cause.
SlowPathCounts = Counter[tuple[str, str]]


class SlowPath(NamedTuple):
    """``causes`` has a clause that can follow "because" for each value of the metric's label ``why``."""

    title: str
    causes: Mapping[str, str]


SLOW_PATHS = {
    "exact_routing_fallbacks": SlowPath(
        "Routed by estimate",
        {
            "no_cache_reports": "no instance reports the contents of its cache",
            "timeout": "the engine did not tokenize the prompt in time",
            "unavailable": "the instance that was to tokenize the prompt did not respond",
            "refused": "the engine refused to tokenize the prompt",
            "media": "the prompt has images, audio or video",
            "unsupported": "the instance cannot tokenize this kind of request for the router",
            "too_long": "the prompt is too long to look up",
            "adapter": "the instance did not identify the LoRA adapter",
        },
    ),
    "sequential_dispatches": SlowPath(
        "Dispatched sequentially",
        {
            "new_engine": "this router has had no response from the prefill engine yet",
            "address_changed": "the address of the prefill engine's sidecar has changed",
            "other_connector": "the prefill instance uses another KV connector",
            "checksums": "the decode instance needs the checksums in the prefill response",
            "unknown_rank": "the router could not choose the data-parallel rank",
            "stateful": "the request needs state that one instance has",
            "retry": "an earlier attempt had failed",
            "no_start_report": "a busy prefill instance did not report the start of the prefill",
            "decode_full": "the decode instance had too few free blocks",
            "prefill_finished": "the prefill had finished before the decode request was due",
        },
    ),
    "undivided_requests": SlowPath(
        "Prefilled on decode",
        {
            "no_prefill_server": "no prefill instance was available",
            "not_kept": "the prefill instance did not keep the KV",
            "several_prompts": "the request has several prompts",
            "prompt_logprobs": "the request asks for the log probabilities of its prompt",
            "local_prefill": "a local prefill was expected to be faster",
            "same_instance": "one instance was chosen for both phases",
            "stateful": "the request needs state that the decode instance has",
            "endpoint": "this endpoint cannot be disaggregated",
        },
    ),
}
# With these, the request has taken its fastest path.
_HARMLESS_CAUSES = ("local_prefill", "same_instance", "endpoint")


def read_slow_paths(metrics: Metrics) -> SlowPathCounts:
    """Return the totals since the router started."""
    totals = SlowPathCounts()
    for name in SLOW_PATHS:
        [family] = metrics.counter(name).collect()
        for sample in family.samples:
            cause = sample.labels["why"]
            if sample.name.endswith("_total") and cause not in _HARMLESS_CAUSES:
                totals[name, cause] = int(sample.value)
    return totals


def describe_slow_paths(counts: SlowPathCounts) -> list[pb.SlowPath]:
    described = []
    for (name, cause), count in counts.most_common():
        title, causes = SLOW_PATHS[name]
        described.append(pb.SlowPath(metric=name, cause=cause, num_requests=count, title=title, description=causes.get(cause)))
    return described
