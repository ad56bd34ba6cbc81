"""The daemon's small parts, each by itself."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import threading
from pathlib import Path
from unittest import mock

import pytest

from kvferry.clock import ManualClock
from kvferry.config import DaemonConfig
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.handoff import DataEndpoint
from kvferry.kvstore.arena import attach_arena, create_arena
from kvferry.kvstore.daemon import main, threads
from kvferry.kvstore.daemon.attachment import sockets
from kvferry.kvstore.daemon.attachment.sockets import MemorySocket, SocketDir
from kvferry.kvstore.daemon.handoff.data_port import DataPort
from kvferry.kvstore.daemon.membership import announcer as announcer_module
from kvferry.kvstore.daemon.membership.announcer import Announcer
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.node import NodeInfo
from kvferry.types import Incarnation, NodeAddress, NodeId
from tests.support.daemons import Worker, eventually, rank_info

NODE = NodeInfo(NodeAddress(NodeId("n"), Incarnation("0" * 16)), "127.0.0.1:1", DataEndpoint("h", "/d", "t:1"), None)


class FlakyDirectory(EmbeddedDirectory):
    """Fails while ``down``."""

    def __init__(self) -> None:
        super().__init__(ManualClock())
        self.down = False
        self.calls = 0
        self.called = asyncio.Event()

    async def announce(self, node: NodeInfo, ttl_seconds: float) -> None:
        self.calls += 1
        self.called.set()
        if self.down:
            raise PeerUnavailableError("the directory is down")
        await super().announce(node, ttl_seconds)

    async def withdraw(self, address: NodeAddress) -> None:
        if self.down:
            await asyncio.Event().wait()
        await super().withdraw(address)

    async def next_call(self) -> None:
        self.called.clear()
        await asyncio.wait_for(self.called.wait(), 30)


async def test_announcer_survives_a_directory_outage_and_logs_it_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(announcer_module, "ANNOUNCE_SECONDS", 0.02)
    monkeypatch.setattr(announcer_module, "_FIRST_RETRY_SECONDS", 0.001)
    monkeypatch.setattr(announcer_module, "_WITHDRAW_SECONDS", 0.01)
    caplog.set_level("INFO")
    directory = FlakyDirectory()
    directory.down = True
    announcer = Announcer(directory, lambda: NODE)
    task = asyncio.create_task(announcer.run())
    for _ in range(8):
        await directory.next_call()
    assert await directory.nodes() == ()
    directory.down = False
    await directory.next_call()
    await directory.next_call()
    assert await directory.nodes() == (NODE,)
    assert len([r for r in caplog.records if "cannot announce" in r.message]) == 1
    assert len([r for r in caplog.records if "announced again" in r.message]) == 1
    task.cancel()
    await announcer.withdraw()
    assert await directory.nodes() == ()
    directory.down = True
    await announcer.withdraw()  # does not wait for ever


async def test_node_change_is_announced_to_the_directory_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(announcer_module, "ANNOUNCE_SECONDS", 1000.0)
    directory = FlakyDirectory()
    changed = asyncio.Event()
    announcer = Announcer(directory, lambda: NODE, changed=changed)
    task = asyncio.create_task(announcer.run())
    await directory.next_call()
    changed.set()
    await directory.next_call()
    assert directory.calls == 2
    task.cancel()


async def test_task_that_registers_the_node_in_the_directory_stops_if_cancelled_while_waking_up() -> None:
    directory = FlakyDirectory()
    changed = asyncio.Event()
    announcer = Announcer(directory, lambda: NODE, changed=changed)
    task = asyncio.create_task(announcer.run())
    await directory.next_call()
    await asyncio.sleep(0)
    changed.set()
    await asyncio.sleep(0)
    task.cancel()
    done, _ = await asyncio.wait({task}, timeout=30)
    assert done


async def test_sidecar_shares_its_memory_arena_only_with_processes_of_the_same_unix_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arena = create_arena(4096, None)
    path = tmp_path / "memory.sock"
    server = MemorySocket(path, arena)
    state = mock.Mock(session_or_none=None)
    task = asyncio.create_task(server.run(state))
    with pytest.raises(PeerUnavailableError, match="while a worker is attached"):
        await asyncio.to_thread(attach_arena, path, arena.size, 7, 30)
    state.session_or_none = mock.Mock(number=7)
    theirs = await asyncio.to_thread(attach_arena, path, arena.size, 7, 30)
    theirs.array[5] = 9
    assert arena.array[5] == 9
    theirs.close()
    stranger = mock.Mock(size=12, unpack=lambda _: (1, os.getuid() + 1, 0))
    monkeypatch.setattr(sockets, "_PEER_CREDENTIALS", stranger)
    with pytest.raises(PeerUnavailableError, match="own user only"):
        await asyncio.to_thread(attach_arena, path, arena.size, 7, 30)
    task.cancel()
    server.close()
    arena.close()


async def test_detached_worker_cannot_map_the_arena_even_after_another_worker_attaches(tmp_path: Path) -> None:
    config = DaemonConfig(node="n", socket_dir=tmp_path / "n", pool_bytes=64 << 10)
    path = config.socket_dir / "memory.sock"

    async def is_detached() -> bool:
        return node.state.session_or_none is None

    async with main.serve(config) as node:
        async with Worker(config.socket_dir, rank_info()) as first:
            number = first.attached.attachment
        await eventually(is_detached, "detached")
        with pytest.raises(PeerUnavailableError, match="while a worker is attached"):
            await asyncio.to_thread(attach_arena, path, node.arena_bytes, number, 5)
        async with Worker(config.socket_dir, rank_info()):
            with pytest.raises(PeerUnavailableError, match="another worker has attached"):
                await asyncio.to_thread(attach_arena, path, node.arena_bytes, number, 5)


async def test_request_to_map_the_arena_is_answered_after_the_sidecar_briefly_runs_out_of_file_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sockets, "_PAUSE_SECONDS", 0.0)
    loop = asyncio.get_running_loop()
    arena = create_arena(4096, None)
    accept = loop.sock_accept

    async def out_of_descriptors(_: socket.socket) -> tuple[socket.socket, object]:
        monkeypatch.setattr(loop, "sock_accept", accept)
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(loop, "sock_accept", out_of_descriptors)
    server = MemorySocket(tmp_path / "memory.sock", arena)
    task = asyncio.create_task(server.run(mock.Mock(session_or_none=None)))
    with pytest.raises(PeerUnavailableError, match="while a worker is attached"):
        await asyncio.to_thread(attach_arena, tmp_path / "memory.sock", arena.size, 7, 30)
    assert "Too many open files" in caplog.text
    task.cancel()
    server.close()
    arena.close()


async def test_background_call_is_retried_until_its_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk whose work failed would be given up, and a pool that could not be closed would let no other worker in."""
    start = threading.Thread.start
    refused: list[threading.Thread] = []

    def started(thread: threading.Thread) -> None:
        if len(refused) < 2 and thread.name == "kvferry-own":
            refused.append(thread)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threads, "_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(threading.Thread, "start", started)
    assert await threads.in_own_thread(lambda: 5) == 5
    assert len(refused) == 2


