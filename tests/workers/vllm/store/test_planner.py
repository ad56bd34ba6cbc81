"""The store's planner under any order of answers, copies, failures and ends, and the keys of its blocks."""

import hashlib
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import Fingerprint, block_keys
from kvferry.workers.vllm.groups import Group, Groups
from kvferry.workers.vllm.messages.store import CHAIN, Answer, Discard, Expect, Find, Inputs, Release, Seal, StoreReport
from kvferry.workers.vllm.store.blocks import EngineBlocks
from kvferry.workers.vllm.store.chains import Chains, Entry
from kvferry.workers.vllm.store.planner import StorePlanner
from tests.fakes.vllm_store import BlockPool

SIZE = 4
NUM_RANKS = 2
POOLS = ("a", "b")


def start(num_blocks, chain=None, pool=None):
    pool = pool or BlockPool(20)
    planner = StorePlanner(Chains(Groups(SIZE)), EngineBlocks(pool), NUM_RANKS)
    planner.reset(POOLS)
    planner.look_up(find := Find("r", Inputs("", tuple(range(num_blocks * SIZE)))), chain)
    assert planner.take_orders() == (find,)
    return planner, pool


def answer(planner, pool, num_blocks, num_cached):
    planner.apply(StoreReport(answers=(Answer(pool, "r", CHAIN, tuple(range(num_blocks)), num_cached, num_cached),)))


@pytest.mark.parametrize(("start", "end", "tiers"), [(0, 8, [2, 3, 1, 2]), (3, 7, [0, 2, 1, 1]), (0, 2, [2, 0, 0, 0])])
def test_store_hit_is_attributed_to_the_tiers_that_had_its_blocks(start, end, tiers):
    planner = StorePlanner(Chains(Groups(SIZE)), EngineBlocks(BlockPool(20)), NUM_RANKS)
    planner.reset(POOLS)
    planner.look_up(Find("r", Inputs("", tuple(range(9 * SIZE)))))
    answer(planner, "a", 9, 8)
    planner.apply(StoreReport(answers=(Answer("b", "r", CHAIN, tuple(range(9)), 8, 8, restored=(3, 1, 2)),)))
    assert planner.split_by_tier("r", start * SIZE, end * SIZE) == [count * SIZE for count in tiers]


def test_merging_store_reports_keeps_the_lora_adapters_of_the_later_one():
    assert (StoreReport(adapters={1: "old"}) + StoreReport(adapters={1: "new"}) + StoreReport()).adapters == {1: "new"}


