"""The process group that torchrun describes, and timing on its device."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from itertools import pairwise
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from kvferry.errors import ConfigError

T = TypeVar("T")

_HINT = "Run, for example: torchrun --nproc-per-node 4 --no-python kvferry bench collective"


@dataclass(frozen=True, slots=True)
class Group:
    backend: str
    rank: int
    local_rank: int
    size: int
    device: torch.device

    def gather(self, value: T) -> list[T]:
        """Return every rank's ``value`` on every rank."""
        gathered: list[Any] = [None] * self.size
        dist.all_gather_object(gathered, value)
        return gathered

    def time_calls(self, call: Callable[[], object], count: int) -> list[float]:
        """Return the seconds that each of ``count`` consecutive calls takes. A GPU is synchronized only after the last."""
        on_gpu = self.device.type == "cuda"
        mark: Callable[[], Any] = self._record_event if on_gpu else time.perf_counter
        marks = [mark()]
        for _ in range(count):
            call()
            marks.append(mark())
        if on_gpu:
            marks[-1].synchronize()
        return [start.elapsed_time(end) / 1e3 if on_gpu else end - start for start, end in pairwise(marks)]

    def _record_event(self) -> torch.Event:
        event = torch.Event(self.device, enable_timing=True)
        event.record()
        return event


@contextmanager
def join_group(backend: str, seconds: float) -> Iterator[Group]:
    """Join the default process group. Raises ConfigError outside torchrun, or if NCCL has no GPU for this rank."""
    if backend == "auto":
        backend = "nccl" if torch.cuda.is_available() else "gloo"
    local_rank = dist.get_node_local_rank(0)
    gpu = None
    if backend == "nccl":
        if local_rank >= torch.cuda.device_count():
            raise ConfigError(
                f"NCCL has no GPU for local rank {local_rank}", hint="Start one rank per GPU, or use --backend gloo."
            )
        torch.cuda.set_device(gpu := torch.device("cuda", local_rank))
    try:
        dist.init_process_group(backend, timeout=timedelta(seconds=seconds), device_id=gpu)
    except ValueError as error:
        raise ConfigError("bench collective must be started by torchrun", why=str(error), hint=_HINT) from None
    if dist.get_world_size() == 1:
        raise ConfigError("bench collective needs at least two ranks", hint=_HINT)
    yield Group(backend, dist.get_rank(), local_rank, dist.get_world_size(), gpu or torch.device("cpu"))
    dist.destroy_process_group()  # After a failure, this could wait for ranks that never call it.
