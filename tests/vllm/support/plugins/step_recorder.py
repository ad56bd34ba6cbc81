"""Schedulers that log what a connector costs a decode instance. The worker must be in the scheduler's process."""

import inspect
import json
import os
import time
from functools import partial

from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA
from vllm.distributed.kv_transfer.kv_connector.v1.nixl import base_worker
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.worker.gpu.async_utils import AsyncOutput

_KERNEL_SECONDS = 0.15


class TunedNixl:
    """An empty worker extension. vLLM imports it early enough for this module to turn off NIXL's progress thread."""


base_worker.nixl_agent_config = partial(base_worker.nixl_agent_config, enable_prog_thread=False)


class CountingScheduler(AsyncScheduler):
    """Logs how many steps pass from the start of a load until its request computes.

    As on a GPU, the kernels of a step go on after its hooks have returned, and for longer than a load takes.
    """

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self._num_steps = 0
        self._load_steps = {}
        get_output = AsyncOutput.get_output
        AsyncOutput.get_output = lambda output: time.sleep(_KERNEL_SECONDS) or get_output(output)

    def schedule(self, *args, **kwargs):
        step = super().schedule(*args, **kwargs)
        self._num_steps += 1
        for name, request in self.requests.items():
            if request.status.name == "WAITING_FOR_REMOTE_KVS":
                self._load_steps.setdefault(name, self._num_steps)
        for name in self._load_steps.keys() & step.num_scheduled_tokens.keys():
            _log(num_steps=self._num_steps - self._load_steps.pop(name), batch=len(step.num_scheduled_tokens))
        return step


class TimingScheduler(AsyncScheduler):
    """Logs the engine thread's CPU time for each step that computes, and the part of it in the connector's hooks."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self._started = 0.0
        self._batch = 0
        self._hook_seconds = 0.0
        self._is_in_hook = False
        hooks = inspect.getmembers(KVConnectorBase_V1, inspect.isfunction) + inspect.getmembers(SupportsHMA, inspect.isfunction)
        for connector in (self.connector, get_kv_transfer_group()):
            for name in {name for name, _ in hooks if not name.startswith("_")}:
                setattr(connector, name, partial(self._time, getattr(connector, name)))

    def schedule(self, *args, **kwargs):
        if self._batch:
            _log(batch=self._batch, cpu=time.thread_time() - self._started, hooks=self._hook_seconds)
        self._started = time.thread_time()
        self._hook_seconds = 0.0
        step = super().schedule(*args, **kwargs)
        self._batch = len(step.num_scheduled_tokens)
        return step

    def _time(self, hook, *args, **kwargs):
        if self._is_in_hook:
            return hook(*args, **kwargs)
        self._is_in_hook = True
        started = time.thread_time()
        result = hook(*args, **kwargs)
        self._hook_seconds += time.thread_time() - started
        self._is_in_hook = False
        return result


def _log(**fields):
    os.write(1, f"recorded:{json.dumps(fields)}\n".encode())  # One write, because other processes share the log.
