"""Which part of a prompt each of two engines computes, without vLLM."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry._released.vllm.split_scheduler import SplitPoints, SplitQuery, choose_split_point
from kvferry.types import RequestId
from kvferry.workers.vllm.handoff.params import Source

R = RequestId("r")
STEP = 2048
LAYERS = 32


@given(st.integers(1, 20_000), st.integers(0, 20_000), st.integers(16, 8192), st.sampled_from([16, 32, 128]))
def test_split_point_is_on_a_block_boundary_or_at_the_end_of_the_prompt(tokens: int, known: int, step: int, block: int) -> None:
    known = min(known, tokens - 1) // block * block
    end = choose_split_point(tokens, known, step, block)
    assert known < end <= tokens
    assert end == tokens or end % block == 0


def seconds(tokens: int, known: int, cost: Callable[[int], float]) -> float:
    """From the first step of the prefill engine to the last layer of both. The decode engine's step has each layer after that of
    the prefill engine's last one. ``cost``: of all tokens up to one."""
    end = choose_split_point(tokens, known, STEP, 128)
    steps = [*range(known, end, STEP), end]
    before = cost(steps[-2]) - cost(known)
    last = cost(end) - cost(steps[-2])
    rest = cost(tokens) - cost(end)
    there = 0.0
    for layer in range(1, LAYERS + 1):
        there = max(there, last * layer / LAYERS) + rest / LAYERS
    return before + (there if rest else last)


@pytest.mark.parametrize("power", [1, 2])
@pytest.mark.parametrize(("tokens", "known", "most"), [(1100, 0, 0.72), (3000, 0, 0.7), (4096, 0, 0.79), (8000, 4000, 0.72)])
def test_split_prefill_of_a_long_prompt_is_faster_than_one_engine(power: int, tokens: int, known: int, most: float) -> None:
    def cost(end: int) -> float:
        return float(end**power)

    assert seconds(tokens, known, cost) <= most * (cost(tokens) - cost(known))


def test_split_prefill_asks_only_once_per_request_how_many_tokens_the_prefill_instance_computes() -> None:
    shares = SplitPoints()
    source = Source("engine", ("h:1",), RequestId("name"), early=True, may_share=True)
    assert shares.tokens(R, source) is None
    assert shares.tokens(R, source) is None
    assert shares.take_asked() == (SplitQuery(R, source),)
    assert shares.take_asked() == ()
    shares.told({R: 128, RequestId("other"): 1})
    assert shares.tokens(R, source) == 128
    shares.ended(R)
    shares.told({R: 128})
    assert shares.tokens(R, source) is None
    shares.ended(R)
    assert shares.take_asked() == (), "nobody wants to know any more"
    assert shares.tokens(R, Source("engine", ("h:1",), R, tokens=64)) == 64
