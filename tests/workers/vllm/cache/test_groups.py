"""Models whose layers do not all attend alike: which blocks of a prompt cross, and in which order."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import ProtocolError
from kvferry.transfer.exchange.messages import Offer, Send
from kvferry.transfer.exchange.reading import locate
from kvferry.types import RequestId
from kvferry.workers.vllm.groups import Groups, order_blocks

R = RequestId("r")
NAME = RequestId("name")
SIZE = 4
LAYERS = 2


@dataclass(frozen=True)
class Case:
    """``computed``: tokens that the receiving engine has, in whole blocks."""

    windows: tuple[int | None, ...]
    prompt: int
    computed: int


@st.composite
def cases(draw: st.DrawFn) -> Case:
    windows = tuple(draw(st.lists(st.one_of(st.none(), st.integers(2, 20)), min_size=1, max_size=4)))
    prompt = draw(st.integers(2, 60))
    return Case(windows, prompt, draw(st.integers(0, (prompt - 2) // SIZE)) * SIZE)


def held(case: Case, first: int) -> list[list[int]]:
    """A block for each of the prompt's and one for its answer, numbered group after group."""
    blocks = -(-case.prompt // SIZE) + 1
    return [[first + group * blocks + place for place in range(blocks)] for group in range(len(case.windows))]


def needed(case: Case) -> set[tuple[int, int]]:
    """Group and place of each block with a token that the next one to be computed attends to, and that is not there; slow."""
    groups = Groups(SIZE, case.windows)
    tokens = groups.tokens(case.prompt)
    return {
        (group, token // SIZE)
        for group, window in enumerate(case.windows)
        for token in range(case.computed, tokens)
        if window is None or tokens - token < window
    }


def read(lengths, num_cached, num_blocks, num_missing=()):
    """Return the positions of an offer that a reader's missing blocks come from."""
    request = Send(NAME, num_blocks=num_blocks, num_cached=num_cached, num_missing=num_missing)
    runs = locate(Offer(1, NAME, lengths), SIZE, request, None).find_runs(0, num_blocks * SIZE)
    return [token // SIZE for first, end in runs for token in range(first, end, SIZE)]


@given(cases(), st.booleans())
def test_prefill_and_decode_select_the_same_blocks_of_each_cache_group(case: Case, is_version_0_1: bool) -> None:
    groups = Groups(SIZE, case.windows)
    ours, theirs = (groups.blocks(held(case, first), case.prompt) for first in (0, 1000))
    assert groups.count_blocks(case.prompt) == tuple(map(len, theirs))
    load = order_blocks(ours, -(-(groups.tokens(case.prompt) - case.computed) // SIZE))
    num_missing = () if is_version_0_1 else tuple(count for _, count in load.spans)
    offered = [block for group in theirs for block in group]
    positions = read(tuple(map(len, theirs)), load.there, len(load.blocks), num_missing) if load.blocks else []
    assert [offered[position] - 1000 for position in positions] == list(load.blocks[load.there :])
    per_group = -(-case.prompt // SIZE) + 1
    assert needed(case) <= {divmod(block, per_group) for block in load.blocks[load.there :]}


def test_request_for_a_block_count_that_does_not_match_the_prompt_is_refused() -> None:
    for there, lacks in ((1, 3), (0, 2), (0, 5)):
        with pytest.raises(ProtocolError, match=f"{lacks} of {there + lacks} blocks were requested, but the prompt has 4 in 2"):
            read((2, 2), there, there + lacks)
    assert read((2, 2), 2, 4) == [1, 3]
