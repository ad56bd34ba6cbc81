"""One vLLM computes prompts, another one answers them: the tokens are those of a single vLLM, whatever goes wrong between."""

from __future__ import annotations

import asyncio
import os
import random
import signal

import pytest

from tests.support.daemons import eventually
from tests.support.tiny_models import VOCAB_SIZE
from tests.vllm.support.engines import KEEP_SECONDS, Pair, newest_handoffs

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(900)]


def prompts(count: int, seed: int) -> list[list[int]]:
    """Of one token to six hundred: within a block, over several, over several steps."""
    draw = random.Random(seed)
    return [
        [draw.randrange(VOCAB_SIZE) for _ in range(draw.choice((1, 31, 32, 33, draw.randrange(2, 600))))] for _ in range(count)
    ]


async def test_disaggregated_requests_give_the_same_tokens_as_a_single_engine(engines: Pair) -> None:
    asked = prompts(50, seed=1)
    single = await asyncio.gather(*(engines.prefill.ask(tokens, 12) for tokens in asked))
    engines.prefill.forget()
    split = await asyncio.gather(*(engines.ask(tokens, 12) for tokens in asked))
    assert [answer.tokens for answer in split] == [answer.tokens for answer in single]
    assert len({answer.tokens for answer in single}) > 35, "the prompts matter"
    assert all(handoff.error is None for handoff in await newest_handoffs(engines, len(asked)))
    await eventually(engines.all_free, "free")


async def test_pages_are_transferred_during_prefill(engines: Pair) -> None:
    known, *asked = prompts(21, seed=6)
    split, single = await engines.early_and_single(known, asked)
    assert [answer.tokens for answer in split] == [answer.tokens for answer in single]
    assert all(handoff.error is None for handoff in await newest_handoffs(engines, len(asked)))


async def test_only_uncached_blocks_are_transferred(engines: Pair) -> None:
    engines.decode.forget()
    beginning = [*range(200)]
    whole = [*beginning, *range(100)]
    await engines.ask(beginning, 2)
    answer = await engines.ask(whole, 12)
    assert answer.tokens == (await engines.prefill.ask(whole, 12)).tokens
    last, first = await newest_handoffs(engines, 2)
    assert first.report.bytes / 7 == last.report.bytes / 4, "7 blocks of 32 tokens, then 10 without the 6 full ones of these"


async def test_prompt_whose_kv_never_arrives_is_recomputed(engines: Pair) -> None:
    """The source has never heard of it, is not there, or is not named."""
    [tokens] = prompts(1, seed=3)
    single = await engines.prefill.ask(tokens, 12)
    good = await engines.compute(tokens)
    for wrong in ({"remote_request_id": "nobody's"}, {"remote_port": 1}, {"remote_host": None}):
        engines.decode.forget()
        answer = await engines.decode.ask(tokens, 12, good | wrong)
        assert answer.tokens == single.tokens, wrong
    assert (await engines.decode.ask(tokens, 12, good)).tokens == single.tokens
    await eventually(engines.all_free, "free")


async def test_decode_recomputes_if_its_prompt_differs_from_the_prefilled_one(engines: Pair) -> None:
    """Each engine makes tokens of the same messages, and one's chat template may write another date."""
    tokens = [*range(40)]
    other = tokens[::-1]
    single = [(await engines.prefill.ask(each, 12)).tokens for each in (tokens, other)]
    assert single[0] != single[1]
    engines.decode.forget()
    assert (await engines.decode.ask(other, 12, await engines.compute(tokens))).tokens == single[1]
    await eventually(engines.all_free, "free")


async def test_prefill_request_for_more_than_one_output_token_is_not_handed_off(engines: Pair) -> None:
    [tokens] = prompts(1, seed=10)
    assert (await engines.prefill.ask(tokens, 2, {"do_remote_decode": True})).params is None


async def test_aborted_requests_leave_nothing_behind(engines: Pair) -> None:
    """At any time: before, while and after the prompt comes."""
    draw = random.Random(4)

    async def leave(number: int, tokens: list[int]) -> None:
        params = await engines.compute(tokens)
        name = f"leaves-{number}"
        answer = asyncio.create_task(engines.decode.ask(tokens, 200, params, name))
        await asyncio.sleep(draw.random() * 0.1)
        engines.decode.abort(name)
        await answer

    await asyncio.gather(*(leave(number, tokens) for number, tokens in enumerate(prompts(16, seed=4))))
    await eventually(engines.all_free, "free")
    [tokens] = prompts(1, seed=5)
    assert (await engines.ask(tokens, 12)).tokens == (await engines.prefill.ask(tokens, 12)).tokens


