"""The daemon as a process: how it refuses to start, how it is found, how it stops, and what it leaves behind: nothing."""

from __future__ import annotations

import asyncio
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.daemon.membership import announcer
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.proto.codec import rpc
from kvferry.types import Role
from tests.kvstore.daemon.local_sidecars import daemons
from tests.support.daemons import ROOT, Daemon, Worker, directory_server, eventually, is_alive, rank_info, worker_info
from tests.support.redis_server import RedisServer

CANNOT = "cannot announce this node"


@asynccontextmanager
async def daemon_and_directory(folder: Path) -> AsyncIterator[tuple[Daemon, EmbeddedDirectory]]:
    path = folder / "directory.sock"
    async with directory_server(path) as directory:
        daemon = Daemon("n", folder, f"unix:{path}")
        try:
            yield daemon, directory
        finally:
            await daemon.close()


def refusal(*flags: str) -> str:
    """Start a daemon that cannot start; its one line."""
    command = [sys.executable, "-m", "kvferry.cli", "daemon", "--node=n", "--directory=unix:/nowhere/d.sock", *flags]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2, done.stderr
    lines = [line for line in done.stderr.splitlines() if line.startswith("kvferry:")]
    assert len(lines) == 1, done.stderr
    assert "Traceback" not in done.stderr
    return lines[0]


async def stops_and_withdraws_at_once(folder: Path) -> bool:
    """One life of the daemon, which leaves nothing."""
    async with daemon_and_directory(folder) as (daemon, directory):
        await daemon.ready(directory)
        async with Worker(daemon.socket_dir, rank_info()) as worker:
            over = asyncio.create_task(worker.over())
            before = time.monotonic()
            assert await daemon.stop() == 0
            at_once = time.monotonic() - before < 2.0
            with pytest.raises(PeerUnavailableError, match="is stopping"):
                await over
        withdrawn = await directory.nodes() == ()
        assert list(daemon.socket_dir.iterdir()) == []
        assert "Traceback" not in daemon.log.read_text()
        return at_once and withdrawn


async def test_sidecar_stops_promptly_deregisters_and_leaves_no_files(tmp_path: Path) -> None:
    for _ in range(3):  # the machine may stand still for longer than either may take
        if await stops_and_withdraws_at_once(tmp_path):
            return
    pytest.fail("it was late three times")


