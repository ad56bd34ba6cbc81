"""Follows a vLLM instance's steps, adapters and settings, from the connector's report or else from vLLM's metrics. Pure.

The metrics time no step. But between two scrapes without a prefill, the mean latency between tokens is the mean time of a step.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections import defaultdict
from collections.abc import Mapping

from kvferry.common.protocol.engine_report import EngineReport, parse_engine_report
from kvferry.common.protocol.steps import StepMeter, StepTotals, is_plausible
from kvferry.router.estimates.batch import BatchReport

_STEPS = "iteration_tokens_total_count"
_COMPUTED = "iteration_tokens_total_sum"
_GENERATED = "generation_tokens_total"
_FIRST_TOKENS = "time_to_first_token_seconds_count"
_GAPS = "inter_token_latency_seconds_count"
_GAP_SECONDS = "inter_token_latency_seconds_sum"
_RUNNING = "num_requests_running"
_USAGE = "kv_cache_usage_perc"
_COUNTERS = (_STEPS, _COMPUTED, _GENERATED, _FIRST_TOKENS, _GAPS, _GAP_SECONDS)
_NAMES = (*_COUNTERS, _RUNNING, _USAGE)
_SAMPLE = re.compile(rf'\nvllm:({"|".join(_NAMES)})\{{.*?\bengine="(\d{{1,9}})".*\}} (\S+)'.encode())
_ADAPTER_SERIES = re.compile(rb"\nvllm:lora_requests_info\{(.*)\} (\d+(?:\.\d+)?(?:e\+\d+)?)")
_MAX_ADAPTERS = re.compile(rb'\bmax_lora="([1-9]\d{0,5})"')
_ADAPTER_NAMES = re.compile(rb'_lora_adapters="([^"]+)"')
# vLLM keeps a series for each combination of adapters that it has ever run. Beyond this number, they are too slow to scrape.
_MAX_ADAPTER_SERIES = 256


class StepReports:
    """What one instance has reported since it was last unreachable.

    Attributes:
        has_new_steps: Its latest report has steps that the one before it lacked.
    """

    def __init__(self) -> None:
        self.has_new_steps = False
        self._report: EngineReport | None = None
        self._meter = StepMeter()
        self._samples: Mapping[bytes, Mapping[str, float]] = {}  # The previous scrape, by rank.
        self._max_adapters = math.inf
        self._adapters: frozenset[str] = frozenset()
        self._scrapes_adapters = True

    @property
    def settings(self) -> Mapping[str, str]:
        if self._report:
            return self._report.settings
        return {"--max-loras": str(self._max_adapters)} if self._max_adapters < math.inf else {}

    @property
    def has_report(self) -> bool:
        return self._report is not None

    @property
    def needed_metrics(self) -> tuple[str, ...]:
        if self._report:
            return ()
        return (*_NAMES, "lora_requests_info") if self._scrapes_adapters else _NAMES

    def read_health(self, body: bytes) -> None:
        """Apply the body of ``/health``. One of several API servers may respond with an older report than another did."""
        report = parse_engine_report(body)
        latest = self._report
        if report and latest and report.epoch in (0, latest.epoch) and report.count_steps() < latest.count_steps():
            return
        self.has_new_steps = bool(report and latest and report.steps != latest.steps)
        self._report = report

    def read_metrics(self, text: bytes, capacity_tokens: int) -> None:
        """Apply a scrape. ``capacity_tokens`` is the size of all ranks' KV caches together."""
        if self._report:
            return
        ranks = defaultdict[bytes, dict[str, float]](dict)
        for name, rank, value in _SAMPLE.findall(text):
            with contextlib.suppress(ValueError):
                ranks[rank][name.decode()] = float(value)
        complete = {rank: samples for rank, samples in ranks.items() if len(samples) == len(_NAMES)}
        for rank, samples in complete.items():
            earlier = self._samples.get(rank)
            if earlier and (steps := _infer_decode_steps(earlier, samples, capacity_tokens / len(ranks))):
                self._meter.add(steps)
        self._samples = complete
        self._read_adapters(text)

    def extend(self, batch: BatchReport) -> BatchReport:
        """Return ``batch`` with the steps and adapters.

        vLLM counts a request that waits for an adapter slot, or for any slot after its hand-off, like one that loads KV.
        """
        batch = self._add_details(batch)
        lacks_slots = batch.num_running >= batch.max_size or len(batch.adapters) > batch.max_adapters
        return batch._replace(is_full=True) if lacks_slots and batch.has_queue and batch.num_running else batch

    def _add_details(self, batch: BatchReport) -> BatchReport:
        if report := self._report:
            return batch._replace(
                steps=report.steps,
                max_adapters=report.max_adapters or math.inf,
                adapters=report.adapters,
                waiting_adapters=report.waiting_adapters,
                waiting_attempts=report.waiting_attempts,
            )
        return batch._replace(steps=dict(self._meter.totals) or None, max_adapters=self._max_adapters, adapters=self._adapters)

    def _read_adapters(self, text: bytes) -> None:
        series = _ADAPTER_SERIES.findall(text)
        if len(series) > _MAX_ADAPTER_SERIES:
            self._scrapes_adapters = False
        labels, _ = max(series, key=lambda each: float(each[1]), default=(b"", b""))  # The value is the time of the update.
        if found := _MAX_ADAPTERS.search(labels):
            self._max_adapters = int(found[1])
        names = b",".join(_ADAPTER_NAMES.findall(labels)).decode(errors="replace")
        self._adapters = frozenset(filter(None, names.split(",")))


def _infer_decode_steps(before: Mapping[str, float], after: Mapping[str, float], capacity_tokens: float) -> StepTotals | None:
    """Return one rank's steps between two scrapes, or None unless they have only decoded."""
    added = {name: after[name] - before[name] for name in _COUNTERS}
    num_steps = added[_STEPS]
    num_sequences = added[_GAPS]
    num_running = before[_RUNNING] + after[_RUNNING]
    if not (all(each >= 0 for each in added.values()) and num_steps and num_sequences and num_running):
        return None
    if added[_COMPUTED] - added[_GENERATED] > added[_FIRST_TOKENS]:  # A hand-off computes one token of its prompt.
        return None
    # A prompt counts only with its last chunk. Until then, it shows as a running request without tokens. This also rules out
    # pipelines and several API servers, where an iteration is only a part of the batch.
    if after[_RUNNING] > num_sequences / num_steps + 0.5:
        return None
    context_tokens = (before[_USAGE] + after[_USAGE]) * capacity_tokens / num_running
    steps = StepTotals(
        num_steps=num_steps,
        seconds=num_steps * added[_GAP_SECONDS] / num_sequences,
        num_sequences=num_sequences,
        num_context_tokens=num_sequences * context_tokens,
        num_generated=added[_GENERATED] - added[_FIRST_TOKENS],
    )
    return steps if is_plausible(steps) else None
