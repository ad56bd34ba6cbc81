"""The worker's calls end in every order of events, and the engine is told each time."""

from __future__ import annotations

import asyncio
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvferry.common.protocol.generation import FinishReason, SamplingParams, Token
from kvferry.config import WorkerConfig
from kvferry.control import DecodeWork, PrefillWork
from kvferry.errors import (
    ConfigError,
    FingerprintMismatchError,
    KvferryError,
    OverloadedError,
    PeerUnavailableError,
    StaleGrantError,
)
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.keys import Fingerprint, Namespace
from kvferry.layout import DType, Layout
from kvferry.transfer.send.doorbell import Kind
from kvferry.types import BlockId, Epoch, GrantId, Incarnation, NodeAddress, NodeId, OwnerId, RequestId, Role
from kvferry.workers.reference import main
from kvferry.workers.reference.sequence import Listener
from kvferry.workers.reference.service import WorkerService

REQUEST = RequestId("r")
PAGES = [PagesReady(0, 2, 0, 1), PagesReady(0, 1, 1, 2), PagesReady(1, 1, 1, 2)]


class OneTokenEngine:
    """Answers each prompt with a token that is the last."""

    fingerprint = Fingerprint("m", "r", "float32")

    def __init__(self) -> None:
        self.cancelled: list[OwnerId] = []

    def prefill(self, _: PrefillWork, listener: Listener) -> None:
        listener.on_blocks((BlockId(0),))
        listener.on_token(Token(1, finish=FinishReason.STOP), 0)

    def cancel(self, owner: OwnerId, _: KvferryError) -> None:
        self.cancelled.append(owner)


class PagesEngine(OneTokenEngine):
    """Writes a cached prefix and two layers from a thread, as fast as it can, then answers; the token is not the last."""

    def prefill(self, _: PrefillWork, listener: Listener) -> None:
        def run() -> None:
            listener.on_blocks((BlockId(0),))
            for pages in PAGES:
                listener.on_pages(pages)
            listener.on_token(Token(1), 0)

        threading.Thread(target=run).start()


class Doorbell:
    """Takes ``room`` announcements; keeps their pushes, spans and kinds."""

    def __init__(self) -> None:
        self.room = 1000
        self.rung: list[tuple[int, ...]] = []

    def ring(self, *announcement: int) -> bool:
        if len(self.rung) == self.room:
            return False
        self.rung.append(announcement)
        return True


class SlowAttachment:
    """What it is asked takes until ``go`` is set, its own cancellation too."""

    def __init__(self) -> None:
        self.go = asyncio.Event()
        self.released: list[OwnerId] = []
        self.doorbell = Doorbell()
        self.daemon = "daemon d"

    def new_push(self) -> int:
        return 1

    async def push(self, *_: object) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await self.go.wait()

    async def await_grant(self, *_: object) -> tuple[BlockId, ...]:
        raise StaleGrantError("gone")

    async def release(self, owner: OwnerId) -> None:
        await self.go.wait()
        self.released.append(owner)


class Call:
    def remaining_seconds(self) -> float:
        return 10.0


def _service(engine: OneTokenEngine | None = None) -> tuple[WorkerService, OneTokenEngine, SlowAttachment]:
    service = WorkerService(Role.BOTH)
    engine = engine or OneTokenEngine()
    attachment = SlowAttachment()
    attach: Any = service.attach
    attach(engine, attachment)
    return service, engine, attachment


async def _cancel_in_its_end(ending: asyncio.Task[Any]) -> None:
    """Cancel a call that is past its last answer and waits for something of its own."""
    await asyncio.sleep(0.05)
    assert not ending.done()
    ending.cancel()
    await asyncio.sleep(0.05)


def _work() -> PrefillWork:
    layout = Layout(layers=1, tensors=2, heads=1, head_dim=8, dtype=DType.FLOAT32, block_tokens=4)
    grant = Grant(grant=GrantId(1), epoch=Epoch(1), request=REQUEST, blocks=(BlockId(0),), tokens=3, cached_tokens=0)
    address = NodeAddress(NodeId("n"), Incarnation("i"))
    ticket = Ticket(grant, address, DataEndpoint("h", "/nowhere", "127.0.0.1:1"), layout, Fingerprint("m", "r", "float32"))
    return PrefillWork(REQUEST, Namespace(""), (1, 2, 3), SamplingParams(), ticket)


