"""Clients on the direct RDMA path, whose device memory is in memfds."""

import contextlib
import itertools
import time

import numpy as np
import pytest

from kvferry import CacheArray, CacheGroup, Client, KVSpec
from kvferry.workers.client.handoff import direct_cache
from tests.fakes.dmabufs import MemfdDevice

NUM_LAYERS = 3
NUM_BLOCKS = 12
BLOCK_TOKENS = 4
NUM_HEADS = 4
HEAD_DIM = 64
SOURCE = [11, 3, 4, 7, 0]
TARGET = [5, 6, 11, 2, 1]
SECONDS = 120
POOL_BYTES = 2 << 20
_names = (f"r{number}" for number in itertools.count())


class Rank:
    """A client. Its cache has an allocation per layer and tensor if it ``is_split``, and is otherwise block-major.

    If it ``has_groups``, the later layers are a window, in which the last has another shape.
    """

    def __init__(self, stack, sidecar, tp_rank=0, tp_size=1, *, is_split=True, has_groups=False, device_path="rdma"):
        shape = {"layers": NUM_LAYERS, "heads": NUM_HEADS, "head_dim": HEAD_DIM, "block_tokens": BLOCK_TOKENS}
        spec = KVSpec("tiny", dtype="float32", tp_rank=tp_rank, tp_size=tp_size, **shape)
        self.device = device = stack.enter_context(contextlib.closing(MemfdDevice()))
        page = BLOCK_TOKENS, spec.layout.heads, HEAD_DIM

        def allocate(*shape):
            return device.allocate(None, 4 * int(np.prod(shape))).view(np.float32).reshape(shape)

        if is_split:
            self.kv = [[allocate(NUM_BLOCKS, *page) for _ in "kv"] for _ in range(NUM_LAYERS)]
        else:
            self.kv = np.moveaxis(allocate(NUM_BLOCKS, NUM_LAYERS, 2, *page), 0, 2)
        self.client = stack.enter_context(Client(spec, sidecar.socket_dir, timeout=SECONDS))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(direct_cache, "open_device", lambda _: device)
            self.cache = self.client.register(self._list_groups() if has_groups else self.kv, device_path=device_path)
        self.fill()

    def _list_groups(self):
        full, window = ([CacheArray(each, tp_axis=2, tp_sizes=NUM_HEADS) for each in layer] for layer in self.kv[:2])
        halves = [each.reshape(NUM_BLOCKS, BLOCK_TOKENS, -1, HEAD_DIM // 2) for each in self.kv[2]]
        window += [CacheArray(each, tp_axis=2, tp_sizes=2 * NUM_HEADS) for each in halves]
        return [CacheGroup(full), CacheGroup(window, is_window=True)]

    def fill(self):
        """Overwrite the whole cache, as later requests would, and return its content."""
        rng = np.random.default_rng()
        for tensor in itertools.chain(*self.kv):
            tensor[:] = rng.random(tensor.shape, np.float32)
        return self.read()

    def read(self):
        return np.array(self.kv)


def start(senders, receivers):
    name = next(_names)
    sends = [each.cache.send(name, len(SOURCE), num_receivers=len(receivers)) for each in senders]
    for send in sends:
        send.write(SOURCE)
    return sends, [each.cache.receive(name, TARGET, [sender.cache.address for sender in senders]) for each in receivers]


def wait_until(condition):
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)