async def test_killed_prefill_engine_loses_no_response(engines: Pair) -> None:
    """While its prompts are crossing; and the one that starts again beside the same daemon serves as before."""
    asked = prompts(12, seed=7)
    single = await asyncio.gather(*(engines.prefill.ask(tokens, 12) for tokens in asked))
    params = [await engines.compute(tokens) for tokens in asked]
    engines.decode.forget()
    answers = [asyncio.create_task(engines.decode.ask(tokens, 12, one)) for tokens, one in zip(asked, params, strict=True)]
    await asyncio.sleep(0.01)
    await engines.prefill.kill()
    assert [(await answer).tokens for answer in answers] == [answer.tokens for answer in single]
    await engines.prefill.start()
    engines.decode.forget()
    assert [(await engines.ask(tokens, 12)).tokens for tokens in asked] == [answer.tokens for answer in single]
    await eventually(engines.all_free, "free")


async def test_a_killed_decode_engine_leaves_nothing_behind(engines: Pair) -> None:
    asked = prompts(12, seed=8)
    single = await asyncio.gather(*(engines.prefill.ask(tokens, 12) for tokens in asked))
    params = [await engines.compute(tokens) for tokens in asked]
    lost = [asyncio.create_task(engines.decode.ask(tokens, 12, one)) for tokens, one in zip(asked, params, strict=True)]
    await asyncio.sleep(0.01)
    await engines.decode.kill()
    await asyncio.gather(*lost, return_exceptions=True)
    await engines.decode.start()
    assert [(await engines.ask(tokens, 12)).tokens for tokens in asked] == [answer.tokens for answer in single]
    await eventually(engines.all_free, "free", KEEP_SECONDS + 10)


async def test_frozen_sidecar_corrupts_nothing_when_it_resumes(engines: Pair) -> None:
    """It then finds pages of prompts that the engine has given up, and whose blocks have other content."""
    if engines.as_on_gpu:
        pytest.skip("a sidecar cannot write to device memory")
    draw = random.Random(11)
    [known, *asked], others = ([[draw.randrange(VOCAB_SIZE) for _ in range(600)] for _ in range(count)] for count in (7, 20))
    params = await engines.compute(known)
    await engines.decode.ask(known, 1, params)
    names = [{"transfer_id": f"stopped-{number}"} for number in range(len(asked))]
    decoding = params | {"do_remote_prefill": True, "do_remote_decode": False}
    answers = [
        asyncio.create_task(engines.decode.ask(tokens, 2, decoding | name)) for tokens, name in zip(asked, names, strict=True)
    ]

    async def expected() -> bool:
        return len((await engines.target.status()).holdings) == len(asked)

    await eventually(expected, "expected")
    target = engines.target.process
    target.send_signal(signal.SIGSTOP)
    try:
        await asyncio.to_thread(os.waitid, os.P_PID, target.pid, os.WSTOPPED)
        for tokens, name in zip(asked, names, strict=True):
            await engines.prefill.ask(tokens, 1, name | {"do_remote_decode": True})
        await asyncio.gather(*answers)
        await asyncio.gather(*(engines.decode.ask(tokens, 2) for tokens in others))  # more than all blocks
        before = await engines.decode.digests()
    finally:
        target.send_signal(signal.SIGCONT)
    await eventually(engines.all_free, "free", KEEP_SECONDS + 10)
    assert await engines.decode.digests() == before


async def test_engines_survive_the_death_of_their_sidecars(engines: Pair) -> None:
    """Without them each computes what it is asked, from what it has in its cache; with new ones they are a pair again."""
    asked = prompts(12, seed=9)
    single = [(await engines.prefill.ask(tokens, 12)).tokens for tokens in asked]
    assert [(await engines.decode.ask(tokens, 12)).tokens for tokens in asked[:6]] == single[:6]
    for daemon in (engines.source, engines.target):
        daemon.kill()
    assert [(await engines.ask(tokens, 12)).tokens for tokens in asked] == single
    for daemon in (engines.source, engines.target):
        daemon.start()
        await daemon.ready(engines.directory)

    async def are_a_pair() -> bool:
        engines.decode.forget()
        assert [(await engines.ask(tokens, 12)).tokens for tokens in asked] == single
        return any(handoff.error is None for handoff in (await engines.source.status()).handoffs)

    await eventually(are_a_pair, "handed over", 60)
    await eventually(engines.all_free, "free", KEEP_SECONDS + 10)
