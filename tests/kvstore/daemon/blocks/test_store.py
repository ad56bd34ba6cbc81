"""Pool and grants together: what opens, completes, fails, is taken back, and that blocks are free only when it is quiet."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random

import pytest

from kvferry.clock import ManualClock
from kvferry.errors import (
    CancelledByCallerError,
    DeadlineExceededError,
    KvferryError,
    OutOfBlocksError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    StaleGrantError,
)
from kvferry.handoff import Grant, PagesReady
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.transfer.integrity.checksums import CHECKSUM_EVERY
from kvferry.types import BlockState, Epoch, GrantId, OwnerId, PoolCounts, RequestId, Verify, decode_owner
from tests.kvstore.daemon.blocks.store_rig import FINGERPRINT, KEYS, LAYOUT, REGION, FakeWindows

LOST = PeerUnavailableError("the worker left")


@dataclass
class World:
    store: Store
    clock: ManualClock
    windows: FakeWindows
    settled: list[GrantId] = field(default_factory=list)

    def open(self, request: str = "r", tokens: int = 6, keys: tuple[BlockKey, ...] = (), seconds: float = 10.0) -> Grant:
        return self.store.open_grant(RequestId(request), tokens, keys, seconds)

    def arrive(self, grant: Grant, span: PagesReady | None = None) -> None:
        span = span or whole(grant)
        self.store.arrived(grant.grant, grant.epoch, span, span.layers * span.tokens * 2 * LAYOUT.token_bytes)

    def quiet(self, grant: Grant) -> None:
        self.store.quiet(grant.grant, grant.epoch)


def whole(grant: Grant) -> PagesReady:
    return PagesReady(0, LAYOUT.layers, grant.cached_tokens, grant.tokens - grant.cached_tokens)


@pytest.fixture
def world() -> World:
    clock = ManualClock(100.0)
    settled: list[GrantId] = []
    windows = FakeWindows()
    store = Store(LAYOUT, FINGERPRINT, GrantNumbers(Random(1)), clock, windows, REGION, settled.append)
    return World(store, clock, windows, settled)


def all_free(store: Store) -> bool:
    store.check_invariants()
    return store.counts().free == LAYOUT.blocks


def test_blocks_for_an_incoming_transfer_stay_reserved_until_the_worker_takes_them_over(world: World) -> None:
    grant = world.open(tokens=6)
    assert (len(grant.blocks), grant.cached_tokens) == (2, 0)
    assert world.store.counts() == PoolCounts(free=6, owned=2, leased=0, quarantined=0)
    assert world.store.adopt(grant.grant, grant.epoch) is None
    world.arrive(grant)
    assert world.settled == [grant.grant]
    assert world.store.adopt(grant.grant, grant.epoch) == grant.blocks
    with pytest.raises(StaleGrantError):
        world.store.adopt(grant.grant, grant.epoch)
    world.clock.advance(1000)
    world.store.expire()
    assert world.store.counts().owned == 2
    world.store.release(decode_owner(RequestId("r")))
    assert all_free(world.store)


def verifying(world: World, verify: Verify) -> Store:
    return Store(LAYOUT, FINGERPRINT, GrantNumbers(Random(1)), world.clock, world.windows, REGION, world.settled.append, verify)


def test_incoming_transfer_requires_checksums(world: World) -> None:
    store = verifying(world, Verify.SAMPLED)
    assert store.open_grant(RequestId("a"), 6, (), 10.0).checksum_every == CHECKSUM_EVERY[Verify.SAMPLED]


def test_each_incoming_transfer_has_its_own_id_and_generation_number(world: World) -> None:
    first = world.open("a")
    second = world.open("b")
    assert first.grant != second.grant
    assert first.epoch != second.epoch
    with pytest.raises(StaleGrantError):
        world.store.adopt(first.grant, second.epoch)
    world.arrive(Grant(first.grant, second.epoch, first.request, first.blocks, first.tokens, 0))
    assert world.settled == []


def test_a_cached_prefix_is_shared_and_not_transferred(world: World) -> None:
    owner = OwnerId("w/prefill")
    blocks = world.store.acquire(owner, (), 2).blocks
    world.store.seal(owner, blocks, KEYS[:2])
    grant = world.open(tokens=9, keys=KEYS[:2])
    assert (grant.blocks[:2], grant.cached_tokens) == (blocks, 8)
    assert world.store.counts().leased == 2
    world.arrive(grant)
    assert world.store.adopt(grant.grant, grant.epoch) == grant.blocks


def test_blocks_that_may_lack_kv_outside_the_sliding_window_are_not_reused_by_other_requests() -> None:
    """A shorter prompt would look at pages that no hand-off has brought."""
    clock = ManualClock(100.0)
    layout = replace(LAYOUT, windows=(0, 4))
    store = Store(layout, FINGERPRINT, GrantNumbers(Random(1)), clock, FakeWindows(), REGION, lambda _: None)
    owner = OwnerId("o")
    store.seal(owner, store.acquire(owner, KEYS[:3], 3).blocks, KEYS[:3])
    store.release(owner)
    assert store.acquire(OwnerId("p"), KEYS[:3], 3).cached_blocks == 0


def test_incoming_transfer_does_not_reuse_a_cached_block_for_its_prompts_partial_last_block(world: World) -> None:
    owner = OwnerId("w/prefill")
    world.store.seal(owner, world.store.acquire(owner, (), 2).blocks, KEYS[:2])
    grant = world.open(tokens=6, keys=KEYS[:2])
    assert grant.cached_tokens == 4


def test_receiving_a_fully_cached_prompt_completes_without_a_transfer(world: World) -> None:
    owner = OwnerId("w/prefill")
    world.store.seal(owner, world.store.acquire(owner, (), 2).blocks, KEYS[:2])
    grant = world.open(tokens=8, keys=KEYS[:2])
    assert world.settled == [grant.grant]
    assert world.store.adopt(grant.grant, grant.epoch) == grant.blocks


def test_duplicate_or_oversized_incoming_transfer_is_refused_without_leaking_blocks(world: World) -> None:
    grant = world.open("r")
    with pytest.raises(ProtocolError, match="holds blocks already"):
        world.open("r")
    with pytest.raises(OutOfBlocksError, match="never fit"):
        world.open("huge", tokens=1000)
    with pytest.raises(OutOfBlocksError):
        world.open("much", tokens=28)
    world.store.revoke(grant.grant, grant.epoch, LOST)
    assert all_free(world.store)


def bytes_of(grant: Grant) -> set[int]:
    """Where the tokens lie that the writer of ``grant`` owes."""
    found = set()
    for layer in range(LAYOUT.layers):
        for tensor in range(LAYOUT.tensors):
            for token in range(grant.cached_tokens, grant.tokens):
                index, within = divmod(token, LAYOUT.block_tokens)
                start = LAYOUT.page_offset(layer, tensor, grant.blocks[index]) + within * LAYOUT.token_bytes
                found |= set(range(start, start + LAYOUT.token_bytes))
    return found


def test_peer_may_write_only_uncached_pages_and_only_until_the_last_one_arrives(world: World) -> None:
    owner = OwnerId("w/prefill")
    world.store.seal(owner, world.store.acquire(owner, (), 1).blocks, KEYS[:1])
    grant = world.open(tokens=9, keys=KEYS[:1])
    assert grant.cached_tokens == 4
    assert world.windows.open == {(grant.grant, grant.epoch): bytes_of(grant)}
    for layer in range(LAYOUT.layers):
        assert world.windows.closed == []
        world.arrive(grant, PagesReady(layer, 1, 4, 5))
    assert world.windows.open == {}
    assert world.windows.closed == [grant.grant]


def test_receiving_a_fully_cached_prompt_opens_no_memory_to_remote_writes(world: World) -> None:
    owner = OwnerId("w/prefill")
    world.store.seal(owner, world.store.acquire(owner, (), 2).blocks, KEYS[:2])
    world.open(tokens=8, keys=KEYS[:2])
    assert world.windows.open == {}


def test_incoming_transfer_completes_only_once_no_write_can_still_modify_its_blocks(world: World) -> None:
    world.windows.landing = True
    grant = world.open()
    world.arrive(grant)
    assert world.settled == []
    assert world.store.adopt(grant.grant, grant.epoch) is None
    world.quiet(grant)
    assert world.settled == [grant.grant]
    assert world.store.adopt(grant.grant, grant.epoch) == grant.blocks


def end_it(world: World, grant: Grant, end: str) -> None:
    match end:
        case "revoke":
            world.store.revoke(grant.grant, grant.epoch, LOST)
            world.store.revoke(grant.grant, grant.epoch, LOST)
        case "release":
            world.store.release(decode_owner(grant.request))
            world.store.release(decode_owner(grant.request))
        case "expire":
            world.clock.advance(10)
            world.store.expire()
        case "worker_left":
            world.store.worker_left(LOST)
        case "peer_failed":
            world.store.peer_failed(grant.grant, grant.epoch, LOST)
        case "broken":
            world.arrive(grant, PagesReady(0, 1, 0, 7))
        case _:
            raise AssertionError(end)


ENDS = pytest.mark.parametrize("end", ["revoke", "release", "expire", "worker_left", "peer_failed", "broken"])


@ENDS
def test_blocks_of_a_failed_incoming_transfer_are_not_freed_until_writes_in_flight_have_ended(world: World, end: str) -> None:
    world.windows.landing = True
    grant = world.open(tokens=6)
    end_it(world, grant, end)
    assert world.settled == [grant.grant]
    assert world.windows.open == {}
    world.store.check_invariants()
    assert world.store.counts() == PoolCounts(free=6, owned=0, leased=0, quarantined=2)
    with pytest.raises(KvferryError):
        world.store.adopt(grant.grant, grant.epoch)
    world.arrive(grant)  # its last slice was landing
    assert world.store.counts().quarantined == 2
    world.quiet(grant)
    assert all_free(world.store)
    with pytest.raises(
        (PeerUnavailableError, DeadlineExceededError, CancelledByCallerError, ProtocolError),
    ):
        world.store.adopt(grant.grant, grant.epoch)
    assert world.settled == [grant.grant, grant.grant], "told again when its blocks are free"


@ENDS
def test_blocks_of_an_ended_incoming_transfer_are_freed_at_once_if_no_write_is_in_flight(world: World, end: str) -> None:
    grant = world.open(tokens=6)
    end_it(world, grant, end)
    assert world.settled == [grant.grant]
    assert all_free(world.store)


def test_aborting_an_unknown_incoming_transfer_does_nothing(world: World) -> None:
    world.store.revoke(GrantId(5), Epoch(6), LOST)
    assert world.settled == []


def test_worker_cannot_cache_a_requests_blocks_while_their_kv_is_still_being_received(world: World) -> None:
    grant = world.open()
    owner = decode_owner(grant.request)
    with pytest.raises(StaleGrantError, match="cannot use its blocks yet"):
        world.store.seal(owner, grant.blocks[:1], KEYS[:1])


def test_timeout_error_of_an_incoming_transfer_states_the_elapsed_time(world: World) -> None:
    grant = world.open(seconds=2.5)
    world.clock.advance(2.5)
    world.store.expire()
    with pytest.raises(DeadlineExceededError, match=r"stage=\w+ elapsed=2\.500s"):
        world.store.adopt(grant.grant, grant.epoch)


def test_incoming_transfer_with_an_infinite_timeout_still_frees_its_blocks_within_an_hour(world: World) -> None:
    world.open(seconds=float("inf"))
    world.clock.advance(3600)
    world.store.expire()
    assert all_free(world.store)


def test_worker_exit_frees_all_blocks_but_those_that_a_peer_still_reads(world: World) -> None:
    world.store.acquire(OwnerId("a/prefill"), (), 2)
    pushing = OwnerId("b/prefill")
    world.store.acquire(pushing, (), 3)
    gone = PeerUnavailableError("gone")
    world.store.quarantine(pushing, gone)
    world.store.quarantine(pushing, gone)
    world.store.worker_left(LOST)
    assert world.store.counts() == PoolCounts(free=5, owned=0, leased=0, quarantined=3)
    world.store.release(pushing)
    assert world.store.counts().quarantined == 3
    world.store.release_quarantine(pushing)
    world.store.release_quarantine(pushing)
    assert all_free(world.store)


def test_blocks_of_an_aborted_transfer_are_reported_as_quarantined_until_its_writes_stop(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "kvferry.kvstore.daemon.blocks.ledger")
    quick = world.open("quick")
    world.store.revoke(quick.grant, quick.epoch, LOST)
    assert [line for line in caplog.messages if "quarantine" in line] == []  # it was quiet at once
    world.windows.landing = True
    slow = world.open("slow", tokens=8)
    world.store.revoke(slow.grant, slow.epoch, LOST)
    (held,) = world.store.holdings()
    assert (held.owner, held.stage, held.grant) == ("slow/decode", Stage.HANDOFF, slow.grant)
    assert {part.state for part in held.ranges} == {BlockState.QUARANTINED}
    world.clock.advance(1.5)
    world.quiet(slow)
    entered, left = (line for line in caplog.messages if "quarantine" in line)
    assert "entered quarantine: owner=slow/decode blocks=2" in entered
    assert "left quarantine: owner=slow/decode blocks=2 seconds=1.500" in left
    assert all("the worker left" in line for line in (entered, left))


def test_error_of_a_failed_incoming_transfer_is_forgotten_after_many_later_failures(world: World) -> None:
    first = last = world.open("first")
    world.store.revoke(first.grant, first.epoch, LOST)
    for i in range(1100):
        last = world.open(str(i))
        world.store.revoke(last.grant, last.epoch, LOST)
    with pytest.raises(StaleGrantError):
        world.store.adopt(first.grant, first.epoch)
    with pytest.raises(PeerUnavailableError):
        world.store.adopt(last.grant, last.epoch)
