"""Identifies the weights that one rank has loaded at start, from vLLM's configuration alone."""

from __future__ import annotations

from collections.abc import Callable

from kvferry.common.protocol.digest import hash_values
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.identity.checkpoints import Checkpoints
from kvferry.workers.vllm.identity.fingerprint import hash_model_settings
from kvferry.workers.vllm.identity.inputs import Adapters
from kvferry.workers.vllm.identity.timeline import BASE, RankChanges
from kvferry.workers.vllm.identity.weights import Origin, WeightIdentity, WeightReport, WeightView


class RankWeights:
    """The identity of weights that never change. ``version`` is the operator's name for them, if any.

    Attributes:
        report: The identity of the rank's weights as of the latest step or finished update, as it is sent to the scheduler.
        revision: The hash of the model's files for the KV fingerprint. It covers only config.json if the weights are identified
            by their tensors or by a version.
        adapters: The rank's LoRA adapters, or None if LoRA is disabled.
        changes: The log of the rank's weight and adapter changes. A request can resume only on an instance with the same weights.
        on_update: A subclass that follows updates calls this when one has finished and :attr:`report` reflects it.
    """

    def __init__(self, engine: VllmConfig, rank: int, version: str = "") -> None:
        self.report: WeightReport
        self.checkpoints = Checkpoints(engine)
        self.revision = self.checkpoints.config.revision
        self.changes = RankChanges(rank)
        self.adapters: Adapters | None = None
        self.on_update: Callable[[], None] = lambda: None
        self._settings_digest = hash_model_settings(self.checkpoints.config, engine)
        self._may_have_changed = False
        self._is_reported = True
        identity = WeightIdentity(Origin.VERSION, version) if version else self._identify_initial()
        self._publish(WeightReport(rank, identity))

    def start(self) -> WeightReport:
        """Return the report for vLLM's worker-to-scheduler handshake."""
        return self.report

    def wait_for_identity(self) -> None:
        """Block until the checkpoint's digest is known."""

    def refresh(self, view: WeightView) -> bool:
        """Before an engine step, update this rank's report to the scheduler of which model weights it has loaded.

        ``view`` is what the scheduler knew about the weights when it planned the step. Return False if they have changed since.
        """
        rank = self.report.rank
        if self._may_have_changed or view.num_checks > self.report.num_checks:
            self._advance(view.num_checks)
        return rank < len(view.sequences) and view.sequences[rank] == self.report.sequence

    def take_reports(self) -> tuple[WeightReport, ...]:
        """Return this rank's latest report of its weights for the scheduler, or () if that report was already returned."""
        reports = () if self._is_reported else (self.report,)
        self._is_reported = True
        return reports

    def _identify_initial(self) -> WeightIdentity:
        return self.checkpoints.identify_initial()

    def _advance(self, num_checks: int) -> None:
        self._is_reported = False
        self.report = WeightReport(self.report.rank, self.report.identity, num_checks=num_checks)

    def _publish(self, report: WeightReport) -> None:
        self.report = report
        is_known = report.identity.origin is not Origin.UNKNOWN
        name = hash_values(self._settings_digest, str(report.identity)) if is_known else None
        self.changes.add(BASE, name, report.identity)
        if report.identity.origin is Origin.CHECKPOINT:
            self.revision = report.identity.value
        elif report.identity.origin is not Origin.UNKNOWN:
            # The checkpoint files no longer describe the loaded weights, so the model revision that peers compare covers only
            # config.json. KV from different weights still cannot mix, because store keys and hand-off checks also include the
            # weights' checksums or their operator-assigned version.
            self.revision = self.checkpoints.config.revision
