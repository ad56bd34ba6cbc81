"""Engines with random KV that save and load prompts through real sidecars."""

from dataclasses import replace
from itertools import count

import numpy as np

from kvferry.control import Empty
from kvferry.layout import Axis, Kind
from kvferry.proto.codec import api
from kvferry.workers.device.copier import Copier
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.groups import Groups
from tests.fakes.device import EmulatedDevice
from tests.fakes.vllm_store import StoreEngine, describe_rank
from tests.kvstore.daemon.cluster import call
from tests.support.daemons import LAYOUT, eventually

SIZE = LAYOUT.block_tokens
LAYER_MAJOR = (Axis.LAYER, Axis.BLOCK, Axis.HEAD, Axis.TENSOR, Axis.TOKEN)
WHOLE = replace(LAYOUT, heads=4, blocks=40, order=LAYER_MAJOR)
LATENT = replace(WHOLE, kind=Kind.LATENT, tensors=1, heads=1)
FULL = Groups(SIZE)
STORE_BYTES = 1 << 20
_seeds = count()


class Engine(StoreEngine):
    """An engine whose ranks have random KV, and equal KV where they hold the same heads."""

    def __init__(self, socket_dir, tp_size=1, whole=WHOLE, groups=FULL, *, order=None, per_pool=0, on_device=False, **options):
        heads = max(1, whole.heads // tp_size)
        copies = max(1, tp_size // whole.heads)
        seed = next(_seeds)
        ranks = []
        self.caches = []
        for rank in range(tp_size):
            layout = replace(whole, heads=heads, tp_rank=rank, tp_size=tp_size, head_copies=copies)
            memory = np.random.default_rng([seed, rank // copies]).integers(256, size=layout.pool_bytes, dtype=np.uint8)
            pages = memory.reshape(*replace(layout, order=order or layout.order).pool_shape[:3], -1)
            self.caches.append(pages.swapaxes(0, 1) if order else pages)
            self.device = EmulatedDevice([memory])
            copier = Copier(self.device) if on_device else None
            ranks.append(describe_rank(Share(layout, per_pool or tp_size), CacheMemory([memory], order), copier=copier))
        self._copies = copies
        super().__init__(socket_dir, groups, ranks, **options)

    def get(self, blocks):
        """Return all heads of some blocks, after checking that replicas agree."""
        for rank, cache in enumerate(self.caches):
            assert np.array_equal(cache[:, blocks], self.caches[rank - rank % self._copies][:, blocks])
        return np.concatenate([cache[:, blocks] for cache in self.caches[:: self._copies]], axis=2)


async def wait_for_counts(node, cached, pool="store0"):
    async def has_counts():
        status = await call(f"{node.control}#{pool}", api.GET_STATUS, Empty())
        return status.pool.cached == cached and not status.holdings

    await eventually(has_counts, f"{cached} blocks are cached and none is held")
