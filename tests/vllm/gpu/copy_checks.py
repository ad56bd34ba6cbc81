"""Checks of a rank's copies that hold on a GPU and on the stand-in driver. vLLM's operators must be loaded."""

from contextlib import closing

import numpy as np
import torch

from kvferry.kvstore.arena import create_arena
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import PageCopy


def check_round_trip(copier, cache, pool):
    """Copy random bytes from the slots ``pool`` to shuffled blocks of ``cache`` and back. Both are [blocks, layers, bytes]."""
    rng = np.random.default_rng()
    blocks = rng.permutation(len(cache))
    expected = rng.integers(1 << 63, size=pool.size // 8).view(np.uint8).reshape(pool.shape)
    copy = PageCopy(cache.unbind(1), blocks, list(pool.transpose(1, 0, 2)), range(len(pool)))
    pool[:] = expected
    copier.upload(copy, copier.device.record_event()).result()
    assert np.array_equal(cache.cpu().numpy()[blocks], expected)
    pool[:] = 0
    copier.download(copy, copier.device.record_event()).result()
    assert np.array_equal(pool, expected)


def check_many_descriptors(device, num_blocks):
    """Each block is a descriptor of its own, and all are in one batch."""
    cache = torch.empty(num_blocks, 1, 32 << 10, dtype=torch.uint8, device=device)
    with closing(create_arena(cache.nbytes, None)) as arena, closing(Copier(open_device(cache))) as copier:
        assert copier.pin(arena.array)
        check_round_trip(copier, cache, arena.array[: cache.nbytes].reshape(cache.shape))


def check_refused_pinning(device):
    """The driver refuses memory that is registered already. The engine's next kernel must not see that error."""
    cache = torch.empty(64, 4, 64 << 10, dtype=torch.uint8, device=device)
    with (
        closing(create_arena(cache.nbytes, None)) as arena,
        closing(Copier(open_device(cache))) as owner,
        closing(Copier(open_device(cache))) as copier,
    ):
        assert owner.pin(arena.array)
        assert not copier.pin(arena.array)
        assert cache[0, 0, :1].fill_(7).item() == 7
        check_round_trip(copier, cache, arena.array[: cache.nbytes].reshape(cache.shape))
