"""Outgoing transfers, against an engine that does what the test says."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from random import Random
from typing import cast

import pytest

from kvferry.clock import ManualClock
from kvferry.errors import (
    CancelledByCallerError,
    InternalError,
    KvferryError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    StaleGrantError,
    Where,
)
from kvferry.handoff import HandoffOutcome, HandoffReport, PagesReady, Ticket
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.transfers import outgoing as pushes_module
from kvferry.kvstore.daemon.transfers.outgoing import OutgoingTransfers
from kvferry.transfer.engine import Engine
from kvferry.transfer.receive.windows import Windows
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.transfer.transport import TrafficClass
from kvferry.types import Incarnation, NodeAddress, NodeId, OwnerId, Path, RequestId, decode_owner
from tests.fakes.transfer_engine import FINGERPRINT, GRANT, HERE, LAYOUT, REPORT, THERE, TICKET, FakeEngine, FakeHandoff

OWNER = OwnerId("s")
ALL = GRANT.tokens
KEYS = [BlockKey(bytes([number])) for number in range(3)]


@dataclass
class World:
    engine: FakeEngine
    store: Store
    life: PoolGeneration
    pushes: OutgoingTransfers
    written: asyncio.Queue[int] = field(default_factory=asyncio.Queue)

    def carry(self, *ends: int, owner: OwnerId = OWNER, ticket: Ticket = TICKET) -> asyncio.Task[HandoffReport]:
        """Start a transfer whose pages are ready up to each of the tokens ``ends``. More can be put into ``written``."""
        self.written = asyncio.Queue()
        for end in ends:
            self.written.put_nowait(end)
        return asyncio.create_task(self.pushes.copy(self.life, owner, ticket, 5.0, TrafficClass.HANDOFF, self.written))


@pytest.fixture
async def world() -> AsyncIterator[World]:
    clock = ManualClock()
    engine = FakeEngine()
    # No grant is opened and nothing received here: windows, regions and receiver are not used.
    store = Store(LAYOUT, FINGERPRINT, GrantNumbers(Random(1)), clock, cast("Windows", None), 0, lambda _: None)
    life = PoolGeneration(cast("Regions", None), store, cast("Engine", engine), cast("Receiver", None))
    store.acquire(OWNER, (), 3)
    yield World(engine, store, life, OutgoingTransfers(HERE, clock))
    engine.handoff.fall_quiet()


async def test_unrenewed_lease_expires_and_frees_its_blocks_once_reads_have_ended(world: World) -> None:
    clock = cast("ManualClock", world.pushes.clock)
    world.store.seal(OWNER, world.store.blocks_of(OWNER), KEYS)
    world.store.release(OWNER)
    hung = OwnerId("migration")
    assert len(world.store.lease(hung, KEYS, 5.0)) == 3
    world.engine.handoff.room.set()
    world.engine.handoff.ends = False
    moving = asyncio.create_task(world.pushes.copy(world.life, hung, TICKET, 60.0, TrafficClass.BACKGROUND))
    await until(lambda: world.engine.handoff.taken)
    assert world.engine.handoff.taken == [PagesReady(0, LAYOUT.layers, 4, 6)]
    assert world.store.expire(world.pushes.owners()) == 5.0
    clock.advance(5.0)
    assert world.store.expire(world.pushes.owners()) is None
    assert world.store.counts().quarantined == 3, "a peer may still read them"
    with pytest.raises(ProtocolError, match="in quarantine"):
        world.store.ask(lambda pool, now: pool.renew(hung, now + 5.0))
    world.engine.handoff.result.set_result(REPORT)
    assert await moving == REPORT
    assert world.store.counts().cached == 3
    world.store.lease(hung, KEYS, 5.0)  # and where nobody reads, they are free at once
    clock.advance(5.0)
    world.store.expire(world.pushes.owners())
    assert world.store.counts().cached == 3


async def turns() -> None:
    """Let tasks begin, and what must not happen happen. For what must, and takes a thread, there is :func:`until`."""
    await asyncio.sleep(0.05)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110  threads tell nobody
            await asyncio.sleep(0.005)


async def test_outgoing_transfer_sends_only_the_requested_pages_and_returns_its_report(world: World) -> None:
    world.engine.handoff.room.set()
    assert await world.carry(4, 8, ALL) == REPORT
    assert world.engine.handoff.taken == [PagesReady(0, LAYOUT.layers, 4, 4), PagesReady(0, LAYOUT.layers, 8, 2)]
    assert world.engine.handoff.finished
    assert world.engine.blocks == world.store.blocks_of(OWNER)
    assert [(r.report, r.outcome) for r in world.pushes.records()] == [(REPORT, HandoffOutcome.COMPLETE)]
    world.pushes.release(OWNER, world.life)
    assert world.store.counts().free == LAYOUT.blocks


async def test_bytes_of_handoffs_and_peer_reads_are_counted_under_the_namespace_of_their_blocks(world: World) -> None:
    acme = Namespace("acme")
    owner = OwnerId("acme's")
    reader = OwnerId("neighbour")
    sent: list[tuple[Namespace, int]] = []
    world.pushes.sent = lambda *told: sent.append(told)
    world.engine.handoff.room.set()
    world.store.release(OWNER)
    world.store.acquire(owner, (), 3, acme)
    await world.carry(ALL, owner=owner)
    assert world.engine.namespace == acme
    world.store.seal(owner, world.store.blocks_of(owner), KEYS)
    world.store.release(owner)
    world.store.lease(reader, KEYS, 5.0)
    world.engine.namespace = NO_NAMESPACE
    await world.pushes.copy(world.life, reader, TICKET, 60.0, TrafficClass.HANDOFF)
    assert world.engine.namespace == acme
    assert sent == [(acme, REPORT.bytes)] * 2


async def test_hand_off_with_a_full_queue_is_retried_and_delays_no_other(world: World) -> None:
    full = world.engine.handoff
    spans = [PagesReady(0, LAYOUT.layers, 4, 4), PagesReady(0, LAYOUT.layers, 8, 2)]
    push = world.carry(8, ALL)
    await until(lambda: full.asked)
    assert full.taken == []
    world.engine.handoff = FakeHandoff()
    world.engine.handoff.room.set()
    world.store.acquire(OwnerId("other"), (), 3)
    assert await world.carry(8, ALL, owner=OwnerId("other")) == REPORT
    assert (full.taken, full.finished) == ([], False)
    full.room.set()
    assert await push == REPORT
    assert full.taken == spans, "in the order in which they were announced"


@pytest.mark.parametrize("how", ["cancel", "release", "worker_left", "engine"])
async def test_blocks_of_an_aborted_send_are_freed_only_after_the_transport_stops_reading_them(world: World, how: str) -> None:
    world.engine.handoff.room.set()
    push = world.carry(8)
    await until(lambda: world.engine.handoff.taken)
    lost = PeerUnavailableError("lost")
    match how:
        case "cancel":
            push.cancel()
        case "release":
            world.pushes.release(OWNER, world.life)
        case "worker_left":
            world.pushes.worker_left(lost)
            world.store.worker_left(lost)
        case "engine":
            world.engine.handoff.failure = lost
            world.written.put_nowait(ALL)
    await until(lambda: world.engine.handoff.aborted_with)
    world.pushes.release(OWNER, world.life)
    await turns()
    assert world.store.counts().quarantined == 3
    assert world.pushes.records() == ()
    world.engine.handoff.fall_quiet()
    world.written.put_nowait(ALL)
    with pytest.raises((KvferryError, asyncio.CancelledError)):
        await push
    await until(world.pushes.records)
    world.store.check_invariants()
    assert world.store.counts().free == LAYOUT.blocks
    [record] = world.pushes.records()
    assert (record.outcome, record.report.bytes) == (HandoffOutcome.FAILED, 7)
    assert record.error is world.engine.handoff.aborted_with


@pytest.mark.parametrize(
    ("failure", "raised"),
    [(PeerUnavailableError("no", where=Where(path=Path.SHM)), PeerUnavailableError), (OSError("x"), OSError)],
)
async def test_handoff_that_fails_to_start_records_its_error_and_leaks_no_blocks(
    world: World, failure: Exception, raised: type[Exception]
) -> None:
    world.engine.failure = failure
    with pytest.raises(raised):
        await world.carry(ALL)
    await until(world.pushes.records)
    [record] = world.pushes.records()
    assert isinstance(record.error, (PeerUnavailableError, InternalError))
    assert record.report.bytes == 0
    world.pushes.release(OWNER, world.life)
    assert world.store.counts().free == LAYOUT.blocks


async def test_outgoing_handoff_is_refused_if_it_has_no_blocks_or_duplicates_another(world: World) -> None:
    with pytest.raises(ProtocolError, match="holds 0 blocks"):
        await world.carry(ALL, owner=OwnerId("nobody"))
    push = world.carry()
    await turns()
    with pytest.raises(ProtocolError, match="already has a hand-off"):
        await world.carry(ALL)
    push.cancel()


async def test_blocks_that_a_peer_may_be_writing_are_not_handed_off(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their quarantine would end with the hand-off, and not when the last write has landed."""
    windows = Restless()
    monkeypatch.setattr(world.store._ledger, "windows", windows)
    grant = world.store.open_grant(RequestId("x"), 10, (), 5.0)
    owner = decode_owner(grant.request)
    with pytest.raises(StaleGrantError, match="has not been awaited"):
        await world.carry(owner=owner)
    assert world.store.revoke(grant.grant, grant.epoch, CancelledByCallerError("the client left"))
    with pytest.raises(ProtocolError, match="holds 0 blocks"):
        await world.carry(owner=owner)
    world.pushes.release(owner, world.life)
    assert world.store.counts().quarantined == 3
    world.store.quiet(grant.grant, grant.epoch)
    assert world.store.counts().quarantined == 0


