"""Streams whose first token comes from the prefill instance have one engine's events and usage, on every API."""

import contextlib
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio

from tests.fakes import cluster
from tests.fakes.agent_streams import CHAT, MESSAGES, ONLY_BYTES, QUESTION, TEXT, TOOLS, Sdks, approximate, build_case, summarize
from tests.support.tiny_models import EOS, add_tool_calls, tiny_llama
from tests.vllm.support.agent_fleet import AGENT_FLAGS, running
from tests.vllm.support.agent_fleet import CASES as AGENT_CASES
from tests.vllm.support.checks.first_tokens import check_first_tokens, expecting_outcomes
from tests.vllm.support.fleet import Server
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]

CONTEXT = 2048  # The smallest thinking budget of the Messages API is 1,024.
NGRAM = '--speculative-config={"method": "ngram", "num_speculative_tokens": 2, "prompt_lookup_max": 2}'
FLAGS = (*AGENT_FLAGS, f"--max-model-len={CONTEXT}")
CASES = {
    **AGENT_CASES,
    **{f"one token on {path}": build_case(path, 1) for path in (TEXT, *TOOLS)},
    "EOS first": build_case(CHAT, logit_bias={EOS: 100}),
    "stop string first": build_case(TEXT, stop=["g"], logit_bias={70: 100}),
    "end of the context": build_case(TEXT, None, prompt=[70] * (CONTEXT - 1), **ONLY_BYTES),
    "unseeded samples": build_case(TEXT, 4, n=3, temperature=1, top_k=1, **ONLY_BYTES),
    "required tool": build_case(CHAT, 16, tools=TOOLS[CHAT], tool_choice="required"),
    "budget on messages": build_case(
        MESSAGES, 1025, tools=TOOLS[MESSAGES], stop_sequences=["will look"], thinking={"type": "enabled", "budget_tokens": 1024}
    ),
    **{
        f"budget of {budget} in open reasoning": build_case(
            TEXT, 8, prompt=f"{QUESTION}<think>a", thinking_token_budget=budget, logit_bias={70: 20}
        )
        for budget in (0, 1, 2, 5)
    },
}
# The outcome of each case that does not use the prefill instance's token. None means that it is not split.
OTHER_OUTCOMES = {
    **dict.fromkeys(("min_tokens", "stop string before min_tokens"), "min_tokens"),
    **dict.fromkeys(("logprobs", "logprobs on chat", "token IDs"), "logprobs"),
    **dict.fromkeys(("seed", "samples", "regex", "seed on responses", "samples that end apart"), "seed"),
    **dict.fromkeys(("stop string", "schema after reasoning"), "settings"),
    **dict.fromkeys(("logprobs of the prompt", "prompts")),
}


@contextlib.asynccontextmanager
async def start_fleet(folder, *flags):
    model = add_tool_calls(tiny_llama(folder / "model", head_dim=32, max_position_embeddings=CONTEXT))
    async with running(folder, model, ("p", "d"), *flags) as urls, contextlib.AsyncExitStack() as stack:
        fleet = SimpleNamespace()
        for name, [url] in (("prefill", urls.prefill), ("decode", urls.decode)):
            http = httpx.AsyncClient(base_url=url, timeout=300, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
            setattr(fleet, name, Server(await stack.enter_async_context(http)))
        router = await stack.enter_async_context(cluster.serving([], prefill=urls.prefill, decode=urls.decode, stall_timeout=300))
        fleet.split = await stack.enter_async_context(contextlib.aclosing(Sdks(router.url)))
        fleet.alone = await stack.enter_async_context(contextlib.aclosing(Sdks(urls.decode[0])))
        yield fleet


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    async with start_fleet(tmp_path_factory.mktemp("first-token"), *FLAGS) as fleet:
        yield fleet


@pytest.mark.skipif(IS_OFFICIAL, reason="needs vLLM's V1 model runner")
@pytest.mark.healthy_fleet
async def test_v1_model_runner_speculates_correctly_from_the_prefills_first_token(tmp_path):
    async with start_fleet(tmp_path, NGRAM) as fleet, expecting_outcomes(fleet.decode, prefill=3):
        for prompt in ("abcd" * 8, QUESTION, QUESTION * 6):
            case = build_case(TEXT, 16, prompt=prompt, frequency_penalty=0.5)
            assert summarize(TEXT, await fleet.split.read(*case)) == summarize(TEXT, await fleet.alone.read(*case))


@pytest.mark.healthy_fleet
async def test_decode_uses_the_first_token_from_prefill_without_kvferrys_router(fleet):
    await check_first_tokens(fleet.prefill, fleet.decode)


@pytest.mark.parametrize("name", CASES)
async def test_disaggregated_response_stream_equals_that_of_a_single_engine(fleet, name):
    path, body = CASES[name]
    outcome = OTHER_OUTCOMES.get(name, "prefill")
    async with expecting_outcomes(fleet.decode, **({outcome: 1} if outcome else {})):
        actual = summarize(path, await fleet.split.read(path, body))
        assert actual == approximate(summarize(path, await fleet.alone.read(path, body)))
