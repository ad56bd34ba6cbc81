"""The worker's tie to a daemon that stops answering: given up as a whole, and made anew once nothing of the old one is used."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from pathlib import Path as FilePath
from typing import Any

import pytest

from kvferry.control import Acquire, Seal
from kvferry.errors import PeerUnavailableError, ProtocolError
from kvferry.keys import BlockKey
from kvferry.proto.codec import api
from kvferry.types import OwnerId
from kvferry.workers import attachment as attachment_module
from kvferry.workers.attachment import Attachment, keep_attached
from tests.support.daemons import StoreDaemon, all_free, directory_server, eventually, open_store, worker_info


async def test_keys_that_the_directory_would_refuse_are_not_stored(tmp_path: FilePath) -> None:
    attachments = asyncio.Queue[Attachment]()
    async with directory_server(tmp_path / "d") as directory:
        daemon = StoreDaemon("a", tmp_path, f"unix:{tmp_path / 'd'}")
        tie = asyncio.create_task(
            keep_attached(daemon.socket_dir, worker_info(), attachments.put, asyncio.Queue[Any]().put, open_store)
        )
        try:
            await daemon.ready(directory)
            attached = await attachments.get()
            held = await attached.ask(api.ACQUIRE, Acquire(OwnerId("held"), (), 1))
            with pytest.raises(ProtocolError, match="block key must have 16 bytes"):
                await attached.ask(api.SEAL, Seal(OwnerId("held"), held.blocks, (BlockKey(b"short"),)))
            attached.arena.close()
        finally:
            tie.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await tie
            await daemon.close()


async def test_worker_reconnects_after_a_sidecar_timeout_and_leaks_no_blocks(
    tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    attachments: list[Attachment] = []
    lost: list[PeerUnavailableError] = []
    engine_is_through = asyncio.Event()

    async def attached(new: Attachment) -> None:
        attachments.append(new)

    async def detached(error: PeerUnavailableError) -> None:
        lost.append(error)
        await engine_is_through.wait()

    async def has_attached(times: int) -> bool:
        return len(attachments) == times

    async with directory_server(tmp_path / "d") as directory:
        daemon = StoreDaemon("a", tmp_path, f"unix:{tmp_path / 'd'}")
        tie = asyncio.create_task(keep_attached(daemon.socket_dir, worker_info(), attached, detached, open_store))
        try:
            await daemon.ready(directory)
            await eventually(lambda: has_attached(1), "attached")
            await attachments[0].ask(api.ACQUIRE, Acquire(OwnerId("held"), (), 2))
            daemon.process.send_signal(signal.SIGSTOP)
            with monkeypatch.context() as patched:
                patched.setattr(attachment_module, "_CALL_SECONDS", 0.5)
                with pytest.raises(PeerUnavailableError):
                    await attachments[0].release(OwnerId("held"))
            daemon.process.send_signal(signal.SIGCONT)
            await eventually(lambda: all_free(daemon), "what the old attachment held is free")
            await asyncio.sleep(0.5)  # it would attach again within 0.2 s
            assert len(lost) == 1
            assert len(attachments) == 1, "not while a step of the old attachment may still write"
            engine_is_through.set()
            await eventually(lambda: has_attached(2), "attached again")
            await attachments[1].ask(api.ACQUIRE, Acquire(OwnerId("held"), (), 2))
        finally:
            daemon.process.send_signal(signal.SIGCONT)
            tie.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await tie
            for one in attachments:
                one.arena.close()
            await daemon.close()