@given(st.data())
def test_blocks_are_committed_in_order_after_all_ranks_wrote_them_and_released_after_all_copies(data):
    total = data.draw(st.integers(1, 8))
    planner, pool = start(total)
    cached = {name: data.draw(st.integers(0, total)) for name in POOLS}
    for name in POOLS:
        assert planner.get_hit("r") is None
        answer(planner, name, total, cached[name])
    assert planner.get_hit("r") == min(cached.values())
    tables = [range(1, 9)]
    computed = 0
    sealed = min(cached.values())
    has_failed = False
    num_releases = 0
    # one entry per rank and copy; the ranks that wrote each block
    pending = []
    written = dict.fromkeys(range(total), 0)
    events = data.draw(st.lists(st.sampled_from(["step", "step", "read", "report", "report", "fail", "finish", "reset"])))
    for event in [*events, "finish", *["report"] * 2 * len(events)]:
        ends_request = event == "finish" and planner.has("r")
        if event == "step" and planner.lacks_chain("r"):
            planner.write_chain("r", computed := computed + data.draw(st.integers(1, 12)), tables)
        elif event == "read" and (hit := planner.get_hit("r")):
            assert hit <= sealed
            planner.read("r", 0, hit * SIZE, tables)
        elif event in ("report", "fail") and pending:
            copy, is_write = pending.pop(data.draw(st.integers(0, len(pending) - 1)))
            has_failed |= event == "fail"
            for block in copy.blocks if is_write and event == "report" else ():
                written[block - 1] += 1
            planner.apply(StoreReport(copies=((copy.number, event == "report"),)))
        elif event == "finish":
            planner.finish("r")
        elif event == "reset":
            has_failed = True
            planner.reset(POOLS)
        reads, writes = planner.take_copies()
        for copy in writes:
            assert max(copy.blocks) <= computed // SIZE
            assert copy.slots == {name: tuple(block - 1 for block in copy.blocks if block > cached[name]) for name in POOLS}
        pending += [(copy, copy in writes) for copy in (*reads, *writes) for _ in range(NUM_RANKS)]
        assert all(pool.blocks[block].ref_cnt for copy, is_write in pending if is_write for block in copy.blocks)
        expects = []
        for order in planner.take_orders():
            if isinstance(order, Seal):
                assert not num_releases
                assert order.end > sealed
                assert all(written[block] == NUM_RANKS for block in range(sealed, order.end))
                sealed = order.end
            elif isinstance(order, Expect):
                expects.append(order)
            else:
                assert (order, pending) == (Release("r"), [])
                num_releases += 1
        if ends_request and any(is_write for _, is_write in pending):
            assert expects == [Expect("r")]
        assert ends_request or not expects
    assert (num_releases, pool.num_held, planner.is_busy) == (1, 0, False)
    assert has_failed or sealed == max(min(cached.values()), min(computed // SIZE, total))


@pytest.mark.parametrize(("event", "written"), [("none", [(2, 3, 4)]), ("reused", [(2,)]), ("reset", []), ("store full", [])])
def test_finished_response_stores_only_the_blocks_that_vllm_has_not_reused_or_reset(event, written):
    pool = BlockPool(5)
    for block in pool.blocks[1:4]:
        block.block_hash = block.block_id
    planner, _ = start(4, [None, *pool.blocks[2:]], pool)  # The first has left its window, but is stored.
    planner.finish("r")
    assert pool.num_held == 1, "only the block that vLLM's prefix cache does not keep"
    answer(planner, "a", 4, 1)
    if event == "store full":
        planner.apply(StoreReport(answers=(Answer("b", "r", CHAIN),)))
    answer(planner, "b", 4, 1)
    if event == "reused":
        pool.blocks[3].block_hash = "other"
    if event == "reset":
        planner.cancel_waiting()
    _, writes = planner.take_copies()
    assert [copy.blocks for copy in writes] == written
    planner.apply(StoreReport(copies=tuple((copy.number, True) for copy in writes) * NUM_RANKS))
    assert (planner.take_orders()[-1], pool.num_held, planner.is_busy) == (Release("r"), 0, False)


def test_store_keys_of_additional_cache_groups_and_of_media_follow_the_documented_format():
    def blake(*parts):
        return hashlib.blake2b(b"".join(parts), digest_size=16).digest()

    root = "", Fingerprint("m", "1", "bfloat16"), 8, range(16)
    plain = block_keys(*root)
    units = block_keys(*root, block_extras={1: b"image"})
    fields = (plain[0], struct.pack("<8I", *range(8, 16)), b"image")
    assert units == [plain[0], blake(*(struct.pack("<I", len(field)) + field for field in fields))]
    chains = Chains(Groups.of([Group(4, window=6), Group(4), Group(8)]))
    derived = [blake(units[0], struct.pack("<II", 1, offset)) for offset in (0, 1)]
    assert chains.derive_chain_keys(units)[:3] == (*derived, units[0])
    assert chains.list_tail([2]) == [Entry(0, 2), Entry(0, 3)]
    digest = blake(units[1], struct.pack("<II", 0, 1))
    assert chains.derive_keys(units, [Entry(0, 3)]) == (digest[:8] + b"tail" + digest[12:],)


@pytest.mark.parametrize("first_bad", [None, 1])
def test_abandoned_prompt_publishes_no_write_and_deletes_only_what_is_proved_bad(first_bad):
    planner, _ = start(4)
    for name in POOLS:
        answer(planner, name, 4, 2)
    planner.write_chain("r", 4 * SIZE, [range(1, 5)])
    _, [write] = planner.take_copies()
    planner.abandon("r", first_bad)
    assert planner.take_orders() == (() if first_bad is None else (Discard("r", first_bad),))
    planner.apply(StoreReport(copies=((write.number, True),) * NUM_RANKS))
    assert planner.take_orders() == (Release("r"),)
    assert not planner.is_busy
