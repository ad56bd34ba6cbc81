"""A device whose kernels and copies take simulated time, and the KV that its model computes."""

from __future__ import annotations

from concurrent.futures import Future
from typing import NamedTuple

import numpy as np

from kvferry.errors import InternalError
from kvferry.layout import Axis
from kvferry.workers.device.pages import PageCopy
from tests.sim.control_net import TICK

POISON = 0xDEADBEEF
_AXES = (Axis.BLOCK, Axis.TOKEN, Axis.LAYER, Axis.TENSOR, Axis.HEAD)


def view_cells(memory, layout):
    """Return a pool as an array [block, token, layer, tensor, head]."""
    cells = memory[: layout.pool_bytes].view(np.uint32).reshape(layout.pool_shape[:-1])
    return cells.transpose([layout.order.index(axis) for axis in _AXES])


def compute_kv(layout, content, tokens):
    """Return the cells [token, layer, tensor, head] of a rank. ``content`` identifies the prompt, weights and cache group."""
    token, layer, tensor, head = np.ix_(tokens, layout.held_layers, range(layout.tensors), layout.held_heads)
    return (content << 16 | token << 6 | layer << 4 | tensor << 3 | head).astype(np.uint32)


class Event(NamedTuple):
    loop: object
    due: float

    def query(self):
        return self.loop.time() >= self.due


class Copier:
    """The device of ``rank`` and its copier. A copy moves half of its pages when it starts, and the rest when it ends."""

    def __init__(self, world, rank):
        self.device = self
        self._world = world
        self._loop = world.loop
        self.rank = rank
        self.is_starting = False  # Start-up code blocks on its copies.
        self._random = world.make_random(f"device {rank.name}")
        self._busy_until = {"kernels": 0.0, "download": 0.0, "upload": 0.0}

    def launch(self, seconds, kernel, *arguments):
        self._loop.call_at(self._reserve("kernels", seconds), kernel, *arguments)

    def record_event(self):
        return Event(self._loop, self._busy_until["kernels"] + TICK)

    def download(self, copy, after):
        return self._submit("download", copy, after)

    def upload(self, copy, after):
        if self.is_starting:
            copy.device[0][:] = copy.host[0]
            (future := Future()).set_result(None)
            return future
        return self._submit("upload", copy, after)

    def queue_upload(self, copy, after):
        """Some uploads end at once, like those into host memory."""
        is_idle = after.query() and self._busy_until["upload"] <= self._loop.time()
        if not (is_idle and self._world.is_copy_instant(self._random)):
            return self.upload(copy, after)
        for half in range(2):
            self._move("upload", copy, half)
        return None

    def wait(self, event):
        return self.download(PageCopy((), (), (), ()), event)

    def allocate(self, _, nbytes):
        return np.zeros(nbytes, np.uint8)

    def flush_remote_writes(self):
        self.rank.direct_memory.flush()

    def start_pinning(self, memory):
        pass

    def start_unpinning(self, memory):
        pass

    def _reserve(self, stream, seconds):
        self._busy_until[stream] = max(self._busy_until[stream], self._loop.time()) + seconds + 2 * TICK
        return self._busy_until[stream]

    def _submit(self, stream, copy, after):
        future = Future()
        seconds = self._world.time_copy(self.rank, len(copy.blocks), self._random)

        def start():
            if future.set_running_or_notify_cancel():
                self._move(stream, copy, 0)
                self._loop.call_later(seconds, end)

        def end():
            if self._random.random() < self._world.outages.device:
                future.set_exception(InternalError("cannot copy KV", why="the device has failed"))
            else:
                self._move(stream, copy, 1)
                future.set_result(None)

        self._loop.call_at(_find_due(after), lambda: self._loop.call_at(self._reserve(stream, seconds) - seconds, start))
        return future

    def _move(self, stream, copy, half):
        blocks = list(map(int, copy.blocks))
        slots = list(copy.slots)
        is_upload = stream == "upload"
        self.rank.require_blocks(blocks, f"a device {stream}", is_write=is_upload, slots=slots)
        if copy.device is not self.rank.direct_pages:  # The test pattern has host buffers of its own.
            self.rank.require_slots(slots, f"a device {stream}", is_receive=is_upload)
        for device, host in zip(copy.device, copy.host, strict=True):
            if is_upload:
                device[blocks[half::2]] = host[slots[half::2]]
            else:
                host[slots[half::2]] = device[blocks[half::2]]


def _find_due(event):
    return event.due if isinstance(event, Event) else max(map(_find_due, event.events), default=0.0)
