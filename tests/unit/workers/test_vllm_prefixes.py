"""What the connector for vLLM has of prompts in the store, over any schedule of steps, and preemptions."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import Namespace
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.store_planner import EMPTY_STORE_PLAN, BlockSpan, StoreLookup, StorePlan, StorePlanner

R, SIZE = RequestId("r"), 4
TENANT = Namespace("a")


@given(st.data())
def test_each_full_block_is_stored_once_and_never_fetched_before(data: st.DataObject) -> None:
    tokens = data.draw(st.integers(1, 40))
    full = tokens // SIZE
    known = data.draw(st.integers(0, full))
    store = set(range(known))  # places of a prompt's blocks
    prefixes = StorePlanner(SIZE)
    prefixes.is_new(R, TENANT, range(tokens))
    finds = prefixes.orders().finds
    assert finds == ((StoreLookup(R, TENANT, tuple(range(full * SIZE)), block_tokens=SIZE),) if full else ())
    assert prefixes.stored_beyond(R, 0) == (None if full else 0), "nobody has said yet"
    prefixes.found({R: (known,)})
    for life in range(data.draw(st.integers(1, 3))):  # each but the last ends with a preemption
        blocks = [BlockId(100 * life + place) for place in range(-(-tokens // SIZE))]
        computed = data.draw(st.integers(0, full)) * SIZE  # in the engine's own cache
        elsewhere = prefixes.stored_beyond(R, computed)
        assert elsewhere == max(0, len(store) * SIZE - computed)
        if elsewhere:
            prefixes.fetch(R, elsewhere, blocks)
            assert prefixes.orders().fetches == (BlockSpan(R, computed // SIZE, tuple(blocks[computed // SIZE : len(store)])),)
            computed += elsewhere
        for _ in range(data.draw(st.integers(0, 12))):
            computed += data.draw(st.integers(1, 9))
            prefixes.computes(R, computed, blocks)
            for part in prefixes.orders().keeps:
                assert part.first == len(store), "in their order, without a gap"
                assert part.blocks == tuple(blocks[part.first : part.first + len(part.blocks)])
                store |= set(range(part.first, part.first + len(part.blocks)))
            assert len(store) == max(known, len(store), min(computed // SIZE, full)), "all that is filled is stored"
    prefixes.ended(R)
    assert prefixes.orders().over == ((R,) if full else ())
    assert prefixes.stored_beyond(R, 0) == 0


def test_without_the_store_a_prompt_is_computed_and_it_is_not_told_of_more() -> None:
    """It had no room from the start, or has lost what it had."""
    for known in (None, 1):
        prefixes = StorePlanner(SIZE)
        prefixes.is_new(R, TENANT, range(8))
        prefixes.orders()
        prefixes.found({R: (known,), RequestId("gone"): (1,)})
        if known is not None:
            assert prefixes.stored_beyond(R, 0) == SIZE
            assert prefixes.lacks(R)
            prefixes.found({R: (None,)})
        assert prefixes.stored_beyond(R, 0) == 0
        assert not prefixes.lacks(R)
        prefixes.computes(R, 8, [BlockId(5), BlockId(6)])
        assert prefixes.orders() == StorePlan(over=(R,))


def test_a_request_that_comes_back_under_its_name_is_let_go_and_asked_for_once() -> None:
    prefixes = StorePlanner(SIZE)
    prefixes.is_new(R, TENANT, range(4))
    prefixes.ended(R)
    assert prefixes.orders() == EMPTY_STORE_PLAN, "nobody has heard of it"
    prefixes.is_new(R, TENANT, range(4))
    prefixes.orders()
    prefixes.ended(R)
    prefixes.is_new(R, TENANT, range(8))
    assert prefixes.orders() == StorePlan(finds=(StoreLookup(R, TENANT, tuple(range(8)), block_tokens=SIZE),), over=(R,))


def test_what_every_rank_has_is_stored() -> None:
    prefixes = StorePlanner(SIZE, ranks=3)
    prefixes.is_new(R, TENANT, range(5 * SIZE))
    prefixes.found({R: (4, 2)})
    assert prefixes.stored_beyond(R, 0) is None, "the third has not said"
    prefixes.found({R: (3,)})
    assert prefixes.stored_beyond(R, 0) == 2 * SIZE
    prefixes.orders()
    prefixes.computes(R, 3 * SIZE, [BlockId(place) for place in range(5)])
    assert prefixes.orders().keeps == (BlockSpan(R, 2, (BlockId(2),)),)
    prefixes.found({R: (None,)})
    assert prefixes.stored_beyond(R, 0) == 0
    assert prefixes.orders().over == (R,), "one rank that has lost it is enough"