@pytest.mark.parametrize(
    ("directory", "listen", "advertise", "hidden"),
    [
        ("10.0.0.1:7000", "127.0.0.1:0", "", True),
        ("redis+sentinel://user:secret@redis:6379,other:6379/name", "localhost:7100", "", True),
        ("redis://redis", "0.0.0.0:7100", "host:7100", False),
        ("redis://redis", "10.0.0.2:7100", "", False),
        ("redis://127.0.0.1:6379/0", "127.0.0.1:0", "", False),
        ("[::1]:7000", "127.0.0.1:0", "", False),
        ("unix:/run/d.sock", "127.0.0.1:0", "", False),
    ],
)
def test_sidecar_warns_if_it_announces_an_unreachable_address(
    caplog: pytest.LogCaptureFixture, directory: str, listen: str, advertise: str, hidden: bool
) -> None:
    config = DaemonConfig(node="n", socket_dir=Path("/s"), directory=directory, listen=listen, advertise=advertise)
    main._warn_if_hidden(config)
    assert ("only this machine can reach the sidecar" in caplog.text) == hidden
    assert "secret" not in caplog.text


def test_socket_directory_is_private_to_one_sidecar(tmp_path: Path) -> None:
    place = SocketDir(tmp_path / "a" / "s")
    assert place.path.stat().st_mode & 0o777 == 0o700
    with pytest.raises(ConfigError, match="another sidecar is running"):
        SocketDir(tmp_path / "a" / "s")
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(place.data))
    place.close()
    assert not place.data.exists()
    SocketDir(tmp_path / "a" / "s").close()


def test_invalid_socket_directory_is_refused(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir(mode=0o755)
    with pytest.raises(ConfigError, match=r"mode is 0755.*chmod 700"):
        SocketDir(shared)
    shared.chmod(0o700)
    (shared / "memory.sock").write_text("precious")
    with pytest.raises(ConfigError, match="another kind of file"):
        SocketDir(shared)
    assert (shared / "memory.sock").read_text() == "precious"
    with pytest.raises(ConfigError, match="at most 107"):
        SocketDir(tmp_path / ("x" * 100))
    with pytest.raises(ConfigError, match="cannot be used"):
        SocketDir(shared / "memory.sock")


def test_transfer_listener_binds_its_port_exclusively_and_advertises_the_actual_port_number() -> None:
    port = DataPort("127.0.0.1:0", "")
    number = int(port.listen.rpartition(":")[2])
    assert port.advertised == port.listen == f"127.0.0.1:{number}"
    with socket.socket() as stranger, pytest.raises(OSError, match="in use"):
        stranger.bind(("127.0.0.1", number))
    with pytest.raises(ConfigError, match="in use"):
        DataPort(port.listen, "")
    port.close()
    for listen, advertise, start in (
        ("127.0.0.1:0", "example:0", "example:"),
        ("127.0.0.1:0", "example:7", "example:7"),
        ("[::1]:0", "", "[::1]:"),
    ):
        port = DataPort(listen, advertise)
        assert port.advertised.startswith(start)
        assert not port.advertised.endswith(":0")
        port.close()
