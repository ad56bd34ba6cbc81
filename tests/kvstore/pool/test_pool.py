"""The block pool against a slow model that looks everything up by searching, and its error cases one by one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from statistics import mean

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from kvferry.control import Acquired
from kvferry.errors import InternalError, OutOfBlocksError, ProtocolError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Removed
from kvferry.types import BlockId, BlockState, Eviction, OwnerId, Pin, PoolCounts

A = OwnerId("a")
B = OwnerId("b")
C = OwnerId("c")


def chain(name: str, length: int) -> list[BlockKey]:
    """Keys of a prompt of ``length`` blocks; equal names share prefixes, as real chains do."""
    return [BlockKey(name[: i + 1].encode()) for i in range(length)]


def runs(blocks: Sequence[BlockId]) -> int:
    """In how many pieces these can be moved."""
    return sum(place == 0 or block != blocks[place - 1] + 1 for place, block in enumerate(blocks))


def test_fresh_pool_is_all_free() -> None:
    assert BlockPool(7).counts() == PoolCounts(free=7, owned=0, leased=0, quarantined=0, cached=0)


def test_cached_prefix_is_shared_and_leased_until_the_last_reader_leaves() -> None:
    pool = BlockPool(6)
    first = pool.acquire(A, [], 3, None, 0)
    pool.seal(A, first.blocks[:2], chain("xy", 2))
    second = pool.acquire(B, chain("xyz", 3), 3, None, 0)
    assert second.cached_blocks == 2
    assert second.blocks[:2] == first.blocks[:2]
    assert second.blocks[2] not in first.blocks
    assert pool.counts() == PoolCounts(free=2, owned=2, leased=2, quarantined=0, cached=0)
    pool.seal(B, second.blocks, chain("xyz", 3))  # as one that took a grant over and does not know what is shared
    assert pool.acquire(C, chain("xyz", 3), 3, None, 0) == Acquired(second.blocks, 3)
    pool.release(C)
    pool.release(A)
    assert pool.counts() == PoolCounts(free=3, owned=1, leased=2, quarantined=0, cached=0)
    pool.release(B)
    assert pool.counts() == PoolCounts(free=6, owned=0, leased=0, quarantined=0, cached=3)
    pool.check_invariants()


def test_allocation_uses_empty_blocks_first_and_then_evicts_cached_blocks_in_lru_order() -> None:
    pool = BlockPool(4)
    for owner, name in ((A, "p"), (B, "q")):
        pool.seal(owner, pool.acquire(owner, [], 1, None, 0).blocks, chain(name, 1))
        pool.release(owner)
    assert pool.counts().cached == 2
    pool.acquire(A, [], 2, None, 1)
    assert pool.counts().cached == 2, "plain blocks go first"
    pool.extend(A, 1)
    assert pool.acquire(B, chain("q", 1), 1, None, 1).cached_blocks == 1, "the older chain went"


def test_request_does_not_evict_its_own_cached_prefix_to_allocate_its_new_blocks() -> None:
    pool = BlockPool(3)
    pool.seal(A, pool.acquire(A, [], 2, None, 0).blocks, chain("pq", 2))
    pool.release(A)
    got = pool.acquire(B, chain("pqr", 3), 3, None, 0)
    assert (got.cached_blocks, len(set(got.blocks))) == (2, 3)


def test_cached_prefix_of_a_request_does_not_count_as_free_space_for_its_new_blocks() -> None:
    pool = BlockPool(3)
    pool.seal(A, pool.acquire(A, [], 2, None, 0).blocks, chain("pq", 2))
    pool.release(A)
    pool.acquire(C, [], 1, None, 0)
    with pytest.raises(OutOfBlocksError, match=r"needs 3 free blocks.*2 of 3 are free"):
        pool.acquire(B, chain("pqr", 3), 3, None, 0)
    pool.check_invariants()
    assert pool.counts().cached == 2


def test_only_the_first_of_two_blocks_with_the_same_key_is_cached() -> None:
    pool = BlockPool(4)
    first = pool.acquire(A, [], 1, None, 0).blocks
    second = pool.acquire(B, [], 1, None, 0).blocks
    pool.seal(A, first, chain("p", 1))
    pool.seal(B, second, chain("p", 1))
    assert pool.acquire(C, chain("p", 1), 1, None, 0).blocks == first
    pool.release(B)
    assert pool.counts().cached == 0, "the second block has no key to be kept under"


def test_block_is_evicted_before_its_prefix_even_if_two_requests_computed_that_prefix_concurrently() -> None:
    pool = BlockPool(4)
    a = pool.acquire(A, [], 1, None, 0).blocks
    b = pool.acquire(B, [], 2, None, 0).blocks
    pool.seal(A, a, chain("p", 1))
    pool.seal(B, b, chain("pq", 2))
    pool.release(A)
    pool.release(B)
    pool.acquire(C, [], 3, None, 0)  # two plain ones and one cached
    assert pool.acquire(A, chain("pq", 2), 1, None, 0).cached_blocks == 1


def test_cache_events_list_parents_first_when_evicted_blocks_are_cached_again_from_a_duplicate() -> None:
    """Whoever follows the pool knows nothing of a block whose parent it has not heard of."""
    pool = BlockPool(6)
    keys = chain("pqr", 3)
    for owner in (A, B):
        pool.acquire(owner, [], 3, None, 0)
    for owner in (A, B):
        pool.seal(owner, pool.blocks_of(owner), keys)
    pool.release(A)
    pool.acquire(A, [], 3, None, 0)  # all that B does not hold
    position = pool.changes(-1).position
    pool.release(B)
    assert [event.key for event in pool.changes(position).events] == keys
    pool.check_invariants()


def test_child_block_is_evicted_before_its_recomputed_parent_even_if_the_child_was_used_more_often() -> None:
    pool = BlockPool(6)
    a = pool.acquire(A, [], 1, None, 0).blocks
    b = pool.acquire(B, [], 2, None, 0).blocks
    pool.seal(A, a, chain("p", 1))
    pool.seal(B, b, chain("pq", 2))
    pool.release(A)
    for _ in range(3):
        pool.acquire(A, chain("pq", 2), 2, None, 0)
        pool.release(A)
    pool.acquire(A, [], 4, None, 0)  # all that B does not hold
    pool.release(A)
    pool.seal(A, pool.acquire(A, chain("p", 1), 1, None, 0).blocks, chain("p", 1))
    pool.release(B)
    pool.release(A)
    pool.acquire(C, [], 5, None, 0)
    assert stored(pool) == {"p"}


def test_expired_blocks_are_never_found() -> None:
    pool = BlockPool(4, policy_of(Eviction.TTL, 4, ttl=10.0))
    for now, found in ((0.0, 0), (9.0, 2), (19.5, 0)):
        held = pool.acquire(A, chain("ab", 2), 2, None, now)
        assert held.cached_blocks == found
        pool.seal(A, held.blocks, chain("ab", 2))
        pool.release(A)
    assert pool.lease(B, chain("ab", 2), 99.0, 30.0) == ()


def test_out_of_blocks_names_the_free_and_needed_counts_and_changes_nothing() -> None:
    pool = BlockPool(4)
    pool.acquire(A, [], 3, None, 0)
    before = pool.counts()
    with pytest.raises(OutOfBlocksError, match=r"needs 2 free blocks.*1 of 4 are free"):
        pool.acquire(B, [], 2, None, 0)
    with pytest.raises(OutOfBlocksError, match=r"needs 5 blocks.*can never fit.*--pool-bytes"):
        pool.acquire(B, [], 5, None, 0)
    with pytest.raises(OutOfBlocksError, match="can never fit"):
        pool.extend(A, 2)
    assert pool.counts() == before
    assert pool.owners() == (A,)


@pytest.mark.parametrize(
    ("what", "message"),
    [
        (lambda pool: pool.acquire(A, [], 1, None, 0), "holds blocks already"),
        (lambda pool: pool.acquire(B, [], 0, None, 0), "at least one"),
        (lambda pool: pool.acquire(B, [BlockKey(b"k"), BlockKey(b"k")], 2, None, 0), "twice"),
        (lambda pool: pool.lease(B, chain("p", 1) * 2, 1, 0), "twice"),
        (lambda pool: pool.extend(B, 1), "holds no blocks"),
        (lambda pool: pool.extend(A, 0), "at least one"),
        (lambda pool: pool.seal(A, [BlockId(99)], [BlockKey(b"k")]), "does not hold"),
        (lambda pool: pool.seal(A, pool.blocks_of(A)[:1], []), "one distinct key"),
        (lambda pool: pool.seal(A, pool.blocks_of(A)[:1] * 2, chain("xy", 2)), "one distinct key"),
        (lambda pool: pool.seal(A, pool.blocks_of(A)[:1], [BlockKey(b"other")]), "another key"),
        (lambda pool: pool.seal(C, pool.blocks_of(C)[:1], [BlockKey(b"other")]), "shared"),
        (lambda pool: pool.bind(B), "holds no blocks"),
        (lambda pool: pool.lease(A, chain("p", 1), 1, 0), "holds blocks already"),
        (lambda pool: pool.renew(B, 1), "holds no blocks"),
        (lambda pool: pool.renew(A, 1), "RENEWED while it is BOUND"),
        (lambda pool: pool.quarantine(B), "holds no blocks"),
    ],
)
def test_invalid_pool_calls_raise_a_protocol_error_and_change_nothing(what, message: str) -> None:  # type: ignore[no-untyped-def]
    pool = BlockPool(8)
    pool.seal(A, pool.acquire(A, [], 2, None, 0).blocks[:1], chain("p", 1))
    pool.acquire(C, chain("p", 1), 1, None, 0)
    before = pool.counts()
    with pytest.raises(ProtocolError, match=message):
        what(pool)
    assert pool.counts() == before
    pool.check_invariants()


def test_allocator_merges_adjacent_free_blocks_and_extends_an_allocation_contiguously_where_possible() -> None:
    pool = BlockPool(100)
    owners = [OwnerId(str(number)) for number in range(10)]
    for owner in owners:
        assert runs(pool.acquire(owner, [], 10, None, 0).blocks) == 1
    for owner in (owners[2], owners[7], owners[4], owners[3]):
        pool.release(owner)
    assert pool.acquire(A, [], 8, None, 0).blocks == tuple(range(70, 78)), "the shortest run that is long enough"
    assert pool.acquire(B, [], 25, None, 0).blocks == tuple(range(20, 45)), "three owners were there"
    assert pool.extend(B, 3) == (45, 46, 47)
    assert pool.extend(A, 4) == (78, 79, 48, 49)


def test_prompts_stay_mostly_contiguous_however_often_the_pool_turns_over() -> None:
    pool = BlockPool(1024)
    random = Random(1)
    live = list[OwnerId]()
    found = list[int]()
    for turn in range(3000):
        owner = OwnerId(str(turn))
        length = random.randint(1, 39)
        if len(live) > 20:
            pool.release(live.pop(random.randrange(len(live))))
        blocks = pool.acquire(owner, [], length, None, 0).blocks
        pool.seal(owner, blocks, [BlockKey(b"%d/%d" % (turn, place)) for place in range(length)])
        live.append(owner)
        found.append(runs(blocks))
    assert mean(found[-1000:]) < 12, "16 where just as many blocks are given up as are needed"


def test_soft_pinned_blocks_are_not_evicted_while_unpinned_ones_suffice() -> None:
    pool = BlockPool(1024)
    for name, length in (("p", 1000), ("q", 24)):
        pool.seal(A, pool.acquire(A, [], length, None, 0).blocks, chain(name * length, length))
        pool.release(A)
    pool.pin(chain("p" * 1000, 1000), Pin.SOFT)
    pool.acquire(A, [], 23, None, 0)
    assert pool.counts().cached == 1000, "the one block beside them was given up too"


def test_quarantined_blocks_neither_expire_nor_become_free_until_the_quarantine_is_released() -> None:
    pool = BlockPool(3)
    pool.acquire(A, [], 2, 5.0, 0)
    pool.quarantine(A)
    assert pool.expire(100.0) == ()
    assert pool.counts() == PoolCounts(free=1, owned=0, leased=0, quarantined=2, cached=0)
    with pytest.raises(InternalError, match="in quarantine"):
        pool.release(A)
    with pytest.raises(ProtocolError, match="in quarantine"):
        pool.extend(A, 1)
    pool.release_quarantine(A)
    assert pool.counts().free == 3
    with pytest.raises(InternalError, match="QUIESCED while it is ABSENT"):
        pool.release_quarantine(A)


def test_block_reservations_expire_in_deadline_order_unless_a_worker_has_taken_ownership() -> None:
    pool = BlockPool(3)
    pool.acquire(A, [], 1, 2.0, 0)
    pool.acquire(B, [], 1, 1.0, 0)
    pool.acquire(C, [], 1, 1.5, 0)
    assert [holding.remaining_seconds for holding in pool.holdings(0.5)] == [1.5, 0.5, 1.0]
    pool.bind(C)
    assert pool.expire(0.99) == ()
    assert pool.expire(2.0) == (B, A)
    assert [(h.owner, h.remaining_seconds) for h in pool.holdings(3.0)] == [(C, None)]


def test_lease_holds_stored_blocks_until_it_expires() -> None:
    pool = BlockPool(4)
    pool.seal(A, pool.acquire(A, [], 2, None, 0).blocks, chain("pq", 2))
    pool.release(A)
    assert pool.lease(B, chain("x", 1), 1.0, 0) == ()
    assert len(pool.lease(B, chain("pqr", 3), 1.0, 0)) == 2
    assert pool.counts() == PoolCounts(free=2, owned=0, leased=2, quarantined=0, cached=0)
    with pytest.raises(OutOfBlocksError):
        pool.acquire(C, [], 3, None, 0)
    pool.renew(B, 5.0)
    assert pool.expire(4.9) == ()
    assert pool.next_deadline() == 5.0
    assert pool.expire(5.0, touched={B}) == (B,)
    assert pool.counts().quarantined == 2, "a peer may still read them"
    with pytest.raises(ProtocolError, match="in quarantine"):
        pool.renew(B, 9.0)
    pool.release_quarantine(B)
    assert pool.counts() == PoolCounts(free=4, owned=0, leased=0, quarantined=0, cached=2)


def test_snapshot_of_stored_prompts_is_delivered_in_complete_batches() -> None:
    """Each has all of its keys, so that the long beginning of many chats would be told as often as there are chats."""
    pool = BlockPool(402)
    beginning = chain("ab", 2)
    chats = [OwnerId(str(number)) for number in range(400)]
    for chat in chats:
        keys = [*beginning, BlockKey(chat.encode())]
        pool.seal(chat, pool.acquire(chat, keys, 3, None, 0).blocks, keys)
        pool.release(chat)
    told: set[BlockKey] = set()
    while prompts := pool.stored_prompts(told):
        assert len(prompts) <= 256
        assert all(list(prompt[:2]) == beginning for prompt in prompts)
        told |= {prompt[-1] for prompt in prompts}
    assert told == {BlockKey(chat.encode()) for chat in chats}


def test_listing_of_long_stored_prompts_is_split_into_several_batches() -> None:
    pool = BlockPool(6300)
    shared = [BlockKey(number.to_bytes(16)) for number in range(6250)]
    for number in range(10):
        owner = OwnerId(str(number))
        keys = [*shared, BlockKey(owner.encode() * 16)]
        pool.seal(owner, pool.acquire(owner, keys, len(keys), None, 0).blocks, keys)
        pool.release(owner)
    first = pool.stored_prompts()
    rest = pool.stored_prompts({prompt[-1] for prompt in first})
    assert (len(first), len(rest)) == (6, 4)


def store(pool: BlockPool, *prompts: str) -> None:
    """Each letter a block, free again; of the same age where they are told in one call, the last one the youngest."""
    for prompt in prompts:
        pool.seal(A, pool.acquire(A, chain(prompt, len(prompt)), len(prompt), None, 0).blocks, chain(prompt, len(prompt)))
        pool.release(A)


def stored(pool: BlockPool) -> set[str]:
    return {event.key.decode() for event in pool.changes(-1).events if not isinstance(event, Removed)}


def test_soft_pinned_prompt_is_evicted_last() -> None:
    pool = BlockPool(6)
    store(pool, "abc", "xyz")
    assert pool.pin(chain("abc", 2)[1:], Pin.SOFT) == 2, "what comes before it is pinned too"
    pool.acquire(B, [], 4, None, 0)
    assert stored(pool) == {"a", "ab"}
    pool.extend(B, 1)
    assert stored(pool) == {"a"}
    pool.check_invariants()
    pool.extend(B, 1)
    assert stored(pool) == set()


def test_hard_pins_hold_until_removed_and_may_take_at_most_half_of_the_pool() -> None:
    pool = BlockPool(6)
    store(pool, "abc", "xyz")
    assert pool.pin(chain("abc", 3), Pin.HARD) == 3
    assert pool.pin(chain("abc", 3), Pin.SOFT) == 3, "which takes nothing from a hard pin"
    with pytest.raises(OutOfBlocksError, match="cannot hard-pin 1 more blocks: 3 of 6 are hard-pinned, and the limit is 3"):
        pool.pin(chain("x", 1), Pin.HARD)
    with pytest.raises(OutOfBlocksError, match="needs 4 free blocks: 3 of 6 are free, and 3 are pinned"):
        pool.acquire(B, [], 4, None, 0)
    assert pool.acquire(B, chain("abcdef", 6), 6, None, 0).cached_blocks == 3, "they are there for who wants their content"
    pool.release(B)
    assert pool.evict(chain("ab", 2)) == 0
    pool.acquire(B, [], 3, None, 0)
    assert stored(pool) == {"a", "ab", "abc"}
    assert pool.unpin(chain("ab", 2)[1:]) == 2, "what continues it is no use without it"
    assert pool.unpin(chain("abc", 3)) == 1
    pool.extend(B, 3)
    assert stored(pool) == set()
    pool.check_invariants()


def test_unused_blocks_pinned_against_eviction_count_as_free_but_not_as_allocatable() -> None:
    pool = BlockPool(6)
    pool.seal(A, pool.acquire(A, [], 3, None, 0).blocks, chain("abc", 3))
    pool.release(A)
    pool.pin(chain("abc", 3), Pin.HARD)
    assert (pool.counts().free, pool.available) == (6, 3)
    pool.acquire(A, [], pool.available, None, 0)


def test_unused_blocks_expire_after_the_ttl_unless_they_are_pinned() -> None:
    pool = BlockPool(8, policy_of(Eviction.TTL, 8, ttl=10.0))
    store(pool, "ab", "xy", "pq")
    pool.pin(chain("pq", 2), Pin.SOFT)
    pool.lease(C, chain("xy", 2), 6.0, 4.0)
    assert pool.next_deadline() == 6.0
    assert pool.expire(6.0) == (C,)
    assert pool.next_deadline() == 10.0
    pool.expire(9.9)
    assert stored(pool) == {"a", "ab", "x", "xy", "p", "pq"}
    pool.expire(10.0)
    assert stored(pool) == {"x", "xy", "p", "pq"}
    pool.expire(100.0)
    assert stored(pool) == {"p", "pq"}
    assert pool.next_deadline() is None
    pool.check_invariants()


def test_evicting_a_key_evicts_its_descendants_except_held_ones() -> None:
    pool = BlockPool(8)
    store(pool, "abcd", "abxy")
    pool.lease(C, chain("abx", 3), 1.0, 0)
    assert pool.evict(chain("ab", 2)[1:]) == 3
    assert stored(pool) == {"a", "ab", "abx"}
    assert pool.counts() == PoolCounts(free=5, owned=0, leased=3, quarantined=0, cached=0)
    assert pool.evict(chain("q", 1)) == 0
    pool.check_invariants()


def test_reader_that_falls_behind_the_pools_change_journal_gets_a_full_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.kvstore.pool.journal._MAX_EVENTS", 64)
    pool = BlockPool(1)
    position = pool.changes(-1).position
    for turn in range(40):
        owner = OwnerId("a")
        blocks = pool.acquire(owner, [], 1, None, 0.0).blocks
        pool.seal(owner, blocks, [BlockKey(b"%d" % turn)])
        pool.release(owner)
    late = pool.changes(position)
    assert late.is_snapshot
    assert [event.key for event in late.events] == [b"39"]
    assert pool.changes(late.position).events == ()


def test_many_short_lived_allocations_do_not_grow_the_deadline_queue() -> None:
    pool = BlockPool(1)
    for i in range(2000):
        pool.acquire(A, [], 1, 1e9 + i, 0)
        pool.release(A)
    assert len(pool._deadlines._items) < 200


@dataclass
class Owner:
    """The model's owner: blocks, how many are shared, keys sealed in order, deadline, quarantine."""

    blocks: list[BlockId]
    shared: int
    text: str
    sealed: int
    since: float
    deadline: float | None
    quarantined: bool = False


