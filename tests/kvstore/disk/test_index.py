"""The disk's index: against an obvious model, and what it reads back."""

from __future__ import annotations

import struct
from random import Random

import pytest
import xxhash
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvferry.keys import BlockKey
from kvferry.kvstore.disk import record_table
from kvferry.kvstore.disk.backlog import Backlog
from kvferry.kvstore.disk.index import DiskIndex, Keep, SlotBusyError
from kvferry.kvstore.disk.records import NO_TENANT, RECORD_BYTES, Record, read_records
from kvferry.kvstore.disk.rows import make_rows, parse_rows
from kvferry.kvstore.disk.slot_queues import SlotQueues
from kvferry.kvstore.pool.journal import Changes, Removed, Stored

SLOTS = 5
A = 1
B = 2
QUOTA = 3


def key(text: str) -> BlockKey:
    """Of the block that a prompt, a letter a block, ends in."""
    return BlockKey(text.encode().ljust(16, b"."))


def block(text: str) -> Stored:
    return Stored(key(text), key(text[:-1]) if len(text) > 1 else None)


def place(index: DiskIndex, *texts: str, tenant: int = NO_TENANT) -> list[int | None]:
    return [record.slot if (record := index.place(block(text), 7, tenant)) else None for text in texts]


def there(index: DiskIndex, *texts: str) -> set[str]:
    return {text for text in texts if key(text) in index}


def test_least_recently_used_block_is_evicted_but_never_before_its_descendants() -> None:
    index = DiskIndex(4)
    assert place(index, "a", "ab", "x", "xy") == [0, 1, 2, 3]
    index.use(key("ab"))
    assert place(index, "q") == [3], "in the place of xy"
    assert there(index, "a", "ab", "x", "xy", "q") == {"a", "ab", "x", "q"}
    assert place(index, "qr") == [2], "x, which was used before q"
    assert place(index, "qrs", "qrst") == [1, 0]
    assert place(index, "qrstu") == [None], "all others are its own prefix"
    assert len(index.find([key("qrst"[:length]) for length in range(1, 5)])) == 4
    index.check_invariants()


def test_using_a_parent_block_does_not_protect_its_child_from_eviction() -> None:
    index = DiskIndex(3)
    place(index, "a", "ab", "x")
    index.use(key("a"))
    place(index, "y", "z")
    assert there(index, "a", "ab", "x", "y", "z") == {"a", "y", "z"}


def test_tenant_that_floods_the_disk_evicts_only_its_own_blocks() -> None:
    index = DiskIndex(6, quotas={A: 3})
    place(index, "x", "xy", "z")
    place(index, "a", "ab", "abc", "abcd", "abcde", tenant=A)
    assert there(index, "x", "xy", "z", "a", "ab", "abc", "abcd", "abcde") == {"x", "xy", "z", "a", "ab", "abc"}
    place(index, "p", "q", tenant=A)
    assert there(index, "x", "xy", "z", "a", "ab", "abc", "p", "q") == {"x", "xy", "z", "a", "p", "q"}
    place(index, "v", "w")
    assert there(index, "x", "xy", "z", "a", "p", "q") == {"z", "a", "p", "q"}, "who has no quota evicts what is oldest"
    index.check_invariants()


def test_blocks_without_a_tenant_count_toward_the_quota_of_their_parents_tenant() -> None:
    index = DiskIndex(6, quotas={A: 2})
    place(index, "a", tenant=A)
    place(index, "ab", "abc")
    assert there(index, "a", "ab", "abc") == {"a", "ab"}


def test_disk_quota_can_limit_the_blocks_that_belong_to_no_tenant() -> None:
    index = DiskIndex(6, quotas={NO_TENANT: 1})
    place(index, "a", "p", tenant=A)
    place(index, "x", "y")
    assert there(index, "a", "p", "x", "y") == {"a", "p", "y"}


def test_restored_blocks_beyond_a_quota_are_evicted_oldest_first() -> None:
    before = DiskIndex(6)
    place(before, "a", "ab", "p", tenant=A)
    place(before, "x", "y")
    index = DiskIndex(6, before.records().values(), {A: 1})
    assert {record.key for record in index.keep_to_quotas()} == {key("ab"), key("a")}
    assert there(index, "a", "ab", "p", "x", "y") == {"p", "x", "y"}
    index.check_invariants()


