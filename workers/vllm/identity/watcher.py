"""Follows the weights that one vLLM worker has loaded.

vLLM does not tell connectors about weight updates, so the watcher intercepts the worker's update methods and the model's
``load_weights``. It checksums tensors on their way in, where they are not yet sharded or packed for a kernel: the result is the
same for any tensor-parallel size, and covers weights that cannot be read back afterwards.

Code that writes to parameters directly is detected by checksumming the parameters again after a prefix cache reset, a pause or
sleep, and any worker call that can run such code. The weights are then unknown until the operator names them or a complete update
follows.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import torch

from kvferry.common.protocol.digest import hash_values
from kvferry.errors import LayoutMismatchError
from kvferry.workers.client.outline import TensorType
from kvferry.workers.tensor_checksums import is_readable, tensor_checksum
from kvferry.workers.tensor_fit import find_tensor_misfit, get_type, is_examined, read_model
from kvferry.workers.vllm.compat.runtime import has_load_plan, watch_weights
from kvferry.workers.vllm.identity.copies import WeightLabels
from kvferry.workers.vllm.identity.inputs import Adapters
from kvferry.workers.vllm.identity.rank import RankWeights
from kvferry.workers.vllm.identity.status import RankStatus
from kvferry.workers.vllm.identity.weights import PENDING, Origin, Update, WeightHistory, WeightIdentity, WeightReport, unknown
from kvferry.workers.vllm.settings import parse_weight_version

log = logging.getLogger(__name__)

# The weight transfer backends whose updates can be checksummed, because they pass every tensor through the model's load_weights.
# They bypass it if vLLM's ``use_load_plan`` is set.
_OBSERVABLE_BACKENDS = frozenset({"inproc", "ipc", "nccl", "sparse_nccl"})
_MODEL = "model"
_DRAFT = "draft model"
# If the checkpoint's digest takes longer than this after the weights have loaded, the engine starts without sharing KV.
_MAX_DIGEST_SECONDS = 5.0


class WeightWatcher(RankWeights):
    """Tracks the weight identity of ``worker``, vLLM's worker for one rank. It runs on the worker's main thread.

    Args:
        version: The operator's name for the weights loaded at start, if any.
        on_update: Called when an update has finished and :attr:`report` reflects it.
    """

    def __init__(self, worker: Any, rank: int, version: str = "", on_update: Callable[[], None] = lambda: None) -> None:
        self._worker = worker
        self._engine = worker.vllm_config
        self._model = worker.get_model()
        self._is_asleep = False
        self._initial: Future[WeightIdentity] = Future()
        super().__init__(self._engine, rank, version)
        self.on_update = on_update
        parameters = [name.replace(".base_layer.", ".") for name, _ in self._model.named_parameters()]
        self._history = WeightHistory(self.report.identity, self.checkpoints.tensor_names, parameters)
        self._update = Update()
        # Whether a weight update is in progress: vLLM has called start_weight_update, but not yet finish_weight_update.
        self._in_session = False
        # A checksum of the model's parameters, to detect writes that bypass the update hooks. A normal update resets it to None.
        self._baseline: str | None = None
        # An error message for each model (main or draft) that a failed weight update has left incomplete.
        self._failures: dict[str, str] = {}
        # Whether the weight update in progress writes to the model or to the draft model. It is None between updates.
        self._session_target: str | None = None
        self._num_loads = 0
        # The tensors that the model has read during :meth:`load_checkpoint`, if their types could not be checked beforehand.
        self._loaded_types: dict[str, TensorType] | None = None
        self._num_initial_placeholders = self._count_placeholders()
        self._num_adapter_swaps = 0
        if self._engine.lora_config:
            self.adapters = Adapters(worker.model_runner.lora_manager, self._count_swap, self.changes.add)
        watch_weights(
            worker,
            load=self._load,
            run_unobserved=self._run_unobserved,
            compile_or_warm_up_model=self._warm_up,
            reload_weights=self._reload,
            start_weight_update=self._start_session,
            start_draft_weight_update=self._start_draft_session,
            update_weights=self._continue_session,
            finish_weight_update=self._finish_session,
            sleep=self._sleep,
            wake_up=self._wake_up,
        )
        if self.report.identity == PENDING:
            self._initial.add_done_callback(self._note_digest)
        worker.kvferry_set_weight_version = self.set_version
        worker.kvferry_load_checkpoint = self.load_checkpoint
        worker.kvferry_get_weight_status = self._get_status

    def start(self) -> WeightReport:
        """Return the report of which model weights this rank has loaded, for vLLM's worker-to-scheduler handshake.

        vLLM repeats the handshake when it wakes from sleep mode, possibly with new weights.
        """
        self._ensure_baseline()
        return self.report

    def wait_for_identity(self) -> None:
        if self._history.identity == PENDING:
            wait([self._initial])
            self._advance(self.report.num_checks)

    def set_version(self, version: object) -> None:
        """Name the weights that are loaded now. Operators call this as the worker RPC ``kvferry_set_weight_version``."""
        self._replace_identity(WeightIdentity(Origin.VERSION, parse_weight_version(version)))
        if _MODEL in self._failures and not self._lacks_parameters():
            del self._failures[_MODEL]
        self._end_update()

    def load_checkpoint(self, checkpoint: str) -> dict[str, str]:
        """Load a router's checkpoint. The result has an ``error`` unless that has replaced every tensor with one that fits.

        Routers can restore only the weights that they have had loaded, so after a failure this restores an unnamed checkpoint.
        """
        previous = self.checkpoints.locate_loaded() if self._identify().origin is Origin.CHECKPOINT else ""
        if self._engine.load_config.load_format == "dummy":  # That loader reads no files.
            self._engine.load_config.load_format = "auto"
        try:
            self._reload_whole(checkpoint)
        except Exception as error:  # vLLM would leave the other ranks' responses unread.
            log.exception("cannot load the checkpoint")
            if previous:
                self._worker.reload_weights(weights_path=previous)
            return {"error": str(error) or repr(error)}
        return {}

    def _reload_whole(self, checkpoint: str) -> None:
        model = read_model(self.checkpoints.directory)
        loaded: dict[str, TensorType] = {}
        self._loaded_types = None if is_examined(checkpoint) else loaded
        try:
            self._worker.reload_weights(weights_path=checkpoint)
        finally:
            self._loaded_types = None
        model = model.in_format_of(loaded.keys())
        if self._engine.parallel_config.enable_expert_parallel:  # The loader may skip the experts of other ranks.
            model = model.without_experts()
        if loaded and (misfit := find_tensor_misfit(model, loaded)):
            self._failures[_MODEL] = "a checkpoint has not replaced all of the model's weights"
            self._replace_identity(unknown("a weight update failed"))
            self._end_update()
            raise LayoutMismatchError("the checkpoint does not replace the model's weights", why=misfit)

    def _get_status(self) -> RankStatus:
        # Report the weights as unknown until an update has been identified. Reporting their previous identity could keep requests
        # away from this engine, which would then never run the step that identifies the new weights.
        is_outdated = self._in_session or bool(self._update.checksums)
        if self._history.identity == PENDING and self._initial.done() and not is_outdated:
            self._end_update()  # An idle engine runs no step that would notice.
        identity = unknown("a weight update has yet to be identified") if is_outdated else self._history.identity
        return RankStatus(identity, "; ".join(self._failures.values()))

    def _count_placeholders(self) -> int:
        return sum(tensor.is_meta for _, tensor in self._model.named_parameters())

    def _lacks_parameters(self) -> bool:
        """Return whether a weight update has left model parameters without data, as meta tensors.

        vLLM does not restore such parameters if the update fails.
        """
        return self._count_placeholders() > self._num_initial_placeholders

    def _advance(self, num_checks: int) -> None:
        self._may_have_changed = False
        self._is_reported = False
        before = self.report
        identity = self._identify()
        num_swaps = self._num_adapter_swaps
        # Increment the sequence number that this rank reports to the scheduler only if the weights or an adapter have really
        # changed. The rank fails the KV transfers of every step that the scheduler planned under an older number.
        has_changed = (identity, num_swaps) != (before.identity, before.num_adapter_swaps)
        self._publish(WeightReport(before.rank, identity, before.sequence + has_changed, num_checks, num_swaps))

    @cached_property
    def _labels(self) -> WeightLabels:
        return WeightLabels(self._worker, self.checkpoints.config.revision, self._checksum_parameters)

    def _identify_initial(self) -> WeightIdentity:
        if identity := self._labels.identify_copy():
            return identity
        threading.Thread(target=self._hash_checkpoint, name="kvferry-identity", daemon=True).start()
        wait([self._initial], _MAX_DIGEST_SECONDS)
        return self._initial.result() if self._initial.done() else PENDING

    def _hash_checkpoint(self) -> None:
        try:
            self._initial.set_result(self.checkpoints.identify_initial())
        except Exception as error:  # noqa: BLE001 - the future carries the error to the worker's thread
            self._initial.set_exception(error)

    def _publish(self, report: WeightReport) -> None:
        if report.identity != PENDING:
            self._labels.export(report.identity)
        super()._publish(report)

    def _identify(self) -> WeightIdentity:
        if self._in_session:
            return unknown("a weight update has started and not finished")
        update = self._update
        self._update = Update()
        # The identity after a partial update depends on the checkpoint's, so an update has to wait for it.
        if self._history.identity == PENDING and (self._initial.done() or update.checksums):
            self._history.reset(self._initial.result())
        self._history.apply(update)
        before = self._baseline
        self._baseline = self._checksum_parameters()
        if before not in (None, self._baseline):
            self._history.reset(unknown("the model's parameters were modified directly"))
        return self._history.identity

    def _ensure_baseline(self) -> None:
        """Checksum the model's parameters, so that a later comparison can detect code that writes to them directly.

        An existing checksum is kept, because replacing it would hide any writes since it was taken.
        """
        self._baseline = self._baseline or self._checksum_parameters()

    def _checksum_parameters(self) -> str | None:
        if self._is_asleep:  # A sleeping worker's parameters are unmapped, and reading them would crash it.
            return self._baseline
        # Expert load balancing moves expert weights without changing the model, so they are not checksummed.
        moves_experts = self._engine.parallel_config.enable_eplb
        # The parameters are sorted, because a model that was copied from a peer may have registered them in another order.
        parameters = sorted(self._model.named_parameters())
        tensors = [tensor.data for name, tensor in parameters if not (moves_experts and ".experts." in name)]
        return hash_values(*(tensor_checksum(tensor) for tensor in tensors if is_readable(tensor)))

    def _replace_identity(self, identity: WeightIdentity) -> None:
        self._update = Update()
        self._history.reset(identity)
        self._may_have_changed = True
        self._baseline = None

    def _note_digest(self, _: object) -> None:
        self._may_have_changed = True

    def _count_swap(self) -> None:
        self._num_adapter_swaps += 1
        self._may_have_changed = True

    # --- intercepted calls --------------------------------------------------------------------------------------------

    @contextmanager
    def _changing_weights(self) -> Iterator[None]:
        self._may_have_changed = True
        self._baseline = None
        try:
            yield
        except BaseException:
            self._replace_identity(unknown("a weight update failed"))
            raise

    @contextmanager
    def _recording_failure(self, method: str, target: str | None, *, may_have_written: bool) -> Iterator[None]:
        """Wrap vLLM's weight update ``method``, and mark the model as unusable if it fails after it may have changed weights.

        ``target`` names what is being updated: "model" or "draft model".
        """
        num_loads = self._num_loads
        try:
            yield
        except BaseException as error:
            if target and (may_have_written or self._num_loads > num_loads or self._lacks_parameters()):
                # The error's message is left out, because /health needs no API key.
                self._failures[target] = f"{method} raised {type(error).__name__} and left the {target} incomplete"
            raise

    def _end_update(self) -> None:
        """Publish the new weight identity without waiting for a step.

        Routers pair instances by fingerprint, so an instance with an outdated fingerprint might never get another request.
        """
        self._advance(self.report.num_checks)
        self.on_update()

    def _run_unobserved(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._may_have_changed = True
        return method(*args, **kwargs)

    def _warm_up(self, warm_up: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run vLLM's warm-up, and then checksum the model's parameters as a baseline for detecting direct writes.

        A rank that skips vLLM's connector handshake would otherwise have no baseline until its first step.
        """
        result = warm_up(*args, **kwargs)
        self._ensure_baseline()
        return result

    def _sleep(self, sleep: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        self._ensure_baseline()
        self._is_asleep = True
        sleep(*args, **kwargs)

    def _wake_up(self, wake_up: Callable[..., None], tags: list[str] | None = None) -> None:
        wake_up(tags)
        # Check the weights again after every wake_up call, even one that wakes only the KV cache. RL trainers wake the weights,
        # overwrite them in place, and then wake the KV cache, so that second call may be the only sign of the update.
        self._may_have_changed = True
        if tags is None or "weights" in tags:
            self._is_asleep = False
            self._ensure_baseline()

    def _reload(
        self,
        reload: Callable[..., None],
        weights_iterator: Any = None,
        weights_path: Any = None,
        is_checkpoint_format: Any = True,
        **others: Any,
    ) -> None:
        # Identify the current weights before the reload overwrites them. If it replaces only some tensors, the new weights'
        # identity is derived from the current one.
        self._identify()
        started_ns = time.time_ns()
        recording = self._recording_failure("reload_weights", _MODEL, may_have_written=not is_checkpoint_format)
        with recording, self._changing_weights():
            others |= {"weights_iterator": weights_iterator, "weights_path": weights_path}
            reload(is_checkpoint_format=is_checkpoint_format, **others)
        self._failures.pop(_MODEL, None)
        self._session_target = None
        if not is_checkpoint_format:
            self._replace_identity(unknown("the weights were reloaded in kernel format"))
        elif weights_iterator is None and (identity := self.checkpoints.identify_reload(started_ns)):
            self._replace_identity(identity)
        # A reload ends any unfinished start_weight_update, because that is how operators recover from an abandoned update.
        self._in_session = False
        self._end_update()

    def _start_session(self, start: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        self._identify()
        self._may_have_changed = True
        with self._recording_failure("start_weight_update", _MODEL, may_have_written=False):
            start(*args, **kwargs)
        self._session_target = _MODEL
        backend = self._engine.weight_transfer_config.backend
        if self._in_session:
            self._replace_identity(unknown("a weight update failed"))
        elif backend not in _OBSERVABLE_BACKENDS:
            self._replace_identity(unknown(f"the weight transfer backend {backend} may write to parameters directly"))
        elif has_load_plan(self._worker):
            self._replace_identity(unknown("the weight update uses a load plan, which writes to parameters directly"))
        self._in_session = True

    def _start_draft_session(self, start: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        start(*args, **kwargs)
        self._session_target = _DRAFT

    def _continue_session(self, update: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self._recording_failure("update_weights", self._session_target, may_have_written=True):
            return self._run_unobserved(update, *args, **kwargs)

    def _finish_session(self, finish: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        with self._recording_failure("finish_weight_update", self._session_target, may_have_written=True):
            self._finish_and_identify(finish, *args, **kwargs)
        if self._session_target:
            self._failures.pop(self._session_target, None)
        self._session_target = None

    def _finish_and_identify(self, finish: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if not self._in_session:
            # If finish_weight_update comes without a preceding start_weight_update, the update was to the speculative draft
            # model. The weights keep their identity, because a draft model cannot change the output.
            finish(*args, **kwargs)
            return
        # Preserve _baseline, the checksum of the parameters before the update, which _changing_weights() would clear. If the
        # update never called load_weights, only that checksum can reveal whether it wrote to the parameters directly.
        baseline = self._baseline
        with self._changing_weights():
            finish(*args, **kwargs)
        self._in_session = False
        self._baseline = baseline
        self._end_update()

    def _load(self, load: Callable[..., Any], /, weights: Iterable[tuple[str, torch.Tensor]], *args: Any, **kwargs: Any) -> Any:
        self._num_loads += 1
        with self._changing_weights():
            recorded = map(self._record, weights)
            loaded = load(list(recorded) if isinstance(weights, list | tuple) else recorded, *args, **kwargs)
        self._update.parameters.update(loaded or ())
        return loaded

    def _record(self, weight: tuple[str, torch.Tensor]) -> tuple[str, torch.Tensor]:
        name, tensor = weight[:2]
        if self._loaded_types is not None:
            self._loaded_types[name] = get_type(tensor)
        if is_readable(tensor):
            # A tensor with NaNs is only a partial write, because vLLM's sparse updates mark unchanged elements with NaN.
            self._update.add(name, tensor_checksum(tensor), is_patch=tensor.is_floating_point() and bool(tensor.isnan().any()))
        else:
            self._replace_identity(unknown(f"the weights were loaded from a {type(tensor).__name__}, which cannot be read"))
        return weight
