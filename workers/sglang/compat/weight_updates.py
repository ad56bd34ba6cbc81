"""Patches a scheduler to report how its weight updates end, and reads a checksum of the loaded weights."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

import torch
from sglang.srt.constants import GPU_MEMORY_TYPE_WEIGHTS
from sglang.srt.distributed.communication_op import control_request_all_gather_object
from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager

from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe

ReadChecksum = Callable[[], int | None]

_WORD_BYTES = 8


class UpdateObserver(Protocol):
    def note_call(self, read_checksum: ReadChecksum) -> None:
        """Run before each call of an update."""

    def note_load(self, version: str | None) -> None:
        """Run when a call has loaded its weights, with the call's ``weight_version``."""

    def note_failure(self) -> None: ...

    def note_end(self, read_checksum: ReadChecksum) -> None:
        """Run on all ranks together, after a call that leaves no session open."""


def observe_update_calls(observer: UpdateObserver) -> None:
    """Report to ``observer``. A scheduler that has finished starting has already bound these methods, and reports only loads."""
    num_loads = 0

    def record(original: Callable[..., None], manager: Any, /, weight_version: str | None) -> None:
        nonlocal num_loads
        num_loads += 1
        observer.note_load(weight_version)
        original(manager, weight_version)

    def call(original: Callable[[Any, Any], Any], manager: Any, /, recv_req: Any) -> Any:
        read_checksum = partial(_read_checksum, manager)
        num_earlier_loads = num_loads
        observer.note_call(read_checksum)
        output = original(manager, recv_req)
        if not output.success and num_loads == num_earlier_loads:
            observer.note_failure()
        if manager._session is None:
            observer.note_end(read_checksum)
        return output

    intercept(SchedulerWeightUpdaterManager, "record_weight_version_after_update", record)
    intercept(SchedulerWeightUpdaterManager, "begin_weight_update", call)
    intercept(SchedulerWeightUpdaterManager, "end_weight_update", call)
    intercept(SchedulerWeightUpdaterManager, "plugin_weight_update", call)
    subscribe(SchedulerWeightUpdaterManager, "update_weights_from_disk", Subscriber.CORE, call)
    intercept(SchedulerWeightUpdaterManager, "update_weights_from_distributed", call)
    intercept(SchedulerWeightUpdaterManager, "update_weights_from_ipc", call)
    intercept(SchedulerWeightUpdaterManager, "update_weights_from_tensor", call)


def is_true_on_all_ranks(value: bool) -> bool:
    """All ranks that run a control call in the same step must call this together."""
    return all(control_request_all_gather_object(value))


def _read_checksum(manager: Any) -> int | None:
    """Add up the words of each parameter on its device, which copies nothing. Return None if they cannot be read."""
    if GPU_MEMORY_TYPE_WEIGHTS in manager.offload_tags:
        return None
    sums = []
    try:
        for parameter in manager.tp_worker.model_runner.model.parameters():
            raw = torch.empty(0, dtype=torch.uint8, device=parameter.device).set_(parameter.untyped_storage())
            end = len(raw) - len(raw) % _WORD_BYTES
            sums.append(raw[:end].view(torch.int64).sum() + raw[end:].sum())
        return hash(tuple(int(each) for each in sums))
    except RuntimeError:  # Some quantized and offloaded parameters have no storage of their own.
        return None
