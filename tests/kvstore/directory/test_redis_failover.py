"""Redis fails over behind one address, and the connections to the former primary stay open."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.directory import InventoryReport, Replica, redis_link
from kvferry.kvstore.redis_directory import RedisDirectory
from tests.kvstore.directory.announcements import node, until
from tests.kvstore.directory.redis_rig import SingleRig

NODE = node("a")
KEY = b"k" * 16


class Service:
    """Forwards each new connection to ``primary``. The sidecar and the router each have several connections."""

    def __init__(self, folder: Path, stack: contextlib.AsyncExitStack) -> None:
        [self.old] = SingleRig(folder, stack).data
        [self.new] = SingleRig(folder, stack).data
        self.primary = self.old
        self.sidecar: RedisDirectory
        self.router: RedisDirectory

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", self.primary.port)
        await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))

    async def assert_recovered(self) -> None:
        await asyncio.gather(*(self.sidecar.announce(NODE, 600) for _ in range(4)))
        await self.sidecar.report(InventoryReport(NODE.address, (KEY,)))
        assert self.new.ask("HLEN", "{kvferry}:nodes") == 1
        assert await self.router.nodes() == (NODE,)
        assert await self.router.locate([KEY]) == (Replica(NODE.address, 1),)


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(1 << 16):
            writer.write(data)


@pytest.fixture
async def service(tmp_path: Path) -> AsyncIterator[Service]:
    async with contextlib.AsyncExitStack() as stack:
        made = Service(tmp_path, stack)
        server = await stack.enter_async_context(await asyncio.start_server(made.forward, "127.0.0.1", 0))
        url = f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}?socket_timeout=30"
        made.sidecar = RedisDirectory(url)
        made.router = RedisDirectory(url)
        for directory in (made.sidecar, made.router):
            stack.push_async_callback(directory.close)
            await asyncio.gather(*(directory.locate([KEY]) for _ in range(4)))
        yield made


@pytest.mark.parametrize("refusal", ["READONLY", "MASTERDOWN", "NOREPLICAS"])
async def test_call_that_a_demoted_redis_primary_refuses_succeeds_on_the_new_primary(service: Service, refusal: str) -> None:
    service.primary = service.new
    if refusal == "NOREPLICAS":
        service.old.ask("CONFIG", "SET", "min-replicas-to-write", 1)
    else:
        service.old.ask("CONFIG", "SET", "replica-serve-stale-data", "no" if refusal == "MASTERDOWN" else "yes")
        service.old.ask("REPLICAOF", "127.0.0.1", service.new.port)
    await service.assert_recovered()


async def test_directory_calls_recover_once_the_redis_service_address_points_to_the_new_primary(service: Service) -> None:
    service.old.ask("REPLICAOF", "127.0.0.1", service.new.port)
    with pytest.raises(PeerUnavailableError, match="read only replica"):
        await service.sidecar.announce(NODE, 600)
    service.primary = service.new
    await service.assert_recovered()


async def test_one_timeout_drops_all_connections_to_a_silent_primary(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    service.primary = service.new
    service.old.signal(signal.SIGSTOP)
    for directory in (service.sidecar, service.router):
        with monkeypatch.context() as patch:
            patch.setattr(directory._link, "_call_seconds", 0.05)
            with pytest.raises(PeerUnavailableError):
                await directory.nodes()
    await service.assert_recovered()


async def test_client_leaves_a_former_redis_primary_that_still_accepts_writes(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_link, "_ADDRESS_CHECK_SECONDS", 0.0)
    client = service.sidecar._link._client
    await service.sidecar.nodes()
    await service.sidecar._link._check
    assert service.sidecar._link._client is client, "connections stay while the address does"
    service.primary = service.new

    async def has_moved() -> bool:
        await service.sidecar.announce(NODE, 600)
        return bool(service.new.ask("HLEN", "{kvferry}:nodes"))

    await until(has_moved)
