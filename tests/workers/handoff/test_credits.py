"""How a load is divided into credits."""

from types import SimpleNamespace

import pytest

from kvferry.transfer.exchange.messages import Send
from kvferry.workers.handoff.credits import BlockCredits, choose_segment
from kvferry.workers.handoff.memory import ArenaMemory


def take_all(plan, promised):
    return list(iter(lambda: plan.take(promised), None))


@pytest.mark.parametrize(("num_blocks", "expected"), [(1, 200), (600, 200), (1500, 500), (9000, 800)])
def test_long_prompts_are_loaded_in_larger_chunks_up_to_the_maximum_staging_allocation(num_blocks, expected):
    assert choose_segment(SimpleNamespace(max_blocks=200, max_lease=800), num_blocks) == expected
    assert choose_segment(ArenaMemory(), num_blocks) == 0


def test_blocks_of_each_cache_group_are_requested_as_they_become_available():
    request = Send("r", num_blocks=12, num_cached=2, num_missing=(3, 7))
    plan = BlockCredits(range(100, 112), (("peer:1", request),), 4)
    assert take_all(plan, ()) == []
    assert [list(credit.cargo) for credit in take_all(plan, (0, 5))] == [[105, 106, 107, 108], [109]]
    assert not plan.is_spent
    assert [list(credit.cargo) for credit in take_all(plan, None)] == [[102, 103, 104], [110, 111]]
    assert plan.is_spent


@pytest.mark.parametrize(
    ("num_receivable", "max_credit", "sizes"), [(9, 100, [9]), (8, 100, [4, 5]), (0, 100, [4, 4, 1]), (9, 3, [3, 3, 3])]
)
def test_all_available_blocks_are_requested_at_once_if_their_staging_slots_are_free(num_receivable, max_credit, sizes):
    plan = BlockCredits(range(9), (("a:1", Send("r", num_blocks=9, num_missing=(3, 6))),), 4, max_credit)
    taken = list(iter(lambda: plan.take(None, num_receivable), None))
    assert [credit.num_slots for credit in taken] == sizes
    assert [block for credit in taken for block in credit.cargo] == list(range(9))
    assert [credit.sources[0][1].segment_blocks for credit in taken] == [4 * (size > 4) for size in sizes]


def test_kv_is_requested_chunk_by_chunk_but_a_redundant_sender_is_contacted_only_once():
    request = Send("r", num_blocks=9, num_missing=(3, 6))
    plan = BlockCredits(range(9), (("a:1", request), ("b:1", Send("r", is_redundant=True))), 4)
    calls = [[(address, each.number, each.num_segments) for address, each in credit.sources] for credit in take_all(plan, None)]
    assert calls == [[("a:1", 0, 3), ("b:1", 0, 0)], [("a:1", 1, 3)], [("a:1", 2, 3)]]
