"""A GPU whose kernels and copies take simulated time. Kernels run in order, and copies run beside them."""

from concurrent.futures import Future
from typing import NamedTuple

import numpy as np

from kvferry.errors import InternalError
from kvferry.workers.device import base
from kvferry.workers.device.pages import PageCopy
from tests.sim.control_net import TICK
from tests.sim.data_net import Violation

_MAX_SLOW_COPIES = 12  # More could add up to the timeout of a load.


class Event(NamedTuple):
    loop: object
    due: float

    def query(self):
        return self.loop.time() >= self.due


class Device(base.Device):
    """The GPUs of one engine, which run their kernels in lockstep."""

    start_copy = base.HostDevice.start_copy
    pin = unpin = base.HostDevice.pin

    def __init__(self, world, name):
        self.world = world
        self.random = world.make_random(f"device {name}")
        self.is_mapped = True  # Sleep mode unmaps the KV cache.
        self.step_seconds = None  # If set, every forward pass takes this long.
        self._name = name
        self._staged = []  # the time, direction and bytes of each copy to or from a staging pool
        self._busy_until = 0.0

    def note_copy(self, copy, *, to_host):
        pools = [arena for name, arena in self.world.sidecars[self._name].arenas.items() if "/rank" in name]
        if any(np.may_share_memory(copy.host[0], pool) for pool in pools):
            nbytes = len(copy.blocks) * sum(pages.shape[1] for pages in copy.host)
            self._staged.append((self.world.loop.time(), to_host, nbytes))

    def count_staged(self, start, end, *, to_host):
        """Return the bytes that all ranks have copied to or from their staging pools between two times."""
        return sum(nbytes for time, direction, nbytes in self._staged if direction == to_host and start <= time < end)

    def launch(self, seconds, kernel, *arguments):
        self._busy_until = max(self._busy_until, self.world.loop.time()) + seconds + 2 * TICK
        self.world.loop.call_at(self._busy_until, kernel, *arguments)

    def record_event(self):
        return Event(self.world.loop, self._busy_until + TICK if self._busy_until > self.world.loop.time() else 0.0)

    def synchronize(self):
        event = self.record_event()
        self.world.loop.run_until(event.query, event.due - self.world.loop.time() + TICK)


class Copier:
    """The copier of one rank. A copy happens at one moment, some time after its event. Events are awaited in turn."""

    def __init__(self, device, **_):
        self.device = device
        self._loop = device.world.loop
        self._busy_until = {True: 0.0, False: 0.0}
        self._waits_until = 0.0
        self._num_slow = 0

    def download(self, copy, after):
        return self._submit(copy, after, to_host=True)

    def upload(self, copy, after):
        return self._submit(copy, after, to_host=False)

    def queue_upload(self, copy, after):
        """Some uploads end at once, like those into host memory."""
        if not (after.query() and self._busy_until[False] <= self._loop.time() and self.device.random.random() < 0.3):
            return self.upload(copy, after)
        self._move(copy, to_host=False)
        return None

    def wait(self, event):
        if event.query():
            future = Future()
            future.set_result(None)
            return future
        return self.download(PageCopy((), (), (), ()), event)

    def start_pinning(self, *_):
        pass

    def start_unpinning(self, _):
        pass

    def _move(self, copy, *, to_host):
        if len(copy.blocks) and copy.device:
            if not self.device.is_mapped:
                Violation("a copy accesses the KV cache of a sleeping engine")
            copy.validate()
            self.device.start_copy(copy, to_host=to_host)
            self.device.note_copy(copy, to_host=to_host)

    def _submit(self, copy, after, *, to_host):
        future = Future()
        device = self.device
        faults = device.world.faults
        random = device.random
        is_slow = random.random() < faults.slow_copies and self._num_slow < _MAX_SLOW_COPIES
        seconds = random.random() * (0.3 if is_slow else 0.002)
        self._num_slow = self._num_slow + is_slow
        has_failed = random.random() < faults.failed_copies

        def enqueue():
            self._busy_until[to_host] = max(self._busy_until[to_host], self._loop.time()) + seconds + TICK
            self._loop.call_at(self._busy_until[to_host], run)

        def run():
            if not future.set_running_or_notify_cancel():
                return
            if has_failed:
                future.set_exception(InternalError("cannot copy KV", why="the device has failed"))
                return
            self._move(copy, to_host=to_host)
            future.set_result(None)

        if (due := _find_due(after)) > self._loop.time():
            due = self._waits_until = max(due, self._waits_until)
        self._loop.call_at(due, enqueue)
        return future


def _find_due(event):
    return event.due if isinstance(event, Event) else max(map(_find_due, event.events), default=0.0)
