"""Runs the connector's GPU path on a CPU: on the emulated device, and with asynchronous scheduling."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from vllm.platforms.cpu import CpuPlatform
from vllm.v1.core.sched.scheduler import Scheduler

from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.connector import KvferryConnector
from tests.fakes.device import EmulatedDevice

_GATE_SECONDS = 120


class CheckedDevice(EmulatedDevice):
    """Logs copies of blocks that vLLM considers free. It can see them only if the scheduler is in this process."""

    pool = None

    def start_copy(self, copy, *, to_host):
        def check():
            is_comparable = self.pool is not None and len(self.pool.blocks) == len(copy.device[0])
            if is_comparable and not all(self.pool.blocks[block].ref_cnt for block in copy.blocks):
                print("emulated device: copied a free block", flush=True)
            if not to_host:
                print("emulated device: uploaded a block\n" * len(copy.blocks), end="", flush=True)

        copied = super().start_copy(copy, to_host=to_host)
        return (self.downloads if to_host else self.uploads).enqueue(lambda: (copied.synchronize(), check()))


class ConnectorAsOnGpu(KvferryConnector):
    @staticmethod
    def is_on_gpu(_: object) -> bool:
        return True

    def register_kv_caches(self, kv_caches):
        self._allocations = CacheMemory.of(kv_caches.values()).buffers
        print(f"emulated device: {len(self._allocations)} allocations", flush=True)
        super().register_kv_caches(kv_caches)

    def open_device(self, _):
        # A device that tracks the cache's writes would take those of NIXL for the engine's, and hide them from its copies.
        return CheckedDevice(() if self._setup.settings.is_direct else self._allocations)

    def bind_gpu_block_pool(self, gpu_block_pool):
        CheckedDevice.pool = gpu_block_pool
        _preempt_on_request()
        super().bind_gpu_block_pool(gpu_block_pool)

    def bind_connector_metadata(self, connector_metadata):
        """If a prompt's transfer ID is ``gate:PATH``, hold the kernels of its last step back until that file exists."""
        super().bind_connector_metadata(connector_metadata)
        deadline = time.monotonic() + _GATE_SECONDS
        for prompt in self._worker.plan.prompts:
            kind, _, path = prompt.name.partition(":")
            while kind == "gate" and not Path(path).exists() and time.monotonic() < deadline:
                time.sleep(0.01)

    def update_connector_output(self, connector_output):
        for request in (connector_output.finished_recving or set()) - (connector_output.failed_recving or set()):
            print(f"emulated device: loaded {request}", flush=True)
        super().update_connector_output(connector_output)

    def build_connector_meta(self, scheduler_output):
        for request in scheduler_output.preempted_req_ids or ():
            print(f"emulated device: preempted {request}", flush=True)
        return super().build_connector_meta(scheduler_output)


def _preempt_on_request():
    """Make vLLM preempt a request once, after the number of tokens in its transfer parameter ``preempt_after``."""
    schedule = Scheduler.schedule

    def schedule_and_preempt(self, *args, **kwargs):
        for request in list(self.running):
            if (request.kv_transfer_params or {}).get("preempt_after", float("inf")) <= request.num_computed_tokens:
                del request.kv_transfer_params["preempt_after"]
                self.running.remove(request)
                self._preempt_request(request, time.monotonic())
        return schedule(self, *args, **kwargs)

    Scheduler.schedule = schedule_and_preempt


def schedule_ahead() -> None:
    """Enable asynchronous scheduling, which vLLM's CPU platform turns off. Call this before creating the engine."""
    as_on_cpu = CpuPlatform.check_and_update_config

    def check_and_update_config(config: Any) -> None:
        as_on_cpu(config)
        config.scheduler_config.async_scheduling = True

    CpuPlatform.check_and_update_config = staticmethod(check_and_update_config)
