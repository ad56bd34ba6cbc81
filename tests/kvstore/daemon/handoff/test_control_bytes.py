"""gRPC carries no KV byte: counted by proxies of the test's own between both workers, both daemons and their caller.

The proxies see every byte of the control channels. While megabytes of KV move, they see some kilobytes, and none of the
KV's content.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.control import Lease
from kvferry.proto.codec import api
from kvferry.types import OwnerId, Role
from tests.kvstore.directory.holders import draw_keys
from tests.support.daemons import LAYOUT, StoreDaemon, Worker, directory_server, wait_until_grown, worker_info

BIG = replace(LAYOUT, layers=16, heads=8, head_dim=64, block_tokens=16)
TOKENS = 512
KEYS = tuple(draw_keys("prompt", BIG.blocks_for(TOKENS)))
KV_BYTES = BIG.layers * BIG.tensors * TOKENS * BIG.token_bytes
# Block IDs, keys and gRPC's own headers, and nothing for each layer or chunk.
CONTROL_BYTES = 12_000


@dataclass
class Proxy:
    """Passes bytes between a unix socket of its own and a target, and keeps them."""

    path: FilePath
    target: str
    seen: bytearray

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        server = await asyncio.start_unix_server(self._serve, self.path)
        try:
            yield
        finally:
            server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.target.startswith("unix:"):
            there_reader, there_writer = await asyncio.open_unix_connection(self.target.removeprefix("unix:"))
        else:
            host, _, port = self.target.rpartition(":")
            there_reader, there_writer = await asyncio.open_connection(host, int(port))
        await asyncio.gather(self._pass_on(reader, there_writer), self._pass_on(there_reader, writer))

    async def _pass_on(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            while chunk := await source.read(64 << 10):
                self.seen += chunk
                sink.write(chunk)
                await sink.drain()
        sink.close()


@pytest.mark.usefixtures("plaintext")
@pytest.mark.parametrize("policy", ["shm", "tcp"])
async def test_transfer_of_megabytes_of_kv_needs_only_kilobytes_of_control_traffic(tmp_path: FilePath, policy: str) -> None:
    directory_path = tmp_path / "directory.sock"
    async with directory_server(directory_path) as directory, contextlib.AsyncExitStack() as stack:
        daemons = [
            StoreDaemon(name, tmp_path, f"unix:{directory_path}", f"--path={policy}", pool_bytes=KV_BYTES * 2)
            for name in ("p", "d")
        ]
        for daemon in daemons:
            stack.push_async_callback(daemon.close)
        seen = bytearray()

        async def through_proxy(name: str, target: str) -> str:
            await stack.enter_async_context(Proxy(tmp_path / name, target, seen).serving())
            return f"unix:{tmp_path / name}"

        workers = []
        for daemon in daemons:
            await daemon.ready(directory)
            control = await through_proxy(f"{daemon.name}-worker", f"unix:{daemon.socket_dir / 'store0/control.sock'}")
            workers.append(
                await stack.enter_async_context(Worker(daemon.socket_dir, worker_info(Role.STORE, BIG, context=TOKENS), control))
            )
        writer, reader = workers
        source, _ = daemons
        for daemon in daemons:
            await wait_until_grown(daemon, 2 * len(KEYS))
        blocks = (await writer.acquire(OwnerId("s"), len(KEYS))).blocks
        # The proxies run on this event loop, so blocking it would time out gRPC's keepalive pings.
        await asyncio.to_thread(writer.fill, blocks, seed=3)
        await writer.seal(OwnerId("s"), blocks, KEYS)
        sent = await asyncio.to_thread(writer.tokens, blocks, TOKENS)
        marks = [sent[layer, 1, 7].tobytes()[:64] for layer in range(BIG.layers)]
        proxy = await through_proxy("p-peer", source.info.control.partition("#")[0])
        leased = await reader.call(api.LEASE, Lease(OwnerId("r"), KEYS, source=f"{proxy}#store0"))
        assert np.array_equal(await asyncio.to_thread(reader.tokens, leased, TOKENS), sent)
        [record] = (await source.status()).handoffs
        report = record.report
        assert (report.bytes, report.path.value) == (KV_BYTES, policy)
        assert KV_BYTES >= 32 << 20
        assert b"tiny" in seen, "the proxies did see the control channels"
        assert 1000 < len(seen) < CONTROL_BYTES
        assert not [mark for mark in marks if mark in seen], "no KV content passed there"