async def test_prefill_request_with_another_models_fingerprint_is_refused() -> None:
    """A router may send them that has not heard of a new worker at an old address."""
    service, _, _ = _service()
    call: Any = Call()
    with pytest.raises(FingerprintMismatchError, match="revision: r here, old there"):
        await anext(service.prefill(replace(_work(), fingerprint=Fingerprint("m", "old", "float32")), call))


async def test_cancellation_while_a_call_is_finishing_leaks_no_blocks() -> None:
    service, engine, attachment = _service()
    call: Any = Call()
    answers: Any = service.prefill(_work(), call)
    assert (await anext(answers)).output.finish is FinishReason.STOP
    ending = asyncio.create_task(anext(answers))
    await _cancel_in_its_end(ending)
    attachment.go.set()
    await asyncio.gather(ending, return_exceptions=True)
    assert engine.cancelled == ["r/prefill"]


async def test_blocks_reserved_for_a_decode_that_never_starts_are_freed_even_if_the_call_is_cancelled() -> None:
    service, _, attachment = _service()
    call: Any = Call()
    work = DecodeWork(REQUEST, Namespace(""), (1, 2, 3), 2, SamplingParams(), GrantId(1), Epoch(1))
    tokens: Any = service.decode(work, call)
    ending = asyncio.create_task(anext(tokens))
    await _cancel_in_its_end(ending)
    attachment.go.set()
    with pytest.raises(asyncio.CancelledError):
        await ending
    await asyncio.sleep(0.05)
    assert attachment.released == ["r/decode"]


async def test_blocks_that_arrive_after_the_worker_stops_are_released_and_not_decoded() -> None:
    service, engine, attachment = _service()
    attachment.go.set()

    async def await_grant(*_: object) -> tuple[BlockId, ...]:
        service.detach()
        return (BlockId(0),)

    vars(attachment)["await_grant"] = await_grant
    vars(engine)["decode"] = lambda *_: pytest.fail("the engine has ended its steps")
    call: Any = Call()
    work = DecodeWork(REQUEST, Namespace(""), (1, 2, 3), 2, SamplingParams(), GrantId(1), Epoch(1))
    tokens: Any = service.decode(work, call)
    with pytest.raises(PeerUnavailableError):
        await anext(tokens)
    assert attachment.released == ["r/decode"]


async def test_engine_thread_notifies_the_sidecar_of_computed_kv_while_the_event_loop_is_busy() -> None:
    service, _, attachment = _service(PagesEngine())
    attachment.go.set()
    call: Any = Call()
    answers: Any = service.prefill(_work(), call)
    first = asyncio.create_task(anext(answers))
    await asyncio.sleep(0)  # the engine has its work
    for _ in range(6000):  # and the event loop does nothing else meanwhile
        if len(attachment.doorbell.rung) == 4:
            break
        time.sleep(0.01)  # noqa: ASYNC251
    assert attachment.doorbell.rung == [
        *[(1, pages.first_layer, pages.layers, pages.first_token, pages.tokens, Kind.PAGES) for pages in PAGES],
        (1, 0, 0, 0, 0, Kind.LAST),
    ]
    assert (await first).output.token_id == 1
    await answers.aclose()


@pytest.mark.parametrize("room", range(4))
async def test_full_notification_queue_to_the_sidecar_fails_the_handoff_but_not_the_engine(room: int) -> None:
    service, engine, attachment = _service(PagesEngine())
    attachment.doorbell.room = room
    attachment.go.set()
    call: Any = Call()
    answers: Any = service.prefill(_work(), call)

    async def answer() -> None:
        async for _ in answers:
            pass

    with pytest.raises(OverloadedError, match="its doorbell is full"):
        await asyncio.wait_for(answer(), 30)
    assert len(attachment.doorbell.rung) == room, "nothing is announced after what was lost"
    assert engine.cancelled == ["r/prefill"]


def test_worker_does_not_announce_a_wildcard_address() -> None:
    with pytest.raises(ConfigError, match="--advertise"):
        main.run(WorkerConfig(role=Role.DECODE, socket_dir=Path("/nowhere"), model="/nowhere", listen="0.0.0.0:7300"))
