"""The events that the core passes to features, with one class for each place.

The core calls only the methods that a feature overrides, so the others cost a step nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvferry.workers.features.declarations import Hooks

if TYPE_CHECKING:
    from kvferry.workers.resume.departure import Departure
    from kvferry.workers.vllm.compat.types import ConnectorOutput, Request, Step
    from kvferry.workers.vllm.handoff.loads import FinishedTransfers
    from kvferry.workers.vllm.hooks.steps import StepMetadata
    from kvferry.workers.vllm.prompt_meter import StepTime
    from kvferry.workers.vllm.worker_side import RankReport, WorkerSide


class SchedulerHooks(Hooks):
    """The events of vLLM's scheduler."""

    def add_request(self, request: Request, /) -> int | None:
        """Run before the core sees a request. A hook that appends earlier output to the prompt returns its number of tokens."""

    def may_schedule(self, request: Request, num_cached: int, /) -> bool:
        """Return False to keep a request waiting."""
        return True

    def note_lookup(self, request: Request, num_cached: int, /) -> None:
        """Run before the core looks for the KV of a request that may be scheduled."""

    def note_load(self, request: Request, /) -> None:
        """Run when the core loads KV for a request."""

    def plan_step(self, step: Step, metadata: StepMetadata, /) -> None:
        """Add to the message for the ranks."""

    def apply_output(self, output: ConnectorOutput, report: RankReport, /) -> None:
        """Run after the core has applied the results of a step, if that had any."""

    def end_step(self, time: StepTime | None, /) -> None:
        """Run once for each planned step, in order."""

    def finish_request(self, request: Request, block_ids: tuple[list[int], ...], /) -> dict[str, Any] | None:
        """Run when a request ends. A hook may return ``kv_transfer_params`` that replace the core's."""

    def is_busy(self) -> bool:
        """Return True to keep an idle engine stepping."""
        return False

    def preempt_work(self) -> None:
        """Cancel what keeps the engine stepping, because a pause waits for that. It runs in each step until then."""

    def take_counts(self) -> dict[str, int]:
        """Return the increments of metrics since the last call."""
        return {}


class WorkerHooks(Hooks):
    """The events of a rank."""

    def attach(self, side: WorkerSide, /) -> None:
        """Run once the rank has its :class:`WorkerSide`."""

    def release_cache(self) -> None:
        """Run before vLLM frees the KV cache."""

    def prepare_batch(self, metadata: StepMetadata, /) -> None:
        """Run before the model runner adds a step's new requests."""

    def begin_step(self, metadata: StepMetadata, /) -> None:
        """Run before a step's transfers start."""

    def note_transfers(self, metadata: StepMetadata, /) -> None:
        """Run after a step's transfers have started, if it or the previous step has any."""

    def end_step(self) -> None:
        """Run after the forward pass."""

    def note_finished(self, transfers: FinishedTransfers, /) -> None:
        """Run when transfers may have ended."""

    def take_report(self) -> RankReport | None:
        """Return a report to add to the core's, or None."""


class ServerHooks(Hooks):
    """The events of an API server."""

    def begin_serving(self, departure: Departure, /) -> None:
        """Run once all features have started."""


class LayoutHooks(Hooks):
    """The events of an engine core before it allocates a KV cache on GPUs."""

    def choose_layout(self) -> str:
        """Return the layout to request from vLLM. The first feature that has this hook decides."""
        raise NotImplementedError
