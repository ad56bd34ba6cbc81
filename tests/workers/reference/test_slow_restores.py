"""The engine over a real daemon whose sources take their time: others go on, and what comes too late is let go."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path as FilePath

import pytest
import torch

from kvferry.common.protocol.generation import SamplingParams
from kvferry.config import PathPolicy
from kvferry.control import Acquire, DecodeWork, PrefillWork
from kvferry.errors import CancelledByCallerError, PeerUnavailableError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.proto.codec import api
from kvferry.types import Epoch, GrantId, RequestId, decode_owner, prefill_owner
from kvferry.workers.attachment import Attachment, DaemonBlocks, keep_attached
from kvferry.workers.reference.engine import Engine, EngineLimits
from kvferry.workers.reference.kv_cache import KvCache, layout_of
from kvferry.workers.reference.loader import load_model
from kvferry.workers.reference.paged_attention import ATTENTION
from tests.support.daemons import FINGERPRINT, LocalDaemon, all_free, directory_server, eventually, worker_info
from tests.support.tiny_models import tiny_llama
from tests.workers.reference.engine_rig import Recorder

LONG = SamplingParams(max_tokens=900, ignore_eos=True)
PROMPT = tuple(range(20))
OTHER = tuple(range(20, 40))


@dataclass
class Running:
    """An engine in its thread, its daemon, and one sequence that is generating. ``go`` lets the daemon's source answer."""

    engine: Engine
    daemon: LocalDaemon
    asked: asyncio.Event
    go: asyncio.Event
    generating: Recorder

    async def gets_tokens(self) -> None:
        before = len(self.generating.tokens)

        async def more() -> bool:
            return len(self.generating.tokens) > before + 3

        await eventually(more, "tokens of the running sequence")


@pytest.fixture
async def running(tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    asked = asyncio.Event()
    go = asyncio.Event()

    async def bring(_: PeerReader, __: Sequence[BlockKey], stored: int, ___: Namespace) -> int:
        asked.set()
        await go.wait()
        return stored

    monkeypatch.setattr(PeerReader, "bring", bring)
    model = load_model(tiny_llama(tmp_path / "model", 0), torch.float32, ATTENTION, 1)
    layout = layout_of(model, 8)
    attachment: asyncio.Future[Attachment] = asyncio.get_running_loop().create_future()

    async def attached(new: Attachment) -> None:
        attachment.set_result(new)

    async def detached(_: PeerUnavailableError) -> None:
        return

    async with directory_server(tmp_path / "d"):
        daemon = LocalDaemon("a", tmp_path, f"unix:{tmp_path / 'd'}", PathPolicy.AUTO, 128 * layout.block_bytes)
        await daemon.start()
        tie = asyncio.create_task(keep_attached(daemon.socket_dir, worker_info(layout=layout), attached, detached))
        tied = await attachment
        blocks = DaemonBlocks(tied, asyncio.get_running_loop())
        limits = EngineLimits(chunk_tokens=64, max_sequences=8, context=1024)
        engine = Engine(model, KvCache(tied.attached.layout, tied.arena.array), blocks, limits, FINGERPRINT)
        stop = threading.Event()
        thread = threading.Thread(target=engine.run, args=(stop,))
        thread.start()
        try:
            request = RequestId("running")
            generating = Recorder()
            held = await tied.ask(api.ACQUIRE, Acquire(decode_owner(request), (), layout.blocks_for(len(PROMPT))))
            work = DecodeWork(request, NO_NAMESPACE, (*PROMPT, 1), len(PROMPT), LONG, GrantId(1), Epoch(1))
            engine.decode(work, held.blocks, generating)
            yield Running(engine, daemon, asked, go, generating)
            engine.cancel(decode_owner(request), CancelledByCallerError("the test is over"))
            await eventually(lambda: all_free(daemon), "free")
        finally:
            stop.set()
            engine.wake()
            await asyncio.to_thread(thread.join)
            tie.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await tie
            tied.arena.close()
            await daemon.close()


async def test_running_sequence_gets_tokens_while_blocks_are_restored(running: Running) -> None:
    slow = Recorder()
    running.engine.prefill(PrefillWork(RequestId("slow"), NO_NAMESPACE, OTHER, LONG, None), slow)
    await running.asked.wait()
    await running.gets_tokens()
    assert not slow.tokens
    running.go.set()

    async def answered() -> bool:
        return bool(slow.tokens)

    await eventually(answered, "the first token")
    assert not running.generating.over, "it was there all the time"
    running.engine.cancel(prefill_owner(RequestId("slow")), CancelledByCallerError("the test is over"))


async def test_request_that_leaves_during_a_restore_holds_no_blocks(running: Running) -> None:
    slow = Recorder()
    running.engine.prefill(PrefillWork(RequestId("slow"), NO_NAMESPACE, OTHER, LONG, None), slow)
    await running.asked.wait()
    running.engine.cancel(prefill_owner(RequestId("slow")), CancelledByCallerError("left"))
    await running.gets_tokens()
    assert isinstance(slow.error, CancelledByCallerError), "it need not wait for the source"
    running.go.set()
    await running.gets_tokens()
