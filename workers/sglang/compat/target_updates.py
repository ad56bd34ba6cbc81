"""Patches a scheduler to keep the target model's weights from a separate drafter, and to check what a router's update loads."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from typing import Any

from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater

from kvferry.common.protocol.wanted_weights import WHOLE_FIELD
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.first_checkpoint import read_first_checkpoint
from kvferry.workers.sglang.compat.runtime import find_separate_drafter
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.tensor_fit import ModelTensors, is_examined, stream_fitting
from kvferry.workers.written_parameters import requiring_writes

_KEPT = True, "The draft model has its own checkpoint, and keeps its weights."


@cache
def install() -> None:
    """Call this while the scheduler starts. An update later changes the model's path."""
    if drafter := find_separate_drafter():
        subscribe(WeightUpdater, "update_weights_from_disk", Subscriber.WANTED_WEIGHTS, partial(_load_checkpoint, drafter))
    model = read_first_checkpoint()
    intercept(WeightUpdater, "load_weights_from_distributed", partial(_load_tensors, drafter, model))
    check = partial(_update_from_disk, model)
    subscribe(SchedulerWeightUpdaterManager, "update_weights_from_disk", Subscriber.WANTED_WEIGHTS, check)


def _is_drafter(updater: Any, path: str | None) -> bool:
    """A server can have an MTP drafter beside the separate one."""
    return bool(updater.model_config.is_draft_model and updater.model_config.model_path == path)


def _load_checkpoint(drafter: str, load: Callable[..., Any], updater: Any, /, *args: Any, **kwargs: Any) -> Any:
    return _KEPT if _is_drafter(updater, drafter) else load(updater, *args, **kwargs)


def _load_tensors(drafter: str | None, model: ModelTensors, load: Callable[..., Any], updater: Any, /, named_tensors: Any) -> Any:
    if not getattr(named_tensors, "is_whole_target", False):
        return load(updater, named_tensors)
    if _is_drafter(updater, drafter):
        return _KEPT
    if model.tensors or updater.model_config.is_draft_model:
        return load(updater, named_tensors)
    with _checking_next_load(updater.get_model(), model):
        return load(updater, named_tensors)


def _update_from_disk(model: ModelTensors, update: Callable[..., Any], manager: Any, /, recv_req: Any) -> Any:
    """If the checkpoint does not fit, SGLang's loader gets an error, and goes back to the previous one."""
    if WHOLE_FIELD not in (recv_req.manifest or {}):
        return update(manager, recv_req)
    if recv_req.load_format == "dummy":  # That loader reads no files.
        recv_req.load_format = "auto"
    if model.tensors and is_examined(recv_req.model_path):
        return update(manager, recv_req)
    with _checking_next_load(manager.tp_worker.model_runner.model, model):
        return update(manager, recv_req)


@contextmanager
def _checking_next_load(module: Any, model: ModelTensors) -> Iterator[None]:
    original = module.load_weights

    def load(weights: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
        module.load_weights = original
        # Without a first checkpoint to compare names with, only the parameters show what SGLang has skipped.
        with nullcontext() if model.tensors else requiring_writes(module):
            return original(stream_fitting(model, weights), *args, **kwargs)

    module.load_weights = load
    try:
        yield
    finally:
        module.load_weights = original