class Restless:
    """A write is landing in every window when it is closed."""

    def open_window(self, *_: object) -> None:
        pass

    def close_window(self, _: int) -> bool:
        return False


async def test_outgoing_transfer_fails_at_once_if_the_peer_dies_before_its_acknowledgement(world: World) -> None:
    world.engine.handoff.fall_quiet()
    world.engine.handoff.room.set()
    world.engine.handoff.ends = False
    push = world.carry(ALL)
    await turns()
    world.engine.handoff.result.set_exception(PeerUnavailableError("the peer died"))
    with pytest.raises(PeerUnavailableError, match="the peer died"):
        await push
    assert str(world.pushes.records()[0].error) == "the peer died [elapsed=0.000s]"  # of the test's clock


async def test_handoff_history_keeps_the_latest_100_entries_newest_first(world: World) -> None:
    for i in range(120):
        world.engine.handoff = FakeHandoff()
        world.engine.handoff.room.set()
        cast("ManualClock", world.pushes.clock).advance(1)
        await world.carry(ALL, ticket=replace(TICKET, grant=replace(GRANT, request=RequestId(str(i)))))
    records = world.pushes.records()
    assert len(records) == 100
    assert [records[0].age_seconds, records[99].age_seconds] == [0.0, 99.0]


@pytest.mark.parametrize("bound", ["_MAX_IN_FLIGHT", "_MAX_PER_PEER"])
async def test_hand_offs_are_refused_at_the_limit_until_one_ends(
    world: World, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    monkeypatch.setattr(pushes_module, bound, 1)
    other = OwnerId("other")
    world.store.acquire(other, (), 3)
    first = world.carry()
    written = world.written
    await turns()
    with pytest.raises(OverloadedError, match="1 hand-offs"):
        await world.carry(owner=other)
    world.engine.handoff.room.set()
    written.put_nowait(ALL)
    assert await first == REPORT
    assert await world.carry(ALL, owner=other) == REPORT


async def test_a_silent_peer_holds_up_no_hand_offs_to_others(world: World) -> None:
    """However many wait for it: one of them finds out whether it answers."""
    answers = threading.Event()
    world.engine.linked = False
    world.engine.silent[THERE] = answers
    world.engine.handoff.room.set()
    world.store.seal(OWNER, world.store.blocks_of(OWNER), KEYS)
    waiting = []
    for number in range(33):
        reader = OwnerId(f"reader {number}")
        world.store.lease(reader, KEYS, 60.0)
        waiting.append(asyncio.create_task(world.pushes.copy(world.life, reader, TICKET, 60.0, TrafficClass.HANDOFF)))
    await turns()
    other = replace(TICKET, target=HERE)
    assert await asyncio.wait_for(world.carry(ALL, ticket=other), 30.0) == REPORT
    assert not any(task.done() for task in waiting)
    answers.set()
    assert await asyncio.gather(*waiting) == [REPORT] * len(waiting)


async def test_many_silent_peers_do_not_delay_hand_offs_to_connected_ones(world: World) -> None:
    answers = threading.Event()
    world.engine.handoff.room.set()
    world.store.seal(OWNER, world.store.blocks_of(OWNER), KEYS)
    waiting = []
    for number in range(33):
        reader = OwnerId(f"reader {number}")
        silent = NodeAddress(NodeId(f"n{number}"), Incarnation("1"))
        world.engine.silent[silent] = answers
        world.engine.linked = False
        world.store.lease(reader, KEYS, 60.0)
        ticket = replace(TICKET, target=silent)
        waiting.append(asyncio.create_task(world.pushes.copy(world.life, reader, ticket, 60.0, TrafficClass.HANDOFF)))
        await asyncio.sleep(0)
    await turns()
    world.engine.linked = True
    assert await asyncio.wait_for(world.carry(ALL), 30.0) == REPORT
    assert not any(task.done() for task in waiting)
    answers.set()
    assert await asyncio.gather(*waiting) == [REPORT] * len(waiting)


async def test_outgoing_transfer_aborted_twice_ends_once_with_the_first_error(world: World) -> None:
    push = world.carry()
    await turns()
    world.pushes.worker_left(CancelledByCallerError("first"))
    world.pushes.release(OWNER, world.life)
    push.cancel()
    world.engine.handoff.fall_quiet()
    await world.pushes.quiet()
    assert str(world.engine.handoff.aborted_with) == "first"
    assert len(world.pushes.records()) == 1
