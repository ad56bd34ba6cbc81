"""``make bench-descriptors``: counts the DMA descriptors with which a rank copies scattered blocks to the store and to staging.

The rank attaches to a real sidecar, which decides the pool's layout. The CUDA adapter runs on host memory, with the driver's two
copy calls replaced by ones that count. Every copy is verified.
"""

import argparse
import asyncio
import ctypes
import json
import tempfile
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from kvferry.config import DaemonConfig
from kvferry.control import OpenRank
from kvferry.kvstore.daemon.main import serve
from kvferry.layout import Axis, DType, Kind, Layout
from kvferry.proto.codec import api
from kvferry.types import Role
from kvferry.workers.attachment import request_pool
from kvferry.workers.device.accelerator import CudaDevice
from kvferry.workers.device.base import HostDevice
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import PageCopy, choose_pool_layout, view_pages
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.messages.store import Copy
from kvferry.workers.vllm.store.rank import RankStore
from tests.fakes.device import swap_blocks_batch
from tests.support.daemons import worker_info

LAYER_MAJOR = (Axis.LAYER, Axis.BLOCK, Axis.HEAD, Axis.TENSOR, Axis.TOKEN)
BLOCK_MAJOR = (Axis.BLOCK, Axis.LAYER, *LAYER_MAJOR[2:])
LLAMA = Layout(80, 2, 1, 128, DType.BFLOAT16, 16, order=LAYER_MAJOR, tp_rank=5, tp_size=8)
MODELS = {
    "Llama-70B, TP8": LLAMA,
    "Llama-70B, TP4": replace(LLAMA, heads=2, tp_rank=1, tp_size=4),
    "Qwen3-235B, TP8": replace(LLAMA, layers=94, head_copies=2),
    "DeepSeek-V3, TP8": replace(LLAMA, layers=61, tensors=1, head_dim=576, kind=Kind.LATENT, head_copies=8),
    "two head sizes, TP8": replace(LLAMA, layer_dims=(128, 64) * 40, layer_order=tuple(range(80))),
}


class CountingDevice(CudaDevice):
    bind_thread = HostDevice.bind_thread
    record_event = HostDevice.record_event
    pin = HostDevice.pin
    unpin = HostDevice.unpin

    def __init__(self):
        super().__init__(torch.device("cpu"))
        self.has_batch_copy = self._can_copy_rows = True
        self._copy_batch = self._count_batch
        self.num_descriptors = 0

    def start_copy(self, copy, *, to_host):
        self.enqueue(copy, to_host=to_host)
        return self.record_event()

    def _count_batch(self, sources, targets, sizes):
        self.num_descriptors += len(sizes)
        swap_blocks_batch(sources, targets, sizes)

    def _copy_rows(self, rows, *, to_host):
        self.num_descriptors += 1
        for row in range(rows.num_rows):
            pair = rows.device + row * rows.row_bytes, rows.host + row * rows.host_stride
            ctypes.memmove(pair[to_host], pair[not to_host], rows.row_bytes)


async def measure(model, order, nbytes):
    """Return the descriptors with which the store and staging load ``nbytes`` from consecutive slots into random blocks."""
    num_blocks = nbytes // model.block_bytes
    rng = np.random.default_rng(0)
    layout = replace(model, blocks=2 * num_blocks)
    device = CountingDevice()
    blocks = tuple(rng.permutation(layout.blocks)[:num_blocks].tolist())
    slots = tuple(range(num_blocks))
    memory = CacheMemory([torch.from_numpy(rng.integers(1 << 63, size=layout.pool_bytes // 8).view(np.uint8))], order)
    pages = memory.view_pages(layout)
    expected = [each[list(blocks)] for each in pages]

    async def count(write, read):
        await write()
        memory.buffers[0].zero_()
        device.num_descriptors = 0
        await read()
        assert all(torch.equal(each[list(blocks)], before) for each, before in zip(pages, expected, strict=True))
        return device.num_descriptors

    with closing(Copier(device)) as copier, tempfile.TemporaryDirectory() as folder:
        pool = choose_pool_layout(layout, num_blocks)
        copy = PageCopy(pages, blocks, view_pages(np.zeros(pool.pool_bytes, np.uint8), pool), slots)
        staged = await count(
            lambda: asyncio.wrap_future(copier.download(copy, device.record_event())),
            lambda: asyncio.wrap_future(copier.upload(copy, device.record_event())),
        )
        store_bytes = -(-nbytes // model.head_copies)
        async with serve(DaemonConfig(socket_dir=Path(folder), pool_bytes=4096, store_bytes=store_bytes)):
            share = Share(layout, layout.tp_size)
            size = layout.tp_size
            opening = OpenRank("vllm", layout.tp_rank, layout.tp_rank, size, True, num_store_ranks=size)
            directory = Path(folder, (await request_pool(Path(folder), api.OPEN_RANK, opening)).store)
            info = replace(worker_info(Role.STORE, share.pool_layout), target="engine", engine_id="bench")
            store = RankStore(directory, info, share, asyncio.get_running_loop(), threading.Lock(), copier)
            store.use(memory)
            await asyncio.to_thread(store.wait_until_attached, 60)
            order = Copy(1, "r", blocks, {store.access.pool: slots})

            def run(to_engine):  # Unlike ``write``, this also copies the blocks that a rank with the same heads would.
                return asyncio.wrap_future(store._start(order, slice(None), device.record_event(), to_engine=to_engine))

            stored = await count(lambda: run(False), lambda: run(True))
            await store.detach()
    return stored, staged


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=128, help="Size of each rank's copy. The store takes this much for each rank.")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    rows = []
    for name, model in MODELS.items():
        for cache, order in {"block-major": BLOCK_MAJOR, "layer-major": LAYER_MAJOR}.items():
            if order is LAYER_MAJOR or not model.layer_dims:
                stored, staged = asyncio.run(measure(model, order, options.mib << 20))
                rows.append(
                    {"model": name, "cache": cache, "store": stored, "staging": staged, "ratio": round(stored / staged, 2)}
                )
    table = ["{:22}{:14}{:>8}{:>9}{:>7}".format(*each) for each in (rows[0], *(row.values() for row in rows))]
    print(json.dumps(rows) if options.json else "\n".join(table))


if __name__ == "__main__":
    main()