class IndexMachine(RuleBasedStateMachine):
    """The model: a list of what is there, the last used last; the first that no other continues goes.

    Texts that begin with a are those of a tenant with a quota, which gives up its own.
    """

    def __init__(self) -> None:
        super().__init__()
        self.index = DiskIndex(SLOTS, quotas={A: QUOTA})
        self.order: list[str] = []
        self.disk: dict[int, Record] = {}

    texts = st.text("ab", min_size=1, max_size=4)

    @rule(text=texts)
    def place(self, text: str) -> None:
        if text in self.order:
            return
        tenant = A if text[0] == "a" else B
        own = tenant == A and sum(each[0] == "a" for each in self.order) == QUOTA
        if own or len(self.order) == SLOTS:
            loose = [each for each in self.order if not any(other[:-1] == each for other in [*self.order, text])]
            if own:
                loose = [each for each in loose if each[0] == "a" and text[:-1] in ["", *self.order]]
            if not loose:
                assert self.index.place(block(text), 1, tenant) is None
                return
            self.order.remove(loose[0])
        record = self.index.place(block(text), 1, tenant)
        assert record is not None
        self.order.append(text)
        self.disk[record.slot] = record

    @rule(text=texts)
    def use(self, text: str) -> None:
        self.index.use(key(text))
        if text in self.order:
            self.order.remove(text)
            self.order.append(text)

    @rule(text=texts)
    def forget(self, text: str) -> None:
        self.index.forget(key(text))
        if text in self.order:
            self.order.remove(text)

    @rule(texts=st.sets(texts, max_size=2))
    def forget_from(self, texts: set[str]) -> None:
        """What is there of the texts, and what follows them without a gap."""
        gone: set[str] = set()
        for text in sorted(self.order, key=len):
            if text in texts or text[:-1] in gone | texts:
                gone.add(text)
        assert {record.key for record in self.index.forget_from(map(key, texts))} == {key(text) for text in gone}
        self.order = [text for text in self.order if text not in gone]

    @rule(text=texts)
    def find(self, text: str) -> None:
        prefixes = [text[:length] for length in range(1, len(text) + 1)]
        expected = next((place for place, prefix in enumerate(prefixes) if prefix not in self.order), len(prefixes))
        found = self.index.find([key(prefix) for prefix in prefixes])
        assert found == tuple(self.disk[record.slot] for record in found)
        assert [record.key for record in found] == [key(prefix) for prefix in prefixes[:expected]]
        for prefix in prefixes[:expected]:
            self.order.remove(prefix)
            self.order.append(prefix)

    @invariant()
    def agrees(self) -> None:
        self.index.check_invariants()
        assert len(self.index) == len(self.order)
        assert all(key(text) in self.index for text in self.order)


TestIndex = IndexMachine.TestCase

records = st.lists(
    st.builds(
        Record,
        slot=st.integers(0, 7),
        key=st.sampled_from([key(text) for text in ("a", "ab", "abc", "x")]),
        parent=st.sampled_from([None, key("a"), key("ab")]),
        checksum=st.integers(0, (1 << 64) - 1),
        turn=st.integers(0, 100),
        tenant=st.sampled_from([NO_TENANT, A, (1 << 64) - 1]),
    ),
    unique_by=lambda record: record.slot,
)


@given(records, st.integers(0, 8))
def test_index_built_from_arbitrary_records_keeps_the_newest_record_of_each_key(found: list[Record], slots: int) -> None:
    index = DiskIndex(slots, found)
    index.check_invariants()
    fitting = [record for record in found if record.slot < slots]
    assert len(index) == len({record.key for record in fitting})
    for record in fitting:
        (kept,) = index.find([record.key])
        assert kept.turn == max(other.turn for other in fitting if other.key == record.key)


