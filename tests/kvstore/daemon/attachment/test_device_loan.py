"""A rank lends its cache to a real sidecar on the no-op verbs provider, and learns when that sidecar can no longer write it."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from kvferry.kvstore.device_export import ACCEPTED, MAX_FDS, REQUEST, SOCKET_NAME, Description, Loan, export_to_sidecar
from kvferry.workers.device.cache_map import map_cache
from kvferry.workers.handoff.direct.dmabufs import Export
from tests.fakes.dmabufs import MemfdDevice
from tests.support import linux
from tests.support.daemons import LAYOUT, Daemon, Worker, directory_server, worker_info

CACHE = replace(LAYOUT, layers=MAX_FDS // 2 + 1, blocks=4)
INFO = replace(worker_info(layout=CACHE), target="")


@pytest.fixture
def lend():
    """Return a function that exports a cache with more allocations than fit in one message."""
    with contextlib.closing(MemfdDevice()) as device:
        cache = map_cache(device, device.allocate_pages(CACHE, 2 * CACHE.layers), CACHE)
        assert len(cache.allocations) > MAX_FDS
        yield lambda directory, session: asyncio.to_thread(Export, device, cache, directory, session)


@pytest.fixture
async def daemon(tmp_path):
    async with directory_server(tmp_path / "directory.sock") as directory:
        within = sys.executable, "-m", "tests.support.noop_daemon", str(tmp_path)
        started = Daemon("d", tmp_path, f"unix:{tmp_path}/directory.sock", pool_bytes=CACHE.pool_bytes, within=within)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(started.close)
            await started.ready(directory)
            worker = await stack.enter_async_context(contextlib.AsyncExitStack())
            started.session = (await worker.enter_async_context(Worker(started.socket_dir, INFO))).attached.attachment
            started.detach = worker.aclose
            yield started


def has_device_descriptors(daemon):
    return any("device-kv" in os.path.realpath(path) for path in Path(f"/proc/{daemon.process.pid}/fd").iterdir())


async def ends(future, seconds=30.0):
    done, _ = await asyncio.wait([asyncio.wrap_future(future)], timeout=seconds)
    return bool(done)


async def test_gpu_memory_is_released_on_request_and_when_the_session_ends(daemon, lend):
    assert await ends((await lend(daemon.socket_dir, daemon.session)).close())
    assert not has_device_descriptors(daemon)
    with await asyncio.to_thread(export_to_sidecar, daemon.socket_dir, daemon.session, 0, 0, CACHE.blocks) as send_only:
        await daemon.detach()
        assert await asyncio.to_thread(send_only.recv, 1) != ACCEPTED
    async with Worker(daemon.socket_dir, INFO) as worker:
        forgotten = await lend(daemon.socket_dir, worker.attached.attachment)
    async with Worker(daemon.socket_dir, INFO) as worker:
        with pytest.raises(OSError, match="does not belong to the attached worker"):
            await lend(daemon.socket_dir, daemon.session)
        assert await ends(forgotten.close())
        assert await ends((await lend(daemon.socket_dir, worker.attached.attachment)).close())


async def test_frozen_sidecar_keeps_gpu_memory_registered_until_it_resumes_or_dies(daemon, lend):
    for release in (signal.SIGCONT, signal.SIGKILL):
        export = await lend(daemon.socket_dir, daemon.session)
        daemon.process.send_signal(signal.SIGSTOP)
        await asyncio.to_thread(os.waitpid, daemon.process.pid, os.WUNTRACED)
        assert not await ends(export.close(), 0.2)
        daemon.process.send_signal(release)
        assert await ends(export.close())


async def test_stopping_sidecar_releases_the_workers_gpu_memory(daemon, lend):
    export = await lend(daemon.socket_dir, daemon.session)
    assert await daemon.stop() == 0
    assert await ends(export.close())
    assert "Traceback" not in daemon.log.read_text()


async def test_invalid_gpu_memory_descriptions_are_refused_with_the_reason(daemon):
    size = CACHE.pool_bytes
    for layout, buffers, pieces, fds, reason in [
        (CACHE, [(0, size)], [(0, size - 1, 0, 0)], [0], "do not tile"),
        (CACHE, [(0, size)], [(1, size - 1, 0, 1), (0, 1, 0, 0)], [0], "do not tile"),
        (CACHE, [(0, size)], [(0, size, 0, 1)], [0], "outside its dma-buf"),
        (CACHE, [(0, size)], [(0, size, 1, 0)], [0], "outside its dma-buf"),
        (CACHE, [(-1, size)], [(0, size, 0, 0)], [0], "invalid offset"),
        (CACHE, [(0, size)], [(0, size, 0, 0)], [0, 0], "2 of 1 dma-bufs"),
        (CACHE, [(0, size)] * 2, [(at, 64, 0, at) for at in range(0, size, 64)], [0, 0], "at most 2048"),
        (CACHE, [(0, size)], "pieces", [0], "cannot read the description"),
        (replace(CACHE, head_dim=4, blocks=8), [(0, size)], [(0, size, 0, 0)], [0], "head_dim"),
    ]:
        with pytest.raises(OSError, match=reason):
            await asyncio.to_thread(Loan, daemon.socket_dir, Description(daemon.session, layout.to_json(), buffers, pieces), fds)


@contextlib.asynccontextmanager
async def fake_sidecar(directory, respond):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(directory / SOCKET_NAME))
        listener.listen()
        listener.settimeout(30)

        def serve():
            with listener.accept()[0] as connection:
                respond(connection)

        serving = asyncio.create_task(asyncio.to_thread(serve))
        yield
        await serving


async def test_gpu_memory_stays_reserved_after_a_disconnect_until_the_sidecar_exits(tmp_path, lend):
    """A killed process may close its sockets before its queue pairs."""

    def accept(connection):
        connection.recv(1)
        pidfd = linux.pidfd_open(process.pid)
        socket.send_fds(connection, [ACCEPTED], [pidfd])
        os.close(pidfd)
        connection.recv(1), connection.recv(1)
        connection.send(ACCEPTED)

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:  # noqa: ASYNC220
        async with fake_sidecar(tmp_path, accept):
            export = await lend(tmp_path, 1)
        assert not await ends(export.close(), 0.2)
    assert await ends(export.close())


async def test_sharing_gpu_memory_with_an_earlier_release_says_that_the_sidecar_is_too_old(tmp_path, lend):
    def refuse(connection):
        socket.recv_fds(connection, REQUEST.size + 1, 1)
        connection.send(b"the dma-buf request is malformed. Check that both run the same kvferry version.")

    with pytest.raises(OSError, match="too old"):
        await lend(tmp_path, 1)
    async with fake_sidecar(tmp_path, refuse):
        with pytest.raises(OSError, match="too old"):
            await lend(tmp_path, 1)
