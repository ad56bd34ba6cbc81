"""The daemon's small parts, each by itself."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import threading
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.config import DaemonConfig
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.handoff import DataEndpoint, Grant, PagesReady
from kvferry.kvstore.arena import attach_arena, create_arena
from kvferry.kvstore.daemon import main, threads
from kvferry.kvstore.daemon.attachment import sockets
from kvferry.kvstore.daemon.attachment.sockets import MemorySocket, SocketDir
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.handoff.data_port import DataPort
from kvferry.kvstore.daemon.membership import announcer as announcer_module
from kvferry.kvstore.daemon.membership.announcer import Announcer
from kvferry.kvstore.daemon.transfers import doorbell as bells
from kvferry.kvstore.daemon.transfers.push_queues import clip_span
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.node import NodeInfo
from kvferry.transfer.native import Doorbell
from kvferry.types import Epoch, GrantId, Incarnation, NodeAddress, NodeId, RequestId
from tests.kvstore.daemon.small_node import WORKER
from tests.support import linux

NODE = NodeInfo(NodeAddress(NodeId("n"), Incarnation("0" * 16)), "127.0.0.1:1", DataEndpoint("h", "/d", "t:1"), None)


@given(
    first=st.integers(0, 30),
    count=st.integers(0, 30),
    layers=st.integers(0, 3),
    cached=st.integers(0, 30),
    owed=st.integers(0, 30),
)
def test_page_range_is_clipped_to_the_tokens_that_the_receiver_still_needs(
    first: int, count: int, layers: int, cached: int, owed: int
) -> None:
    grant = Grant(GrantId(1), Epoch(1), RequestId("r"), (), cached + owed, cached)
    part = clip_span(PagesReady(5, layers, first, count), grant)
    expected = [t for t in range(first, first + count) if cached <= t < cached + owed] if layers else []
    if part is None:
        assert expected == []
    else:
        assert (part.first_layer, part.layers) == (5, layers)
        assert list(range(part.first_token, part.first_token + part.tokens)) == expected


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
    doorbell = (linux.memfd_create("ring"), os.eventfd(0))
    attached: list[tuple[int, tuple[int, int]]] = []
    task = asyncio.create_task(server.run(lambda: attached[-1] if attached else None))
    with pytest.raises(PeerUnavailableError, match="while a worker is attached"):
        await asyncio.to_thread(attach_arena, path, arena.size, 7, 30)
    attached.append((7, doorbell))
    memory = await asyncio.to_thread(attach_arena, path, arena.size, 7, 30)
    theirs = memory.arena
    theirs.array[5] = 9
    assert arena.array[5] == 9
    theirs.close()
    stranger = mock.Mock(size=12, unpack=lambda _: (1, os.getuid() + 1, 0))
    monkeypatch.setattr(sockets, "_PEER_CREDENTIALS", stranger)
    with pytest.raises(PeerUnavailableError, match="own user only"):
        await asyncio.to_thread(attach_arena, path, arena.size, 7, 30)
    for fd in (*doorbell, memory.ring_fd, memory.event_fd):
        os.close(fd)
    task.cancel()
    server.close()
    arena.close()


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
    task = asyncio.create_task(server.run(lambda: None))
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


@pytest.mark.parametrize("lacking", ["descriptors", "threads"])
async def test_worker_attach_fails_with_a_retryable_error_if_the_sidecar_is_out_of_descriptors_or_threads(
    lacking: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[int] = []

    def rung(*descriptors: int) -> Doorbell:
        made.extend(descriptors)
        if lacking == "descriptors":
            raise OSError(errno.EMFILE, "Too many open files")
        return Doorbell(*descriptors)

    def started(_: bells.DoorbellReader) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(bells, "Doorbell", rung)
    node = CachePool(NODE.address, NODE.endpoint, 1 << 20, ManualClock(), cast("Any", None), lambda _: None)
    node.start_reader = started
    with pytest.raises(PeerUnavailableError, match=r"Too many open files|can't start new thread"):
        await node.attach(WORKER)
    for descriptor in made:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(descriptor)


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
