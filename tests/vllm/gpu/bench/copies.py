"""Times a rank's copies of scattered blocks between the GPU and a store, beside one contiguous copy."""

import time
from contextlib import closing
from functools import partial
from itertools import product

import numpy as np
import torch

from kvferry.kvstore.arena import create_arena
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import PageCopy

_NBYTES = 2 << 30
_NUM_LAYERS = 32
_PAGE_KIB = (4, 8, 16, 32, 64)
_TABLE = "Copies, GB/s"
_DIRECTIONS = ("to the GPU", "to the host")


def measure(samples, num_rounds):
    import vllm._custom_ops  # noqa: F401 - A rank copies with its operator.

    memory = torch.empty(_NBYTES, dtype=torch.uint8, device="cuda").random_()
    with closing(create_arena(_NBYTES, None)) as arena, closing(Copier(open_device(memory))) as copier:
        assert copier.pin(arena.array)
        _time_link(memory[: _NBYTES // 2], samples, num_rounds)
        for page_kib, layout in product(_PAGE_KIB, ("block-major", "layer-major")):
            copy = _scatter(memory, arena.array[:_NBYTES], page_kib << 10, layout)
            for direction, start in zip(_DIRECTIONS, (copier.upload, copier.download), strict=True):
                for rate in _list_rates(partial(_copy, start, copy, copier.device), num_rounds):
                    samples.add(_TABLE, f"{page_kib} KiB pages, {layout}", direction, rate)
    del memory, copy
    torch.cuda.empty_cache()


def _time_link(memory, samples, num_rounds):
    pinned = torch.empty_like(memory, device="cpu", pin_memory=True)
    for direction, (target, source) in zip(_DIRECTIONS, ((memory, pinned), (pinned, memory)), strict=True):
        for rate in _list_rates(partial(target.copy_, source), num_rounds):
            samples.add(_TABLE, "the link: one contiguous copy", direction, rate)


def _scatter(memory, pool, page_bytes, layout):
    """Return a copy between a random half of the cache's blocks and a random half of the pool's."""
    if layout == "block-major":
        layers = memory.view(-1, _NUM_LAYERS, page_bytes).unbind(1)
    else:
        layers = memory.view(_NUM_LAYERS, -1, page_bytes).unbind()
    pages = list(pool.reshape(-1, _NUM_LAYERS, page_bytes).transpose(1, 0, 2))
    rng = np.random.default_rng(0)
    num_blocks = len(pages[0])
    blocks, slots = (rng.permutation(num_blocks)[: num_blocks // 2] for _ in range(2))
    return PageCopy(layers, blocks, pages, slots)


def _copy(start, copy, device):
    start(copy, device.record_event()).result()


def _list_rates(copy_half, num_rounds):
    copy_half()
    rates = []
    for _ in range(num_rounds):
        began = time.perf_counter()
        copy_half()
        rates.append(_NBYTES / 2e9 / (time.perf_counter() - began))
    return rates