@pytest.mark.parametrize("seed", range(8))
def test_an_index_loaded_in_chunks_behaves_like_a_dict(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The records have duplicates, missing parents, cycles and a parent with many children. The dict is in LRU order."""
    monkeypatch.setattr(record_table, "CHUNK_SLOTS", 16)
    random = Random(seed)
    num_slots = 100
    keys = [BlockKey(number.to_bytes(16)) for number in range(1, 200)]
    parents = {each: random.choice((None, keys[0], keys[at - 1], random.choice(keys))) for at, each in enumerate(keys)}
    turns = random.sample(range(1, 1000), num_slots)
    found = [Record(slot, each, parents[each], 0, turns[slot]) for slot, each in enumerate(random.choices(keys, k=num_slots))]
    index = DiskIndex(num_slots, allocated=())
    model = dict[BlockKey, Record]()
    for first in range(0, num_slots, 25):
        index.slots.load(*make_rows(found[first : first + 25]))
    index.link()
    index.add_slots(range(num_slots))
    for record in sorted(found, key=lambda record: record.turn):
        model.pop(record.key, None)
        model[record.key] = record
    for step in range(400):
        chosen = random.choice(keys)
        action = random.random()
        if action < 0.02:
            gone = {chosen}
            while more := {each for each in model if parents[each] in gone} - gone:
                gone |= more
            assert set(index.forget_from([chosen])) == {model.pop(each) for each in gone if each in model}
        elif action < 0.1:
            assert index.forget(chosen) == model.pop(chosen, None)
        elif chosen in model:
            model[chosen] = model.pop(chosen)
            assert index.find([chosen]) == (model[chosen],)
        else:
            if len(model) == num_slots:
                inner = {parents[each] for each in (*model, chosen)}
                del model[next(each for each in model if each not in inner)]
            placed = index.place(Stored(chosen, parents[chosen]), step)
            assert placed is not None
            model[chosen] = placed
        if not step % 20:
            index.check_invariants()
            assert index.records() == model


@given(records, st.data())
def test_disk_index_records_round_trip_and_corrupt_ones_are_skipped(written: list[Record], data: st.DataObject) -> None:
    packed = bytearray(8 * RECORD_BYTES)
    for record in written:
        packed[record.slot * RECORD_BYTES : (record.slot + 1) * RECORD_BYTES] = record.packed()
    assert sorted(read_records(bytes(packed)), key=lambda record: record.slot) == sorted(written, key=lambda record: record.slot)
    place = data.draw(st.integers(0, len(packed) - 1))
    packed[place] ^= data.draw(st.integers(1, 255))
    hit = place // RECORD_BYTES
    slots, rows = parse_rows(bytes(packed))
    assert list(map(Record.unpack, slots.tolist(), map(bytes, rows))) == list(read_records(bytes(packed)))
    assert {record.slot for record in read_records(bytes(packed))} == {record.slot for record in written} - {hit}


def test_records_of_an_earlier_release_without_a_tenant_are_read_as_unowned() -> None:
    content = struct.pack("<16s16sQQ8x", key("ab"), key("a"), 7, 3)
    packed = content + struct.pack("<Q", xxhash.xxh3_64_intdigest(content))
    assert list(read_records(packed)) == [Record(0, key("ab"), key("a"), 7, 3, NO_TENANT)]


def test_write_back_policy_does_not_write_the_newest_blocks_to_disk_until_more_blocks_are_stored() -> None:
    backlog = Backlog(spared=2)
    backlog.follow(Changes(1, (block("a"),)), lambda _: False)
    assert backlog.next(5) == ()
    backlog.follow(Changes(4, (block("ab"), block("abc"), block("x"))), lambda _: False)
    assert [each.key for each in backlog.next(5)] == [key("a"), key("ab")]
    assert [each.key for each in backlog.next(1)] == [key("a")]


def test_block_that_is_evicted_and_stored_again_during_its_disk_write_stays_queued_for_writing() -> None:
    backlog = Backlog()
    backlog.follow(Changes(3, (block("a"), block("ab"), block("x"))), key("x").__eq__)
    first, second = backlog.next(5)
    assert (first.key, second.key) == (key("a"), key("ab"))
    backlog.follow(Changes(6, (Removed(key("ab")), block("ab"))), lambda _: False)
    backlog.done(first)
    assert [each.key for each in backlog.next(5)] == [key("ab")]
    backlog.follow(Changes(7, (Removed(key("ab")),)), lambda _: False)
    assert (len(backlog), backlog.missed) == (0, 2)
    backlog.follow(Changes(9, (block("q"),), is_snapshot=True), lambda _: False)
    assert [each.key for each in backlog.next(5)] == [key("q")]


@pytest.mark.parametrize("seed", range(4))
def test_eviction_queues_pick_the_same_lowest_priority_disk_slot_as_a_full_scan(seed: int) -> None:
    random = Random(seed)
    queues = SlotQueues(40, 2)
    queue_of = dict[int, int]()
    ranks = [0] * 40
    for _ in range(2000):
        slot = random.randrange(40)
        wanted = random.choice(((1,), (2,), (1, 2)))
        if random.random() < 0.6:
            queues.push(slot, queue_of.setdefault(slot, wanted[0]))
        else:
            ranks[slot] = random.randrange(30)
            queues.set_rank(slot, ranks[slot])
        found = queues.find_first(wanted)
        queued = [each for each, queue in queue_of.items() if queue in wanted]
        assert found in ([each for each in queued if ranks[each] == min(map(ranks.__getitem__, queued))] or [None])
        if found is not None and random.random() < 0.2 * (1 + seed):
            queues.remove(slot := random.choice((found, slot)))
            queue_of.pop(slot, None)


def test_a_locked_slot_is_not_reused_until_it_is_unlocked() -> None:
    index = DiskIndex(1)
    (first, second) = (Stored(BlockKey(bytes([number]) * 16), None) for number in (1, 2))
    index.place(first, 0)
    index.lock(0)
    with pytest.raises(SlotBusyError):
        index.place(second, 0)
    index.forget(first.key)
    assert index.place(second, 0) is None
    index.unlock(0)
    assert index.place(second, 0) is not None
    index.check_invariants()


def test_normal_blocks_are_evicted_oldest_first_then_retained_and_then_pinned_ones() -> None:
    index = DiskIndex(4)
    keys = [BlockKey(bytes([number + 1]) * 16) for number in range(8)]
    for key, level in zip(keys, (Keep.PINNED, Keep.RETAINED, Keep.PINNED, Keep.NORMAL), strict=False):
        index.keep(key, level)
        index.place(Stored(key, None), 0)
    index.keep(keys[2], Keep.NORMAL)
    records = [index.place(Stored(key, parent), 0) for parent, key in zip((None, *keys[4:]), keys[4:], strict=False)]
    assert [record and record.slot for record in records] == [2, 3, 1, 0]