async def test_frozen_sidecar_is_detected_even_after_a_long_idle_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pings that tell it come faster here, so that several go unanswered by anything but pings before it stops."""
    monkeypatch.setattr(rpc, "_OPTIONS", (("grpc.keepalive_time_ms", 1_000), *rpc._OPTIONS))
    async with daemon_and_directory(tmp_path) as (daemon, directory):
        await daemon.ready(directory)
        async with Worker(daemon.socket_dir, worker_info()) as worker:
            over = asyncio.create_task(worker.over())
            await asyncio.sleep(4.5)
            assert not over.done()
            daemon.process.send_signal(signal.SIGSTOP)
            stopped = time.monotonic()
            with pytest.raises(PeerUnavailableError, match="ping"):
                await over
            assert time.monotonic() - stopped < 30  # and not after a minute


async def test_sockets_of_a_killed_sidecar_are_reused_but_not_those_of_a_live_one(tmp_path: Path) -> None:
    async with daemon_and_directory(tmp_path) as (daemon, directory):
        first = await daemon.ready(directory)
        line = await asyncio.to_thread(refusal, f"--socket-dir={daemon.socket_dir}")
        assert f"another sidecar is running in {daemon.socket_dir}" in line
        daemon.kill()
        assert len(list(daemon.socket_dir.iterdir())) >= 2
        daemon.start()
        second = await daemon.ready(directory)
        assert second.address.incarnation != first.address.incarnation
        async with Worker(daemon.socket_dir, worker_info()):
            pass


async def test_sidecar_updates_the_directory_at_once_when_its_worker_attaches_or_detaches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(announcer, "ANNOUNCE_SECONDS", 1000.0)  # so that nothing but the change itself is told
    monkeypatch.setattr(announcer, "TTL_SECONDS", 1000.0)
    async with daemons(tmp_path, "n") as (directory, (daemon,)):

        async def shows(role: Role | None) -> bool:
            return [node.worker and node.worker.role for node in await directory.nodes() if node.sidecar] == [role]

        async with Worker(daemon.socket_dir, worker_info(Role.DECODE)) as worker:
            await eventually(lambda: shows(Role.DECODE), "the worker")
            assert [node.worker and node.worker.layout for node in await directory.nodes() if node.sidecar] == [worker.layout]
        await eventually(lambda: shows(None), "no worker")


async def test_sidecar_recovers_when_the_directory_returns(tmp_path: Path) -> None:
    async def said(daemon: Daemon) -> bool:
        return CANNOT in daemon.log.read_text()

    async with directory_server(tmp_path / "directory.sock") as later:
        daemon = Daemon("m", tmp_path, f"unix:{tmp_path / 'other.sock'}")
        try:
            await eventually(lambda: said(daemon), "that it cannot announce", 60)
            await asyncio.sleep(1.5)  # it goes on trying, without a word
            assert await later.nodes() == ()
            async with directory_server(tmp_path / "other.sock") as other:
                await daemon.ready(other)
            assert daemon.log.read_text().partition("announced again")[0].count(CANNOT) == 1
        finally:
            await daemon.close()


async def test_sidecar_registers_again_after_redis_is_flushed_or_crashes(tmp_path: Path) -> None:
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (apt-get install redis-server)")
    server = RedisServer(tmp_path)
    directory = RedisDirectory(server.url)
    daemon = Daemon("n", tmp_path, server.url)

    async def lists(*names: str) -> bool:
        try:
            return [node.address.node for node in await directory.nodes()] == [*names]
        except PeerUnavailableError:
            return False

    try:
        await eventually(lambda: lists("n"), "announced", 60)
        await directory.withdraw((await directory.nodes())[0].address)
        await eventually(lambda: lists("n"), "announced again")
        server.kill()
        await asyncio.sleep(1.2)
        assert daemon.process.poll() is None
        server.start()
        await eventually(lambda: lists("n"), "announced to the new Redis")
        assert await daemon.stop() == 0
        await eventually(lists, "withdrawn")
    finally:
        await daemon.close()
        await directory.close()
        server.kill()


def test_occupied_port_is_a_one_line_error_and_leaves_no_files(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        for flag in ("--listen", "--data-listen"):
            line = refusal(f"--socket-dir={tmp_path / 's'}", f"{flag}=127.0.0.1:{port}", "--pool-bytes=1MiB")
            assert f"cannot listen on 127.0.0.1:{port}" in line
            assert f"the port is in use. Choose another {flag}" in line
            assert list((tmp_path / "s").iterdir()) == []


def test_oversized_arena_is_a_one_line_error_with_both_sizes(tmp_path: Path) -> None:
    line = refusal(f"--socket-dir={tmp_path / 's'}", "--pool-bytes=100TiB")
    assert "needs 104857600.0 MiB" in line
    assert "--pool-bytes" in line
    line = refusal(f"--socket-dir={tmp_path / 's'}", "--pool-bytes=100TiB", "--arena-dir=/dev/shm")
    assert "are free on that mount" in line
    assert list((tmp_path / "s").iterdir()) == []


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--listen=0.0.0.0:0"], "--advertise"),
        (["--data-listen=[::]:0"], "--data-advertise"),
        (["--data-listen=nonsense"], "--data-listen cannot be 'nonsense'"),
        (["--directory=nonsense"], "redis://"),
        (["--directory=http://x"], "--directory-listen"),
    ],
)
def test_invalid_settings_are_one_line_errors(tmp_path: Path, flags: list[str], message: str) -> None:
    assert message in refusal(f"--socket-dir={tmp_path / 's'}", "--pool-bytes=1MiB", *flags)


def test_sidecar_can_be_stopped_while_it_allocates_memory(tmp_path: Path) -> None:
    code = (
        "import sys, time\n"
        "from kvferry.cli import main\n"
        "from kvferry.kvstore.daemon.pools import memory\n"
        "memory.create_arena = lambda *_, **__: (print('taking', flush=True), time.sleep(600))\n"
        f"sys.exit(main(['daemon', '--node=n', '--directory=unix:/nowhere/d.sock', '--socket-dir={tmp_path / 's'}']))\n"
    )
    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"taking\n"
        process.terminate()
        _, log = process.communicate(timeout=120)
    assert process.returncode == 0, log
    assert b"Traceback" not in log
    assert list((tmp_path / "s").iterdir()) == []


def test_sidecar_exits_with_its_parent_process(tmp_path: Path) -> None:
    flags = ["daemon", "--node=n", "--directory=unix:/nowhere/d.sock", f"--socket-dir={tmp_path / 's'}", "--pool-bytes=1MiB"]
    code = (
        "import subprocess, sys, time\n"
        f"child = subprocess.Popen([sys.executable, '-m', 'kvferry.cli', *{[*flags, '--die-with-parent']!r}])\n"
        "print(child.pid, flush=True)\n"
        "time.sleep(60)\n"
    )
    parent = subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert parent.stdout is not None
    child = int(parent.stdout.readline())
    control = tmp_path / "s" / "control.sock"
    wait_until(control.exists)
    parent.kill()
    parent.wait()
    parent.stdout.close()
    wait_until(lambda: not is_alive(child))
    assert not control.exists()


def wait_until(condition) -> None:  # type: ignore[no-untyped-def]
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)
