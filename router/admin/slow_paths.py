"""The counters of requests that missed an optimization, and what each of their causes means.

Some causes have conditions that their clauses omit:

- ``unsupported``: The token IDs are malformed, or an SGLang request has several prompts or samples. Or the instances have only
  ``/tokenize``, and the request uses Messages, Responses, ``documents``, ``reasoning_effort`` or ``truncate_prompt_tokens``.
- ``several_prompts``: Also beam search and ``prompt_embeds``, and ``n`` above 1 with another connector or after a failover.
- ``model``: It has sliding windows, chunked attention or recurrent states.
- ``engine``: It has custom logits processors or a watermark, or returns routed experts or sampling masks.
- ``settings``: Also a request with ``structured_outputs``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from kvferry.common.metrics import Metrics
from kvferry.proto import admin_pb2 as pb
from kvferry.router.backends.vllm.monitor import Monitor

# Requests by metric and cause.
SlowPathCounts = Counter[tuple[str, str]]

_FIRST_TOKENS = "vllm:kvferry_first_tokens"


class SlowPath(NamedTuple):
    """``causes`` has a clause that can follow "because" for each value of the metric's label."""

    title: str
    causes: Mapping[str, str]


SLOW_PATHS = {
    "exact_routing_fallbacks": SlowPath(
        "Routed by estimate",
        {
            "no_cache_reports": "no instance reports the contents of its cache",
            "timeout": "the engine did not tokenize the prompt in time",
            "busy": "the instance was already tokenizing many prompts for the router",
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
            "new_engine": "the router has had no response from the prefill engine yet",
            "address_changed": "the prefill engine has a new address, or kept no KV for its last request",
            "other_connector": "the prefill instance uses another KV connector",
            "checksums": "the decode instance needs the checksums in the prefill response",
            "unknown_rank": "the router could not choose the data-parallel rank",
            "stateful": "the response may be stored, or may call a built-in tool",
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
    _FIRST_TOKENS: SlowPath(
        "First token sampled again",
        {
            "model": "the model's hand-offs do not include the last prompt token",
            "engine": "the decode instance's release or settings rule out the prefill instance's token",
            "logprobs": "the request asks for log probabilities",
            "seed": "the request samples with a seed",
            "min_tokens": "the request sets min_tokens",
            "audit": "the request was audited",
            "failed_load": "the KV did not arrive",
            "not_sent": "the prefill instance sent no token",
            "settings": "the two instances resolved different sampling settings",
            "adapter": "the decode instance had not loaded the adapter yet",
            "weights": "the decode instance's weights may have changed",
        },
    ),
}
# With these, the request has taken its fastest path.
HARMLESS_CAUSES = ("local_prefill", "same_instance", "endpoint", "prefill", "resumed")


class SlowPathReader:
    """Reads the growth of the router's counters, and of those of the vLLM instances that ``monitors`` has at the time."""

    def __init__(self, metrics: Metrics, monitors: Mapping[str, Monitor]) -> None:
        self._metrics = metrics
        self._monitors = monitors
        self._own = SlowPathCounts()
        self._instances: dict[str, Counter[str]] = {}

    def take_new(self, *, with_instances: bool = True) -> SlowPathCounts:
        """Return what has been counted since the last call."""
        added = self._take_own()
        first_tokens = self._take_first_tokens()
        if with_instances:
            added += first_tokens
        return Counter({(name, cause): count for (name, cause), count in added.items() if cause not in HARMLESS_CAUSES})

    def _take_own(self) -> SlowPathCounts:
        previous = self._own
        self._own = SlowPathCounts()
        for name in sorted(SLOW_PATHS.keys() - {_FIRST_TOKENS}):
            [family] = self._metrics.counter(name).collect()
            for sample in family.samples:
                if sample.name.endswith("_total"):
                    self._own[name, sample.labels["why"]] = int(sample.value)
        return self._own - previous

    def _take_first_tokens(self) -> SlowPathCounts:
        previous = self._instances
        self._instances = {name: each.first_tokens for name, each in self._monitors.items() if each.first_tokens}
        added = Counter[str]()
        for name, totals in self._instances.items():
            before = previous.get(name, totals)  # What an instance had counted when it was first seen may be of any age.
            if before is not totals:
                has_restarted = bool(before - totals)
                added += totals if has_restarted else totals - before
        return Counter({(_FIRST_TOKENS, cause): count for cause, count in added.items()})


def describe_slow_paths(counts: SlowPathCounts) -> list[pb.SlowPath]:
    described = []
    for (name, cause), count in counts.most_common():
        title, causes = SLOW_PATHS[name]
        description = causes.get(cause, "")  # An engine of a later release may have other causes.
        described.append(pb.SlowPath(metric=name, cause=cause, num_requests=count, title=title, description=description))
    return described
