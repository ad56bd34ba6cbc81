"""A fleet with unequal context lengths serves what its longest instances would serve."""

import contextlib
import uuid

import pytest
from aiohttp import web

from kvferry.config import Engine
from tests.fakes.agent_turns import PATHS, build_turn
from tests.fakes.cluster import eventually, serving
from tests.fakes.streams import WORDS, StreamingEngine
from tests.fakes.vllm import listening

SHORT = 2000
LONG = 4000
MARK = "~"
FLEETS = {
    "pool": ("vllm", [("both", SHORT), ("both", SHORT), ("both", LONG)]),
    "short_prefill": ("vllm", [("prefill", SHORT), ("decode", SHORT), ("decode", LONG)]),
    "sglang_pool": ("sglang", [("null", SHORT), ("null", SHORT), ("null", LONG)]),
    "sglang": ("sglang", [("prefill", SHORT), ("prefill", LONG), ("decode", SHORT), ("decode", LONG)]),
}


class LimitedEngine(StreamingEngine):
    """Counts each ``MARK`` in a request as one token."""

    num_refused = 0
    num_responses = 0
    is_down = False

    async def handle(self, request):
        if self.is_down:
            return web.Response(status=503)
        if request.path == "/v1/models":
            return web.json_response({"data": [{"id": "m", "max_model_len": self.context}]})
        if request.path in PATHS and (await request.text()).count(MARK) > self.context:
            self.num_refused += 1
            return web.json_response({"message": f"This model's maximum context length is {self.context} tokens."}, status=400)
        return await super().handle(request)

    async def _respond(self, request, body):
        self.num_responses += 1
        return await super()._respond(request, body)


@pytest.fixture(params=FLEETS)
async def instances(request):
    """Yield a cluster, and its decode instances by their URLs."""
    kind, members = FLEETS[request.param]
    prefills = []
    decodes = {}
    async with contextlib.AsyncExitStack() as stack:
        for role, context in members:
            engine = LimitedEngine({})
            engine.mode = role if kind == "sglang" else ""
            engine.context = context
            url = await stack.enter_async_context(listening(engine))
            if role != "decode":
                prefills.append(url)
            if role != "prefill":
                decodes[url] = engine
        cluster = await stack.enter_async_context(
            serving([], prefill=tuple(prefills), decode=tuple(decodes), engine=Engine(kind))
        )
        records = cluster.router.cluster.registry.records
        await eventually(lambda: sum(each.is_ready for each in records.values()) == len(members), "all are ready")
        yield cluster, decodes


@pytest.fixture
def fleet(instances):
    """Return a router's client, and the decode instances with the short context."""
    cluster, decodes = instances
    return cluster.http, [each for each in decodes.values() if each.context == SHORT]


async def send_turns(http, result, **options):
    """Send a turn on each API, with and without streaming. Their salts keep them from following each other."""
    responses = []
    for path in PATHS:
        for streams in True, False:
            fields = {"stream": streams, "cache_salt": uuid.uuid4().hex}
            responses.append(await http.post(path, json=build_turn(path, result, **options) | fields))
    return responses


async def test_long_prompt_or_output_avoids_short_instances(fleet):
    http, short = fleet
    responses = await send_turns(http, f"{MARK}abc" * (SHORT + 1))
    responses += await send_turns(http, "ok", max_tokens=SHORT)
    assert all(WORDS[-1] in each.text for each in responses)
    assert not any(each.num_refused or each.num_responses for each in short)


async def test_underestimated_prompt_gets_the_response_of_the_longest_instance(fleet):
    http, _ = fleet
    for response in await send_turns(http, MARK * (SHORT + 1)):
        assert WORDS[-1] in response.text
    for response in await send_turns(http, MARK * (LONG + 1)):
        assert response.status_code == 400
        assert str(LONG) in response.json()["message"]


@pytest.mark.slow
async def test_prompt_that_fits_only_an_instance_which_is_down_gets_a_status_that_clients_retry(instances):
    cluster, decodes = instances
    [(url, long)] = [(url, each) for url, each in decodes.items() if each.context == LONG]
    records = cluster.router.cluster.registry.records
    long.is_down = True
    await eventually(lambda: not records[url].is_ready, "the router notices the failure")
    for response in await send_turns(cluster.http, MARK * (SHORT + 1)):
        assert response.status_code == 503
        assert "long enough" in response.text
    for response in await send_turns(cluster.http, f"{MARK}abc" * 4 * LONG):
        assert response.status_code == 400

    long.is_down = False
    await eventually(lambda: records[url].is_ready, "the instance is back")
    for response in await send_turns(cluster.http, MARK * (SHORT + 1)):
        assert WORDS[-1] in response.text


async def test_short_turns_still_use_short_instances(fleet):
    http, short = fleet

    async def uses_short():
        await send_turns(http, "ok")
        return any(each.num_responses for each in short)

    await eventually(uses_short, "a short instance responds")


async def send_batch(http, prompts, max_tokens):
    body = {"model": "m", "prompt": prompts, "max_tokens": max_tokens, "cache_salt": uuid.uuid4().hex}
    response = await http.post("/v1/completions", json=body)
    assert WORDS[-1] in response.text


async def test_batch_with_a_long_sequence_avoids_short_instances(fleet):
    """SGLang would accept it, and end the response where its KV cache is full."""
    http, short = fleet
    for _ in range(4):
        await send_batch(http, ["a", "b"], SHORT)
        await send_batch(http, [[1] * (SHORT // 2), [2], [3]], SHORT // 2)
        await send_batch(http, ["abc " * (SHORT // 2)] * 100, SHORT // 2)
    assert not any(each.num_responses for each in short)


@pytest.mark.parametrize("num_prompts", [20, 500])
async def test_batch_of_short_sequences_still_uses_short_instances(fleet, num_prompts):
    http, short = fleet

    async def uses_short():
        await send_batch(http, [uuid.uuid4().hex * 32 for _ in range(num_prompts)], 8)
        return any(each.num_responses for each in short)

    await eventually(uses_short, "a short instance responds")
