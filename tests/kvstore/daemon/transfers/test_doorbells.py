"""Doorbells between real workers and daemons: late, early, hostile and dead ringers."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.control import PushOpen
from kvferry.errors import KvferryError, PeerUnavailableError, ProtocolError
from kvferry.kvstore.arena import attach_arena
from kvferry.kvstore.daemon.transfers import push_queues as announced
from kvferry.proto.codec import api
from kvferry.transfer.send.doorbell import Kind
from kvferry.types import OwnerId
from tests.support.daemons import ROOT, LocalDaemon, Worker, all_free, directory_server, eventually, worker_info

S = OwnerId("s")


@pytest.fixture
async def daemons(tmp_path: FilePath) -> AsyncIterator[tuple[LocalDaemon, LocalDaemon]]:
    """Source and target."""
    socket = tmp_path / "directory.sock"
    async with directory_server(socket):
        source, target = (LocalDaemon(name, tmp_path, f"unix:{socket}", PathPolicy.AUTO, 64 << 10) for name in ("p", "d"))
        await source.start()
        await target.start()
        yield source, target
        for daemon in (source, target):
            await daemon.close()


async def _is_detached(daemon: LocalDaemon) -> bool:
    return daemon.node.doorbell() is None


async def _hands_off(source: LocalDaemon, target: LocalDaemon, prefill: Worker, decode: Worker, name: str) -> None:
    """A correct hand-off arrives equal."""
    ticket = await target.open_grant(name, 9)
    blocks = (await prefill.acquire(OwnerId(name), 3)).blocks
    prefill.fill(blocks, seed=4)
    await prefill.push(OwnerId(name), ticket, prefill.layer_by_layer(9, 4))
    theirs = await decode.await_grant(ticket)
    assert np.array_equal(decode.tokens(theirs, 9), prefill.tokens(blocks, 9))


async def test_pages_reported_ready_before_their_transfer_starts_are_still_sent(
    daemons: tuple[LocalDaemon, LocalDaemon], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(announced, "EARLY_SECONDS", 60.0)
    source, target = daemons
    async with Worker(source.socket_dir, worker_info()) as prefill, Worker(target.socket_dir, worker_info()) as decode:
        ticket = await target.open_grant("r", 9)
        blocks = (await prefill.acquire(S, 3)).blocks
        prefill.fill(blocks, seed=5)
        for span in prefill.layer_by_layer(9, 4):
            assert prefill.doorbell.ring(77, span.first_layer, span.layers, span.first_token, span.tokens, Kind.PAGES)
        assert prefill.doorbell.ring(77, 0, 0, 0, 0, Kind.LAST)
        await asyncio.sleep(0.2)
        report = await prefill.call(api.PUSH, PushOpen(77, S, ticket))
        assert report.tokens == 9
        assert np.array_equal(decode.tokens(await decode.await_grant(ticket), 9), prefill.tokens(blocks, 9))


async def test_invalid_report_of_ready_pages_does_not_fail_other_transfers(daemons: tuple[LocalDaemon, LocalDaemon]) -> None:
    source, target = daemons
    async with Worker(source.socket_dir, worker_info()) as prefill, Worker(target.socket_dir, worker_info()) as decode:
        ticket = await target.open_grant("r", 9)
        await prefill.acquire(S, 3)
        call = asyncio.create_task(prefill.call(api.PUSH, PushOpen(500, S, ticket)))
        await asyncio.sleep(0.1)
        for stranger in range(1000, 3000):
            prefill.doorbell.ring(stranger, 2**32 - 1, 2**32 - 1, 2**32 - 1, 2**32 - 1, 2**32 - 1)
        await _hands_off(source, target, prefill, decode, "other")
        prefill.doorbell.ring(500, 0, 2**32 - 1, 0, 9, Kind.PAGES)
        with pytest.raises(ProtocolError, match="has only 3 layers"):
            await call
        with pytest.raises(KvferryError):
            await decode.await_grant(ticket)
        await _hands_off(source, target, prefill, decode, "again")
        with pytest.raises(ProtocolError, match="already used"):
            await prefill.call(api.PUSH, PushOpen(500, S, await target.open_grant("r2", 9)))


async def test_worker_that_corrupts_its_notification_ring_is_disconnected_and_the_next_is_served(
    daemons: tuple[LocalDaemon, LocalDaemon],
) -> None:
    source, target = daemons
    async with Worker(target.socket_dir, worker_info()) as decode:
        async with Worker(source.socket_dir, worker_info()) as prefill:
            ticket = await target.open_grant("r", 9)
            await prefill.acquire(S, 3)
            call = asyncio.create_task(prefill.call(api.PUSH, PushOpen(1, S, ticket)))
            await asyncio.sleep(0.1)
            memory = await asyncio.to_thread(
                attach_arena, source.socket_dir / "memory.sock", prefill.arena.size, prefill.attached.attachment, 5
            )
            os.pwrite(memory.ring_fd, b"\xff" * 8, 64)
            os.eventfd_write(memory.event_fd, 1)
            with pytest.raises(KvferryError, match="doorbell is broken"):
                await prefill.over()
            with pytest.raises(KvferryError):
                await call
            memory.arena.close()
            os.close(memory.ring_fd)
            os.close(memory.event_fd)
        await eventually(lambda: all_free(source), "free", 8.0)
        async with Worker(source.socket_dir, worker_info()) as prefill:
            await _hands_off(source, target, prefill, decode, "next")


async def test_detached_worker_cannot_map_the_arena_even_after_another_worker_attaches(
    daemons: tuple[LocalDaemon, LocalDaemon],
) -> None:
    source, _ = daemons
    async with Worker(source.socket_dir, worker_info()) as first:
        number = first.attached.attachment
        size = first.arena.size
    await eventually(lambda: _is_detached(source), "detached")
    with pytest.raises(PeerUnavailableError, match="while a worker is attached"):
        await asyncio.to_thread(attach_arena, source.socket_dir / "memory.sock", size, number, 5)
    async with Worker(source.socket_dir, worker_info()) as second:
        assert second.attached.attachment != number
        with pytest.raises(PeerUnavailableError, match="another worker has attached"):
            await asyncio.to_thread(attach_arena, source.socket_dir / "memory.sock", size, number, 5)


@pytest.mark.slow
async def test_both_sidecars_free_their_blocks_if_the_sending_worker_is_killed_between_two_layers(
    daemons: tuple[LocalDaemon, LocalDaemon],
) -> None:
    source, target = daemons
    code = (
        "import asyncio, sys; from pathlib import Path\n"
        "from kvferry.config import PathPolicy; from kvferry.control import OpenGrant\n"
        "from kvferry.handoff import PagesReady; from kvferry.proto.codec import api, rpc\n"
        "from kvferry.types import OwnerId, RequestId\n"
        "from tests.support.daemons import Worker, worker_info\n"
        "from tests.support.credentials import join_local_fleet\n"
        "join_local_fleet()\n"
        "async def main():\n"
        "    async with Worker(Path(sys.argv[1]), worker_info()) as worker:\n"
        "        channel = rpc.connect(sys.argv[2])\n"
        "        ticket = await rpc.call(channel, api.OPEN_GRANT, OpenGrant(RequestId('r'), 9, (), 10.0), 10, 'd')\n"
        "        await worker.acquire(OwnerId('s'), 3)\n"
        "        push = worker.push(OwnerId('s'), ticket, [PagesReady(0, 1, 0, 9)], asyncio.Event())\n"
        "        running = asyncio.create_task(push)\n"
        "        await asyncio.sleep(0.3)\n"
        "        print('rung', flush=True)\n"
        "        await running\n"
        "asyncio.run(main())\n"
    )
    assert target.info is not None
    async with Worker(target.socket_dir, worker_info()) as decode:
        command = [sys.executable, "-c", code, str(source.socket_dir), target.info.control]
        process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=subprocess.PIPE)
        assert process.stdout is not None
        assert await process.stdout.readline() == b"rung\n"
        process.send_signal(signal.SIGKILL)
        await process.wait()
        await eventually(lambda: all_free(source), "free", 8.0)
        await eventually(lambda: all_free(target), "free", 8.0)
        async with Worker(source.socket_dir, worker_info()) as prefill:
            await _hands_off(source, target, prefill, decode, "next")


async def test_repeatedly_attaching_and_detaching_workers_leaks_no_doorbell_rings_or_threads(
    daemons: tuple[LocalDaemon, LocalDaemon],
) -> None:
    source, _ = daemons

    async def attach_once() -> None:
        async with Worker(source.socket_dir, worker_info()):
            pass
        await eventually(lambda: _is_detached(source), "detached")

    def held() -> tuple[int, int]:
        gc.collect()
        bells = sum(thread.name == "kvferry-bells" for thread in threading.enumerate())
        rings = FilePath("/proc/self/maps").read_text().count("kvferry-doorbell")
        return bells, rings

    bells_before, rings_before = held()  # of tests before this one
    for _ in range(8):
        await attach_once()

    async def only_the_last_is_left() -> bool:
        bells, rings = held()
        # A daemon keeps what it closed last until it closes the next.
        return bells <= bells_before and rings <= rings_before + 1

    await eventually(only_the_last_is_left, "gone")
