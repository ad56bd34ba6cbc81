"""A trainer's pauses, sleeps and cache resets on two real vLLMs, which are a pool to one router and a fixed pair to another."""

import asyncio
import contextlib
import itertools
import random
from types import SimpleNamespace

import pytest
import pytest_asyncio

from tests.fakes.cluster import eventually, stream_events
from tests.fakes.vllm import router_process
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.checks.pauses import check_request_at_paused_decode, control, resuming
from tests.vllm.support.deployment import Deployment
from tests.vllm.support.fleet import NUM_OUTPUT_TOKENS, Server, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import ready

pytestmark = [
    pytest.mark.extended,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

LEASE_SECONDS = 10
# Each control call with the call that ends its effect.
CONTROLS = {
    **{
        f"/pause?mode={mode}&clear_cache={clears}": "/resume"
        for mode, clears in itertools.product(("abort", "wait", "keep"), ("true", "false"))
    },
    "/sleep?level=1": "/wake_up",
    "/sleep?level=1&mode=keep": "/wake_up",
    "/reset_prefix_cache?reset_running_requests=true": "/resume",
}
_PREFILL = {"do_remote_decode": True}
_EXPIRY = "no decode instance requested in time"


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def shared_fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pauses")
    model = tiny_llama(folder / "model", head_dim=32)
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(folder, stack)
        deployment.settings["keep_seconds"] = LEASE_SECONDS
        prefill, decode = pair = [await deployment.start(name, model, "") for name in ("both0", "both1")]
        await ready([each.url for each in pair])
        pool = await stack.enter_async_context(router_process([], [], extra=[f"--directory-listen={deployment.target}"]))
        fixed = await stack.enter_async_context(router_process([prefill.url], [decode.url]))
        yield SimpleNamespace(model=model, pair=pair, prefill=prefill, decode=decode, pool=Server(pool), fixed=Server(fixed))


@pytest_asyncio.fixture(loop_scope="module")
async def fleet(shared_fleet):
    """The fleet, in which the test must let no lease expire and leave no block held."""
    await wait_until_whole(shared_fleet)
    num_expired = count_expired(shared_fleet)
    yield shared_fleet
    for instance in shared_fleet.pair:
        await instance.complete([1])

        async def is_free(instance=instance):
            return not await instance.read_metric("kv_cache_usage_perc")

        await eventually(is_free, "all blocks are released", 3 * LEASE_SECONDS)
    assert count_expired(shared_fleet) == num_expired


def count_expired(fleet):
    return sum(each.log.read_text().count(_EXPIRY) for each in fleet.pair)


async def wait_until_whole(fleet):
    async def is_whole():
        states = [(await router.http.get("/ready")).json() for router in (fleet.pool, fleet.fixed)]
        return all(state["whole"] and len(state["instances"]) == 2 for state in states)

    await eventually(is_whole, "both routers use both instances", 60)


async def read_retries(router):
    return [line for line in (await router.http.get("/metrics")).text.splitlines() if line.startswith("kvferry_request_retries")]


@contextlib.asynccontextmanager
async def rolling_out(fleet, routers):
    """Keep four clients busy. Like a trainer's, they repeat an aborted request. All tokens must be right."""
    prompts = make_prompts("rollouts", 8, 400)
    expected = expected_tokens(fleet.model, prompts)
    fields = {"model": "tiny", "max_tokens": NUM_OUTPUT_TOKENS, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
    salts = itertools.count()
    is_over = asyncio.Event()

    async def roll_out(router, is_stream):
        rng = random.Random(next(salts))
        is_aborted = False
        while is_aborted or not is_over.is_set():
            index = rng.randrange(len(prompts))
            body = {**fields, "prompt": prompts[index], "cache_salt": f"{id(is_over)} {next(salts)}", "stream": is_stream}
            response = await router.post("/v1/completions", **body)
            choices = [each["choices"][0] for each in (stream_events(response) if is_stream else [response.json()])]
            tokens = [token for choice in choices for token in choice["token_ids"] or ()]
            is_aborted = choices[-1]["finish_reason"] == "abort"
            assert tokens == expected[index][: len(tokens) if is_aborted else None]

    retries = [await read_retries(router) for router in routers]
    clients = asyncio.gather(*(roll_out(routers[number % len(routers)], number < 2) for number in range(4)))
    try:
        yield
    finally:
        is_over.set()
        await clients
    assert [await read_retries(router) for router in routers] == retries


async def take_step(fleet, rng, path, undo):
    """Send a control call to both instances, in any order, and undo it once both have returned."""
    await wait_until_whole(fleet)
    await asyncio.sleep(0.2 + 0.2 * rng.random())
    try:
        for instance in rng.sample(fleet.pair, 2):
            await control(instance, path)
            await asyncio.sleep(rng.choice((0, 0.05, 0.3)))
    finally:
        for instance in rng.sample(fleet.pair, 2):
            await instance.post(undo)


async def test_prefill_instance_pauses_while_its_kv_is_queued_at_a_paused_instance(fleet):
    await check_request_at_paused_decode(fleet.model, *fleet.pair)


@pytest.mark.parametrize("mode", ["abort", "keep"])
async def test_request_that_reaches_a_paused_decode_instance_holds_up_no_pause_and_is_served_afterwards(fleet, mode):
    prompts = make_prompts(f"late {mode}", 1)
    async with resuming(*fleet.pair):
        await control(fleet.decode, f"/pause?mode={mode}")
        waiting = asyncio.create_task(fleet.fixed.generate(prompts))
        await asyncio.sleep(1)
        await control(fleet.prefill, "/pause?mode=wait")
    assert await waiting == expected_tokens(fleet.model, prompts)


async def test_instances_that_have_prefilled_for_each_other_both_pause(fleet):
    prompts = make_prompts("crosswise", 2)
    params = [await instance.prefill(prompt) for instance, prompt in zip(fleet.pair, prompts, strict=True)]
    async with resuming(*fleet.pair):
        pausing = asyncio.gather(*(control(each, "/pause?mode=keep&clear_cache=false") for each in fleet.pair))
        await asyncio.sleep(0.5)
        requests = zip(reversed(fleet.pair), prompts, params, strict=True)
        waiting = asyncio.gather(*(each.generate([prompt], kv_transfer_params=own) for each, prompt, own in requests))
        await pausing
    assert [tokens for [tokens] in await waiting] == expected_tokens(fleet.model, prompts)


@pytest.mark.parametrize("path", [each for each in CONTROLS if "wait" in each or "keep" in each or "reset" in each])
async def test_load_from_a_paused_prefill_instance_holds_up_no_control_call(fleet, path):
    known, prompt = make_prompts(path, 2)
    params = await fleet.prefill.prefill(known)
    await fleet.decode.complete(known, kv_transfer_params=params)
    name = {"transfer_id": f"stuck-{list(CONTROLS).index(path)}"}

    async def is_loading():
        return await fleet.decode.read_metric("kv_cache_usage_perc") and not await fleet.decode.read_metric(
            "num_requests_running"
        )

    async with resuming(fleet.prefill):
        await control(fleet.prefill, "/pause?mode=keep")
        prefilling = asyncio.create_task(fleet.prefill.complete(prompt, max_tokens=1, kv_transfer_params=name | _PREFILL))
        waiting = asyncio.create_task(fleet.decode.generate([prompt], kv_transfer_params=params | name))
        await eventually(is_loading, "the request has blocks for its load", 30)
        try:
            await control(fleet.decode, path)
        finally:
            await fleet.decode.post(CONTROLS[path])
        assert await waiting == expected_tokens(fleet.model, [prompt])
    await prefilling


async def test_cache_reset_succeeds_while_kv_is_kept_for_another_instance(fleet):
    [prompt] = make_prompts("reset", 1)
    params = await fleet.prefill.prefill(prompt)
    assert (await control(fleet.prefill, "/reset_prefix_cache")).json()["success"]
    await fleet.prefill.generate(make_prompts("overwrite", 10, 900))
    assert await fleet.decode.generate([prompt], kv_transfer_params=params) == expected_tokens(fleet.model, [prompt])


@pytest.mark.parametrize("path", ["/v1/completions", "/v1/chat/completions"])
@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_abort_before_the_first_token_reaches_the_client_of_a_stream(fleet, side, path):
    """The request is queued on a paused instance, which is then paused in the mode that aborts it."""
    instance = getattr(fleet, side)
    prompt = {"prompt": "The fox"} if path == "/v1/completions" else {"messages": [{"role": "user", "content": "The fox"}]}
    for _ in range(5):  # A health check can see the first pause in time, and then keeps the request in the router.
        await wait_until_whole(fleet)
        async with resuming(instance):
            await control(instance, "/pause?mode=keep")
            waiting = asyncio.create_task(fleet.fixed.post(path, model="tiny", max_tokens=2, stream=True, **prompt))
            await asyncio.sleep(0.3)
            await control(instance, "/pause")
        last = stream_events(await waiting)[-1]
        if last["choices"][0]["finish_reason"] == "abort":
            break
    assert (last["choices"][0]["finish_reason"], last["kvferry"]["attempts"]) == ("abort", 1)


async def test_eight_default_pauses_under_traffic_let_no_lease_expire(fleet):
    rng = random.Random(1)
    async with rolling_out(fleet, [fleet.fixed]):
        for _ in range(8):
            await take_step(fleet, rng, "/pause", "/resume")


async def test_every_control_call_returns_under_the_traffic_of_two_routers(fleet):
    rng = random.Random(2)
    async with rolling_out(fleet, [fleet.fixed, fleet.pool]):
        for path, undo in CONTROLS.items():
            await take_step(fleet, rng, path, undo)
