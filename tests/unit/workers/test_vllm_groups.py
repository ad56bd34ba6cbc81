"""Models whose layers do not all attend alike: which blocks of a prompt cross, and in which order."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import ProtocolError
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.groups import Groups, order_blocks
from kvferry.workers.vllm.metadata import Prompt
from kvferry.workers.vllm.outgoing import Outgoing

R, NAME = RequestId("r"), RequestId("name")
SIZE, LAYERS = 4, 2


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


@given(cases())
def test_both_engines_mean_the_same_blocks(case: Case) -> None:
    """What is lacking here is announced there, from the blocks of the same group and place."""
    groups = Groups(SIZE, case.windows)
    ours, theirs = (groups.blocks(held(case, first), case.prompt) for first in (0, 1000))
    last = -(-(groups.tokens(case.prompt) - case.computed) // SIZE)
    load = order_blocks(ours, last)
    outgoing = Outgoing([LAYERS] * len(case.windows), SIZE)
    outgoing.begin([Prompt(R, NAME, theirs)])
    outgoing.end()
    _, blocks, rings = outgoing.open(NAME, 1, load.there, len(load.blocks) - load.there)
    assert [block + 1000 for block in load.blocks] == list(blocks)
    announced = [
        token // SIZE for _, pages in rings if pages for token in range(pages.first_token, pages.first_token + pages.tokens, SIZE)
    ]
    assert sorted(announced) == list(range(load.there, len(load.blocks))), "once each, and none that is there"
    per_group = -(-case.prompt // SIZE) + 1
    crossing = {divmod(load.blocks[place], per_group) for place in announced}
    assert needed(case) <= crossing


@given(cases(), st.data())
def test_layers_are_announced_as_their_groups_write_them(case: Case, data: st.DataObject) -> None:
    """In whatever order; a group may have fewer layers than a block has room for."""
    groups = Groups(SIZE, case.windows)
    blocks = groups.blocks(held(case, 0), case.prompt)
    layers = [LAYERS, *data.draw(st.lists(st.integers(1, LAYERS), min_size=len(blocks) - 1, max_size=len(blocks) - 1))]
    order = data.draw(st.permutations([group for group, count in enumerate(layers) for _ in range(count)]))
    asked = data.draw(st.integers(0, len(order)))
    outgoing = Outgoing(layers, SIZE)
    outgoing.begin([Prompt(R, NAME, blocks)])
    rings = []
    for number, group in enumerate(order):
        if number == asked:
            rings += outgoing.open(NAME, 1, 0, sum(map(len, blocks)))[2]
        rings += outgoing.layer_written(group)
    if asked == len(order):
        rings += outgoing.open(NAME, 1, 0, sum(map(len, blocks)))[2]
    rings += outgoing.end()
    cells = [
        (layer, token)
        for _, pages in rings
        if pages
        for layer in range(pages.first_layer, pages.first_layer + pages.layers)
        for token in range(pages.first_token, pages.first_token + pages.tokens)
    ]
    assert sorted(cells) == [(layer, token) for layer in range(LAYERS) for token in range(sum(map(len, blocks)) * SIZE)]


def test_a_peer_with_other_blocks_is_refused() -> None:
    outgoing = Outgoing([LAYERS] * 2, SIZE)
    outgoing.begin([Prompt(R, NAME, ((BlockId(1), BlockId(2)), (BlockId(3), BlockId(4))))])
    for there, lacks in ((1, 3), (0, 2), (0, 5)):
        with pytest.raises(ProtocolError, match=f"{lacks} of {there + lacks} blocks were requested, but the prompt has 4 in 2"):
            outgoing.open(NAME, 1, there, lacks)
    assert outgoing.open(NAME, 1, 2, 2)[1] == (1, 3, 2, 4)
