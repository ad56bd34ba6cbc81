"""Models with layers that see the latest tokens alone: vLLM keeps only their last blocks, in groups of their own."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.daemons import eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_gemma3, tiny_mistral
from tests.vllm.support.engines import KEEP_SECONDS, Pair, newest_handoffs, pair
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(900)]

WINDOW = 97
"""Tokens. With blocks of 32, some prompts below end where what the last token sees begins a block."""


PAIRS = {"some": (tiny_gemma3, False), "all": (tiny_mistral, False), "some, as on a GPU": (tiny_gemma3, True)}


@pytest_asyncio.fixture(loop_scope="module", scope="module", params=PAIRS)
async def engines(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    if not PYTHON:
        pytest.skip("needs vLLM: run make test-vllm")
    folder = tmp_path_factory.mktemp("windows")
    tiny, as_on_gpu = PAIRS[request.param]
    async with pair(PYTHON, tiny(folder / "model", window=WINDOW), folder, as_on_gpu=as_on_gpu) as both:
        yield both


async def test_handoff_of_sliding_window_kv_gives_the_same_tokens_as_a_single_engine(engines: Pair) -> None:
    draw = random.Random(1)
    lengths = [
        1,
        2,
        WINDOW - 1,
        WINDOW,
        WINDOW + 1,
        *range(127, 131),
        *range(191, 195),
        *(draw.randrange(2, 900) for _ in range(25)),
    ]
    asked = [[draw.randrange(VOCAB_SIZE) for _ in range(length)] for length in lengths]
    single = await asyncio.gather(*(engines.prefill.ask(tokens, 12) for tokens in asked))
    assert len({answer.tokens for answer in single}) > 25, "the prompts matter"
    engines.prefill.forget()
    split = await asyncio.gather(*(engines.ask(tokens, 12) for tokens in asked))
    assert [answer.tokens for answer in split] == [answer.tokens for answer in single]
    await eventually(engines.all_free, "free")
    crossed = await newest_handoffs(engines, len(asked) - 1)  # of one token nothing can
    assert all(handoff.error is None for handoff in crossed)


async def test_prefill_keeps_sliding_window_blocks_until_decode_has_fetched_them(engines: Pair) -> None:
    """When it is computed, vLLM gives up what the next token does not attend to, and the last one needs a block of that."""
    draw = random.Random(4)
    asked = [[draw.randrange(VOCAB_SIZE) for _ in range(128)] for _ in range(8)]
    others = [[draw.randrange(VOCAB_SIZE) for _ in range(900)] for _ in range(12)]
    single = [await engines.prefill.ask(tokens, 12) for tokens in asked]
    engines.prefill.forget()
    engines.decode.forget()
    params = [await engines.compute(tokens) for tokens in asked]
    for tokens in others:  # they use each free block again
        await engines.prefill.ask(tokens, 1)
    split = [await engines.decode.ask(tokens, 12, one) for tokens, one in zip(asked, params, strict=True)]
    assert [answer.tokens for answer in split] == [answer.tokens for answer in single]
    await eventually(engines.all_free, "free")


async def test_decode_instance_correctly_recomputes_concurrent_prompts_whose_kv_never_arrives(engines: Pair) -> None:
    """Each takes more blocks then than it was to come to, and others wait with theirs."""
    draw = random.Random(5)
    asked = [[draw.randrange(VOCAB_SIZE) for _ in range(900)] for _ in range(12)]
    single = [await engines.prefill.ask(tokens, 12) for tokens in asked]
    engines.decode.forget()
    params = await engines.compute([1, 2]) | {"remote_request_id": "nobody's"}
    answers = await asyncio.gather(*(engines.decode.ask(tokens, 12, params) for tokens in asked))
    assert [answer.tokens for answer in answers] == [answer.tokens for answer in single]
    await eventually(engines.all_free, "free", KEEP_SECONDS + 10)


async def test_sliding_window_kv_sent_during_prefill_gives_the_same_tokens_as_a_single_engine(engines: Pair) -> None:
    draw = random.Random(2)
    known, *asked = [[draw.randrange(VOCAB_SIZE) for _ in range(draw.randrange(2, 900))] for _ in range(21)]
    split, single = await engines.early_and_single(known, asked)
    assert [answer.tokens for answer in split] == [answer.tokens for answer in single]
    await eventually(engines.all_free, "free")


async def test_handoff_of_a_sliding_window_model_skips_blocks_that_decode_has_cached(engines: Pair) -> None:
    draw = random.Random(3)
    whole = [draw.randrange(VOCAB_SIZE) for _ in range(500)]
    engines.decode.forget()
    await engines.ask(whole[:470], 2)
    answer = await engines.ask(whole, 12)
    last = (await engines.source.status()).handoffs[0]
    engines.decode.forget()
    assert answer.tokens == (await engines.ask(whole, 12)).tokens == (await engines.prefill.ask(whole, 12)).tokens
    assert last.report.bytes < (await engines.source.status()).handoffs[0].report.bytes
