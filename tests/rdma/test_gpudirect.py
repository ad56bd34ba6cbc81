"""GPUDirect sends from an emulated device between two hosts, and their fallbacks."""

import asyncio
import contextlib
import mmap
import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.fakes.dmabufs import OFFSET
from tests.support import linux
from tests.support.daemons import Daemon, directory_server
from tests.workers.vllm.handoff.device_ranks import BLOCK_MAJOR, CACHE, DeviceRank

SOURCE = [70, 3, 4, 41, 9]
TARGET = [5, 6, 60, 2, 1]


@pytest.mark.parametrize(
    ("can_register", "peer_flag", "fallback", "layouts"),
    [
        (True, "--verify=sampled", "", (CACHE, BLOCK_MAJOR)),
        (True, "--verify=sampled", "", (BLOCK_MAJOR, CACHE)),
        (True, "--verify=full", "--verify=full", (CACHE, CACHE)),
        (False, "--verify=sampled", "dma-buf", (CACHE, CACHE)),
    ],
    ids=["direct from layer-major", "direct from block-major", "refused by the peer", "refused by the NIC"],
)
async def test_gpudirect_send_delivers_the_pages(tmp_path, hosts, can_register, peer_flag, fallback, layouts):
    async with directory_server(tmp_path / "directory.sock") as directory, contextlib.AsyncExitStack() as stack:
        daemons = []
        for name, host in zip("pd", hosts, strict=True):
            flags = f"--listen={host.ipv4}:0", f"--data-listen={host.ipv4}:0", "--path=require=rdma", peer_flag
            within = (*host.command, *((sys.executable, "-m", "tests.rdma.memfd_daemon") if can_register else ()))
            daemons.append(Daemon(name, tmp_path, f"unix:{tmp_path}/directory.sock", *flags, within=within))
            stack.push_async_callback(daemons[-1].close)
        for daemon in daemons:
            await daemon.ready(directory)
        stack.callback(os.close, fd := linux.memfd_create("device-kv"))
        os.ftruncate(fd, OFFSET + CACHE.pool_bytes)
        memory = np.frombuffer(mmap.mmap(fd, CACHE.pool_bytes, offset=OFFSET), np.uint8)
        p = DeviceRank(daemons[0], layout=layouts[0], memory=memory, gpudirect=True)
        p.device.export_dma_buf = lambda _: (os.dup(fd), OFFSET)
        d = await stack.enter_async_context(DeviceRank(daemons[1], layout=layouts[1]))
        async with p:
            p.prefill("connects", [0])
            d.load("connects", [0], p)
            await d.until_received("connects")
            with p.device.compute.paused():
                p.prefill("r", SOURCE)
                d.load("r", TARGET, p)
                await asyncio.sleep(1)
                assert d.device.uploads.num_queued == 1, "nothing is sent before the kernels finish"
            await d.until_received("r")
            await p.until_free()
            assert np.array_equal(d.kv[:, TARGET], p.kv[:, SOURCE])
            assert bool(p.device.downloads.num_queued) == bool(fallback)
            assert all(fallback in each.detail and ("GPUDirect" in each.detail) == bool(fallback) for each in d.reports)
            pinned = count_pinned_bytes(daemons[0])
        if can_register:
            await d.until(lambda: count_pinned_bytes(daemons[0]) <= pinned - CACHE.pool_bytes)


def count_pinned_bytes(daemon):
    return int(re.search(r"VmPin:\s*(\d+) kB", Path(f"/proc/{daemon.process.pid}/status").read_text())[1]) << 10
