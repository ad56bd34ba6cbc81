"""The connector on the emulated device, logging the time that each step spends in its hooks."""

import inspect
import json
import threading
import time
from collections import Counter

import torch

from kvferry.workers.vllm.connector import KvferryConnector
from tests.fakes.device import EmulatedDevice

# shared by the scheduler's and the worker's connector, which run on one thread
_cpu = Counter()
_step = Counter()


def _count_waits(wait):
    def counted(*args):
        _step["waits"] += bool(_step["depth"]) and threading.current_thread() is threading.main_thread()
        return wait(*args)

    return counted


class _Device(EmulatedDevice):
    def record_event(self):
        event = super().record_event()
        event.synchronize = _count_waits(event.synchronize)
        return event


class ConnectorAsOnGpu(KvferryConnector):
    @staticmethod
    def is_on_gpu(_):
        return True

    @staticmethod
    def open_device(_):
        torch.accelerator.synchronize = _count_waits(torch.accelerator.synchronize)
        return _Device()  # Tracking writes would scan the whole cache on the engine thread.

    def clear_connector_metadata(self):
        is_idle = self._get_connector_metadata().is_idle
        super().clear_connector_metadata()
        step = {"cpu": _cpu.total(), "wall": _step["wall"], "waits": _step["waits"], "is_idle": is_idle, "hooks": _cpu}
        print("connector step:", json.dumps(step), flush=True)
        _cpu.clear()
        _step.clear()


def _time(hook):
    def timed(*args, **kwargs):
        _step["depth"] += 1
        cpu = time.thread_time()
        wall = time.perf_counter()
        result = hook(*args, **kwargs)
        wall = time.perf_counter() - wall
        cpu = time.thread_time() - cpu
        _step["depth"] -= 1
        is_idle_poll = hook.__name__ == "has_pending_push_work" and not result  # No step follows, and a server would sleep.
        if not (_step["depth"] or is_idle_poll):
            _step["wall"] += wall
            _cpu[hook.__name__] += cpu
        return result

    return timed


for _name, _hook in vars(KvferryConnector).items():
    if inspect.isfunction(_hook) and not _name.startswith("_"):
        setattr(ConnectorAsOnGpu, _name, _time(_hook))