@dataclass
class Model:
    """Contents by block (the prefix a block completes), and who holds what. Everything else is searched for."""

    size: int
    owners: dict[OwnerId, Owner] = field(default_factory=dict)
    writer: dict[BlockId, OwnerId | None] = field(default_factory=dict)

    def holders(self, block: BlockId) -> list[OwnerId]:
        return [name for name, owner in self.owners.items() if block in owner.blocks]

    def state(self, block: BlockId) -> str:
        holders = self.holders(block)
        if not holders:
            return "free"
        if all(self.owners[name].quarantined for name in holders):
            return "quarantined"
        return "leased" if any(name != self.writer.get(block) for name in holders) else "owned"

    def counts(self) -> dict[str, int]:
        states = [self.state(BlockId(block)) for block in range(self.size)]
        return {name: states.count(name) for name in ("free", "owned", "leased", "quarantined")}


NAMES = st.sampled_from([OwnerId(name) for name in "abcdef"])
TTL = 1e9  # of the policy that forgets what is older: here nothing is
TEXTS = st.text(alphabet="xy", min_size=1, max_size=6)
ACME = Namespace("acme")


class PoolMachine(RuleBasedStateMachine):
    """Random owners over short chains of two letters, so that prefixes collide all the time.

    ``contents`` follows what each block holds from the pool's answers alone: a shared block must hold exactly the prefix
    asked for, and a new block must be one that nobody held. All texts are those of one namespace, perhaps with a quota; some
    come from another node, which does not say whose they are.
    """

    @initialize(
        size=st.integers(1, 12), eviction=st.sampled_from(Eviction), quota=st.none() | st.integers(1, 6), spare=st.integers(0, 3)
    )
    def start(self, size: int, eviction: Eviction, quota: int | None, spare: int) -> None:
        self.now = 0.0
        self.pool = BlockPool(size, policy_of(eviction, size, ttl=TTL), {} if quota is None else {ACME: quota})
        self.pool._spare = spare  # so small a pool has none
        self.pinned: dict[str, Pin] = {}
        self.model = Model(size)
        self.contents: dict[BlockId, str] = {}  # sealed content that has not been handed out for writing since
        self.listed: set[BlockKey] = set()  # what one who follows the pool's changes knows
        self.position = -1

    def take(self, name: OwnerId, blocks: tuple[BlockId, ...]) -> None:
        for block in blocks:
            assert self.model.state(block) == "free", "a new block was nobody's"
            if block in self.contents:
                assert not self.findable(block), "nobody finds what it had"
                del self.contents[block]
            self.model.writer[block] = name
        lost = {text for text in self.pinned if self.found(text) is None}
        assert all(self.pinned.pop(text) is Pin.SOFT for text in lost), "a hard pin keeps a block"
        if lost:
            cached = self.cached()
            assert all(any(pinned.startswith(text) for pinned in self.pinned) for text in cached), "all others went before"

    def cached(self) -> set[str]:
        """What is stored in free blocks."""
        return {text for block, text in self.contents.items() if self.findable(block) and self.model.state(block) == "free"}

    def kept(self) -> int:
        """Free blocks that cannot be had."""
        return sum(self.pinned.get(text) is Pin.HARD for text in self.cached())

    def whole(self, text: str, start: int = 1) -> bool:
        """Whether the text is stored, with all of its beginnings of ``start`` letters and more."""
        return all(self.found(text[:end]) is not None for end in range(start, len(text) + 1))

    def is_empty(self, block: BlockId) -> bool:
        return self.model.state(block) == "free" and not (block in self.contents and self.findable(block))

    def findable(self, block: BlockId) -> bool:
        return self.found(self.contents[block]) == block

    def found(self, text: str) -> BlockId | None:
        """Where the block that ends ``text`` is stored."""
        block = self.pool.stored().get(BlockKey(text.encode()))
        return None if block is None else block.id

    @rule(name=NAMES, text=TEXTS, deadline=st.none() | st.floats(0.1, 5), namespace=st.sampled_from([NO_NAMESPACE, ACME]))
    def acquire(self, name: OwnerId, text: str, deadline: float | None, namespace: Namespace) -> None:
        if name in self.model.owners:
            return
        stored = [self.found(text[: i + 1]) for i in range(len(text))]
        expected = next((i for i, block in enumerate(stored) if block is None), len(text))
        free = self.model.counts()["free"] - self.kept()
        hard = {text for text, pin in self.pinned.items() if pin is Pin.HARD}
        there = [(block, text[: i + 1]) for i, block in enumerate(stored[:expected]) if block is not None]
        needed = len(text) - sum(self.model.state(block) != "free" or beginning in hard for block, beginning in there)
        due = None if deadline is None else self.now + deadline
        if needed > free or len(text) > self.model.size:
            with pytest.raises(OutOfBlocksError):
                self.pool.acquire(name, chain(text, len(text)), len(text), due, self.now, namespace)
            return
        empty = {block for block in range(self.model.size) if self.is_empty(BlockId(block))}
        got = self.pool.acquire(name, chain(text, len(text)), len(text), due, self.now, namespace)
        assert got.cached_blocks == expected
        if any(empty.issuperset(range(first, first + len(text) - expected)) for first in empty):
            assert runs(got.blocks[expected:]) <= 1 + (expected > 0), "new blocks lie together, but for those next to shared ones"
        assert len(set(got.blocks)) == len(text)
        for place, block in enumerate(got.blocks[:expected]):
            assert self.contents[block] == text[: place + 1], "a shared block holds the prefix asked for"
        self.model.owners[name] = Owner(list(got.blocks), expected, text, expected, self.now, due)
        shared = got.blocks[:expected]
        new = got.blocks[expected:]
        self.model.owners[name].blocks = list(shared)
        self.take(name, new)
        self.model.owners[name].blocks = list(got.blocks)

    @rule(name=NAMES, blocks=st.lists(st.integers(0, 12).map(BlockId), min_size=1, max_size=4), seconds=st.floats(0.1, 5))
    def claim(self, name: OwnerId, blocks: list[BlockId], seconds: float) -> None:
        free = all(block < self.model.size and self.model.state(block) == "free" for block in blocks)
        stored = any(block in self.contents and self.findable(block) for block in blocks)
        if name in self.model.owners or not free or stored or len(set(blocks)) != len(blocks):
            with pytest.raises(ProtocolError):
                self.pool.claim(name, blocks, self.now + seconds, self.now)
            return
        self.pool.claim(name, blocks, self.now + seconds, self.now)
        self.take(name, tuple(blocks))
        # As if it had asked for text that nothing else starts with.
        text = "z" * len(blocks)
        self.model.owners[name] = Owner(list(blocks), 0, text, 0, self.now, self.now + seconds)

    @rule(name=NAMES, text=TEXTS, seconds=st.floats(0.1, 5))
    def lease(self, name: OwnerId, text: str, seconds: float) -> None:
        if name in self.model.owners:
            return
        stored = [self.found(text[: i + 1]) for i in range(len(text))]
        expected = next((i for i, block in enumerate(stored) if block is None), len(text))
        got = self.pool.lease(name, chain(text, len(text)), self.now + seconds, self.now)
        assert [self.contents[block] for block in got] == [text[: i + 1] for i in range(expected)]
        if got:
            self.model.owners[name] = Owner(list(got), expected, text[:expected], expected, self.now, self.now + seconds)

    @rule(name=NAMES, seconds=st.floats(0.1, 9))
    def renew(self, name: OwnerId, seconds: float) -> None:
        owner = self.model.owners.get(name)
        if owner is not None and owner.deadline is not None:
            self.pool.renew(name, self.now + seconds)
            owner.deadline = self.now + seconds

    @rule(name=NAMES, more=TEXTS)
    def extend(self, name: OwnerId, more: str) -> None:
        owner = self.model.owners.get(name)
        if owner is None or owner.quarantined:
            return
        if len(more) > self.model.counts()["free"] - self.kept() or len(owner.blocks) + len(more) > self.model.size:
            with pytest.raises(OutOfBlocksError):
                self.pool.extend(name, len(more))
            return
        new = self.pool.extend(name, len(more))
        assert len(set(new)) == len(more)
        self.take(name, new)
        owner.blocks += new
        owner.text += more

    @rule(name=NAMES, count=st.integers(1, 4))
    def seal(self, name: OwnerId, count: int) -> None:
        owner = self.model.owners.get(name)
        if owner is None or owner.quarantined:
            return
        places = range(owner.sealed, min(owner.sealed + count, len(owner.blocks)))
        blocks = [owner.blocks[place] for place in places]
        self.pool.seal(name, blocks, [BlockKey(owner.text[: place + 1].encode()) for place in places])
        for place, block in zip(places, blocks, strict=True):
            self.contents[block] = owner.text[: place + 1]
        owner.sealed += len(blocks)

    @rule(text=TEXTS, pin=st.sampled_from(Pin))
    def pin(self, text: str, pin: Pin) -> None:
        wanted = {text[:end]: pin for end in range(1, len(text) + 1) if self.whole(text)}
        hard = {text for text in self.pinned if self.pinned[text] is Pin.HARD}
        if pin is Pin.HARD and len(hard | set(wanted)) > max(len(hard), self.model.size // 2):
            with pytest.raises(OutOfBlocksError):
                self.pool.pin([BlockKey(text.encode())], pin)
            return
        assert self.pool.pin([BlockKey(text.encode())], pin) == len(wanted)
        self.pinned.update({text: pin for text in wanted if text not in hard})

    @rule(text=TEXTS)
    def unpin(self, text: str) -> None:
        free = {other for other in self.pinned if other.startswith(text) and self.whole(other, len(text))}
        assert self.pool.unpin([BlockKey(text.encode())]) >= len(free), "or more: a copy takes over the pin of what it replaces"
        for other in free:
            del self.pinned[other]

    @rule(text=TEXTS)
    def evict(self, text: str) -> None:
        gone = {other for other in self.cached() if other.startswith(text) and self.whole(other, len(text))}
        gone -= {other for other in gone if self.pinned.get(other) is Pin.HARD}
        assert self.pool.evict([BlockKey(text.encode())]) == len(gone)
        assert all(self.found(other) is None for other in gone)
        self.pinned = {other: pin for other, pin in self.pinned.items() if other not in gone}

    @rule(name=NAMES)
    def release(self, name: OwnerId) -> None:
        owner = self.model.owners.get(name)
        if owner is not None and owner.quarantined:
            self.pool.release_quarantine(name)
        else:
            self.pool.release(name)
        self.forget(name)

    @rule(name=NAMES, text=TEXTS, namespace=st.sampled_from([NO_NAMESPACE, ACME]))
    def store(self, name: OwnerId, text: str, namespace: Namespace) -> None:
        """All that a short request does, or one who brings blocks from elsewhere: deep chains are rare without."""
        if name not in self.model.owners:
            self.acquire(name, text, None, namespace)
            self.seal(name, len(text))
            self.release(name)

    def forget(self, name: OwnerId) -> None:
        self.model.owners.pop(name, None)
        for block, writer in self.model.writer.items():
            if writer == name:
                self.model.writer[block] = None

    @rule(name=NAMES)
    def quarantine(self, name: OwnerId) -> None:
        owner = self.model.owners.get(name)
        if owner is not None and not owner.quarantined:
            self.pool.quarantine(name)
            owner.quarantined = True
            owner.deadline = None

    @rule(name=NAMES)
    def bind(self, name: OwnerId) -> None:
        owner = self.model.owners.get(name)
        if owner is not None and not owner.quarantined:
            assert list(self.pool.bind(name)) == owner.blocks
            owner.deadline = None

    @precondition(lambda self: self.model.owners)
    @rule(seconds=st.floats(0.1, 3), touched=st.sets(NAMES))
    def wait(self, seconds: float, touched: set[OwnerId]) -> None:
        self.now += seconds
        due = sorted((o.deadline, n) for n, o in self.model.owners.items() if o.deadline is not None and o.deadline <= self.now)
        assert sorted(self.pool.expire(self.now, touched)) == sorted(name for _, name in due)
        for _, name in due:
            if name in touched:
                self.model.owners[name].quarantined = True
                self.model.owners[name].deadline = None
            else:
                self.forget(name)

    @invariant()
    def agrees_with_the_model(self) -> None:
        self.pool.check_invariants()
        counts = self.pool.counts()
        expected = self.model.counts()
        assert {
            "free": counts.free,
            "owned": counts.owned,
            "leased": counts.leased,
            "quarantined": counts.quarantined,
        } == expected
        assert counts.total == self.model.size
        deadlines = [owner.deadline for owner in self.model.owners.values() if owner.deadline]
        assert min(self.pool.next_deadline() or TTL, TTL) == min(deadlines, default=TTL)
        shown = {
            holding.owner: [(part.first + i, part.state.value) for part in holding.ranges for i in range(part.blocks)]
            for holding in self.pool.holdings(self.now)
        }
        assert shown == {
            n: [(block, self.model.state(block)) for block in sorted(o.blocks)] for n, o in self.model.owners.items()
        }

    @invariant()
    def knows_whole_prompts(self) -> None:
        prompts = [[key.decode() for key in prompt] for prompt in self.pool.stored_prompts()]
        assert all(prompt == [prompt[-1][: i + 1] for i in range(len(prompt))] for prompt in prompts)
        free = self.cached()
        assert all(map(self.whole, free)), "a block never goes before those that continue it"
        ends = {text for text in free if not any(other != text and other.startswith(text) for other in free)}
        assert {prompt[-1] for prompt in prompts} == ends

    @precondition(lambda self: self.position < 0 or self.pool.changes(self.position).events)
    @rule(anew=st.booleans())
    def follow(self, anew: bool) -> None:
        changes = self.pool.changes(-1 if anew else self.position)
        if changes.is_snapshot:
            self.listed.clear()
        for event in changes.events:
            if isinstance(event, Removed):
                self.listed.remove(event.key)
                continue
            assert event.key not in self.listed
            if changes.is_snapshot:
                assert event.parent in {None, *self.listed} or event.parent not in self.pool.stored(), "parents come first"
            self.listed.add(event.key)
        assert self.listed == set(self.pool.stored())
        self.position = changes.position


PoolMachine.TestCase.settings = settings(max_examples=150, stateful_step_count=40)
TestPool = PoolMachine.TestCase


def test_pool_does_not_hang_on_blocks_that_name_each_other_as_parent() -> None:
    """No chain of hashes has such, but an engine may say anything."""
    pool = BlockPool(4)
    one = OwnerId("one")
    other = OwnerId("other")
    blocks = {owner: pool.acquire(owner, (), 2, None, 0.0).blocks for owner in (one, other)}
    first = BlockKey(b"a")
    second = BlockKey(b"b")
    pool.seal(other, blocks[other][1:], [second])
    pool.seal(one, blocks[one], [second, first])
    pool.seal(other, blocks[other], [first, second])
    assert {event.key for event in pool.changes(-1).events} == {first, second}


@pytest.mark.parametrize("step", ["release", "expire", "quarantine", "extend", "seal", "slots", "holdings", "acquire", "quotas"])
def test_every_pool_operation_treats_blocks_allocated_by_the_engine_as_in_use(step: str) -> None:
    pool = BlockPool(4)
    owner = OwnerId("claim")
    blocks = (BlockId(2), BlockId(0))
    pool.acquire(OwnerId("earlier"), (), 4, None, 0.0, Namespace("tenant"))
    pool.release(OwnerId("earlier"))
    pool.claim(owner, blocks, 1.0, 0.0)
    assert (pool.counts().owned, pool.available, pool.owners(), pool.namespace_of(owner)) == (2, 2, (owner,), "")
    with pytest.raises(ProtocolError, match="cannot claim block 2"):
        pool.claim(OwnerId("other"), (BlockId(1), BlockId(2)), 1.0, 0.0)
    match step:
        case "acquire":
            assert pool.acquire(OwnerId("other"), (), 2, None, 0.0).blocks == (1, 3)
        case "quotas":
            assert pool.quotas.blocks(Namespace("")) == 2
        case "release":
            pool.release(owner)
        case "expire":
            pool.expire(1.0)
        case "quarantine":
            pool.quarantine(owner)
        case "extend":
            pool.extend(owner, 1)
        case "seal":
            pool.seal(owner, blocks[:1], [BlockKey(b"k" * 16)])
        case "slots":
            assert [entry.writer for entry in pool.slots] == [owner, None, owner, None]
        case "holdings":
            assert {each.state for each in pool.holdings(0.0)[0].ranges} == {BlockState.OWNED}
    pool.check_invariants()
    assert pool.available == {"release": 4, "expire": 4, "extend": 1, "acquire": 0}.get(step, 2)
