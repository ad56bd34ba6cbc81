"""Sidecar processes with stores of 1 TiB. ``ulimit -m`` stops their growth, so that the stores stay sparse."""

import asyncio
import os
import resource
from contextlib import AsyncExitStack
from pathlib import Path

import numpy as np
import pytest

from kvferry import AsyncClient, KVSpec
from kvferry.control import Empty
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase
from kvferry.proto.codec import api, rpc
from kvferry.router.admin.health import list_node_warnings
from tests.support.daemons import Daemon, directory_server, eventually

MIB = 1 << 20
TIB = 1 << 40
SPEC = KVSpec("m", layers=4, heads=8, head_dim=128, dtype="float16", block_tokens=16)  # 4 million blocks of 256 KiB
TOKENS = list(range(64))
KV = np.random.default_rng(0).standard_normal((4, 2, len(TOKENS), 8, 128)).astype(np.float16)


def read_status(daemon, field):
    return int(Path(f"/proc/{daemon.process.pid}/status").read_text().partition(f"{field}:")[2].split()[0]) << 10


def read_store(daemon):
    """Return all bytes that the kernel has allocated to a sidecar's store."""
    descriptors = Path(f"/proc/{daemon.process.pid}/fd")
    path = next(each for each in descriptors.iterdir() if each.is_file() and each.stat().st_size >= TIB)
    with path.open("rb", buffering=0) as file:
        data = b""
        stop = 0
        while len(data) < os.fstat(file.fileno()).st_blocks * 512:
            start = os.lseek(file.fileno(), stop, os.SEEK_DATA)
            stop = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            data += os.pread(file.fileno(), stop - start, start)
        return data


async def call(daemon, method, request, pool=""):
    async with rpc.connect(rpc.with_route(daemon.info.control, pool)) as channel:
        return await rpc.call(channel, method, request, 30, daemon.name)


@pytest.mark.slow
async def test_sparse_terabyte_serves_puts_gets_peer_reads_and_erases(tmp_path):
    address = tmp_path / "directory.sock"
    async with directory_server(address, knows_blocks=True) as directory, AsyncExitStack() as stack:
        daemons = []
        clients = []
        for name in ("holder", "peer"):
            daemon = Daemon(name, tmp_path, f"unix:{address}", "--store-bytes=1TiB")
            daemons.append(daemon)
            stack.push_async_callback(daemon.close)
            await daemon.ready(directory)
            max_bytes = read_status(daemon, "VmRSS") + 96 * MIB
            resource.prlimit(daemon.process.pid, resource.RLIMIT_RSS, (max_bytes, resource.RLIM_INFINITY))
            clients.append(AsyncClient(SPEC, daemon.socket_dir, namespace="a", timeout=60))
            stack.push_async_callback(clients[-1].close)
        writer, reader = clients

        async def is_read_from_peer():
            return np.array_equal(await reader.get(TOKENS), KV)

        async def have_stopped():
            statuses = [await call(daemon, api.GET_STATUS, Empty()) for daemon in daemons]
            return all("of its 1,048,576 MiB" in "".join(list_node_warnings(each.info)) for each in statuses)

        async def is_erased():
            reports = [await call(daemon, api.ERASE, poll) for daemon in daemons]
            return all(tier.is_done for report in reports for tier in report.tiers)

        await writer.put(TOKENS, KV)
        assert np.array_equal(await writer.get(TOKENS), KV)
        await eventually(is_read_from_peer, "the peer has the prompt", 60)
        await eventually(have_stopped, "both stores warn", 60)
        row = KV[0, 0, 0, 0].tobytes()
        assert all(row in read_store(daemon) for daemon in daemons)

        scope = Scope(tenant_of("a"))
        poll = Erase(scope, (await call(daemons[0], api.ERASE, Erase(scope))).stamp, is_poll=True)
        await eventually(is_erased, "both stores have erased the tenant", 60)
        assert await asyncio.gather(writer.lookup(TOKENS), reader.lookup(TOKENS)) == [0, 0]
        for daemon in daemons:
            data = read_store(daemon)
            assert row not in data
            assert len(data) < 96 * MIB
            assert read_status(daemon, "VmPTE") < 16 * MIB
