"""Reads and hashes one rank's KV as the scheduler's audit tasks request, spreading the work over engine steps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain

import torch

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.audit.jobs import Job, advance
from kvferry.workers.audit.keeper import WEIGHTS_CHANGED
from kvferry.workers.audit.orders import read_key
from kvferry.workers.features import report_off
from kvferry.workers.vllm.audit.layers import Layer, SpanPages, describe_layers
from kvferry.workers.vllm.compat.caches import is_rearranged, read_cache_groups
from kvferry.workers.vllm.compat.types import KVCacheConfig, VllmConfig
from kvferry.workers.vllm.identity.rank import RankWeights
from kvferry.workers.vllm.messages.audit import Purpose, RankSketch, SketchTask, Span
from kvferry.workers.vllm.topology import Topology


@dataclass(slots=True)
class _Running:
    """An unfinished KV audit on this rank: the scheduler's instructions (``task``) and the ``job`` that reads the KV.

    The audit starts once the engine has computed that KV.
    """

    task: SketchTask
    job: Job
    weights: str = ""
    skipped: set[str] = field(default_factory=set)
    has_started: bool = False


class RankSketcher:
    """Reads one rank's KV for audits. It uses the engine's thread and stream, and so sees what the step's kernels wrote.

    Attributes:
        tasks: The unfinished audit tasks, by number.
    """

    def __init__(
        self,
        engine: VllmConfig,
        config: KVCacheConfig,
        caches: Mapping[str, torch.Tensor],
        topology: Topology,
        weights: RankWeights,
    ) -> None:
        self.tasks: dict[int, _Running] = {}
        self._engine = engine
        self._config = config
        self._caches = caches
        self._topology = topology
        self._weights = weights
        self._layers: list[list[Layer]] = []
        # An audit reads a request's KV to check that it is correct, a little in each engine step. This is true until the current
        # step has done its part.
        self._is_due = False
        if is_rearranged(read_cache_groups(config)):
            report_off(OptionalFeature.AUDITS, "HiSparse rearranges the KV cache", is_expected=True)
        elif read_key():
            try:
                # Build the audit's reader for each layer at start-up, because doing so at the first audit would stall an engine
                # step.
                self._describe_layers()
            except Exception as error:  # noqa: BLE001 - A cache that only the audit misreads must not stop the engine.
                report_off(OptionalFeature.AUDITS, f"the KV cache cannot be read: {error!r}")

    def begin_step(self, tasks: Sequence[SketchTask], *, is_idle: bool) -> None:
        """Before a forward pass, start or cancel hashing the KV that the scheduler has selected for a correctness audit."""
        for task in tasks:
            if task.spans:
                self.tasks[task.number] = _Running(task, Job(self._topology.rank, next(iter(self._caches.values())).device))
                self._add_spans(self.tasks[task.number], [span for span in task.spans if span.purpose is Purpose.ARRIVAL])
            else:
                self.tasks.pop(task.number, None)
        self._is_due = True
        # Audit work normally runs in vLLM's wait_for_save hook. Some model runners skip that hook in a step that computes no
        # tokens, so do the work now.
        if is_idle:
            self.sketch()

    def sketch(self) -> None:
        """Hash the next portion of the KV that the router wants to verify (audit). Call this after a step's forward pass.

        The hashing is spread over several steps. This waits for the GPU only if an audit must finish within this step.
        """
        if not self._is_due:
            return
        self._is_due = False
        starting = [each for each in self.tasks.values() if not each.has_started]
        for running in starting:
            self._start(running)
        # To limit how much audits delay a step, a step either starts new audit tasks or hashes KV for running ones, but not both.
        # Starting a task takes time, because it snapshots the KV pages that the request will overwrite.
        if not starting:
            advance(each.job for each in self.tasks.values())

    def take_sketches(self) -> tuple[RankSketch, ...]:
        if not self.tasks:
            return ()
        reports = []
        for number, running in list(self.tasks.items()):
            job = running.job
            if running.has_started and (job.records or job.is_done or running.weights):
                details = (running.weights, tuple(running.skipped), job.obstacle)
                reports.append(RankSketch(number, self._topology.rank, tuple(job.records), job.is_done, *details))
                job.records.clear()
                running.weights = ""
                if job.is_done:
                    del self.tasks[number]
        return tuple(reports)

    def release_cache(self) -> None:
        """Abort all audit tasks, because vLLM is about to free the KV cache's memory."""
        for running in self.tasks.values():
            running.job.abort("the engine has released its KV cache")

    def _describe_layers(self) -> list[list[Layer]]:
        if not self._layers:
            self._layers = describe_layers(self._engine, self._config, self._caches, self._topology)
        return self._layers

    def _start(self, running: _Running) -> None:
        task = running.task
        running.has_started = True
        self._add_spans(running, [span for span in task.spans if span.purpose is not Purpose.ARRIVAL])
        if task.seed is not None:
            adapters = self._weights.adapters
            adapter = "" if task.adapter is None else adapters and adapters.identify(task.adapter)
            running.weights = f"{self._weights.report.identity} {adapter}"
            if adapter is None:
                running.job.abort(WEIGHTS_CHANGED)
        if task.is_urgent:
            running.job.finish()

    def _add_spans(self, running: _Running, spans: Sequence[Span]) -> None:
        copied: dict[tuple[int, ...], SpanPages] = {}
        try:
            for span in spans:
                layers = self._describe_layers()[span.group]
                pages = SpanPages(span, [layer for layer in layers if not (span.is_volatile and layer.is_append_only)])
                if span.is_volatile and span.blocks in copied:
                    pages.share_copy(copied[span.blocks])
                elif span.is_volatile:
                    pages.copy()
                    copied[span.blocks] = pages
                _queue(running, pages)
        except Exception as error:  # noqa: BLE001 - An audit must not end the engine, which may have no device memory left.
            running.job.fail(error)


def _queue(running: _Running, pages: SpanPages) -> None:
    if pages.span.purpose is Purpose.SKETCH:
        seed = running.task.seed or 0
        running.skipped.update(layer.skipped for layer in pages.layers if layer.skipped)
        running.job.sketch(chain.from_iterable(layer.list_pages(pages, seed) for layer in pages.layers))
    else:
        running.job.digest(chain.from_iterable(layer.list_rows(pages) for layer in pages.layers))
