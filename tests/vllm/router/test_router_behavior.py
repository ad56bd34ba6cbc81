"""The router over real vLLM: it is transparent to clients, and only sick instances leave service.

All tests share four engines, so each test restores what it breaks.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio

from tests.fakes.cluster import eventually, stream_events
from tests.fakes.vllm import free_port, router_process
from tests.support.daemons import Daemon
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.fleet import Server, expected_tokens, make_adapter, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import kvferry_of, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

STALL_SECONDS = 6
SHORT_STALL = f"--stall-timeout={STALL_SECONDS}"
_FLAGS = (
    "--enable-prompt-tokens-details",
    "--worker-extension-cls=tests.vllm.support.plugins.fault_extension.FaultExtension",
    '--weight-transfer-config={"backend": "file"}',
)


class Engine(Server):
    @property
    def url(self):
        return str(self.http.base_url).rstrip("/")

    async def call_extension(self, method, **kwargs):
        """Call the worker extension, then run a step: the connector refuses hand-offs until it has checked the weights again."""
        [result] = (await self.post("/collective_rpc", method=method, kwargs=kwargs)).json()["results"]
        await self.complete([1], max_tokens=1)
        return result

    @contextlib.asynccontextmanager
    async def slowed(self, step_seconds):
        await self.call_extension("set_faults", step_seconds=step_seconds)
        try:
            yield
        finally:
            await self.call_extension("set_faults")

    @contextlib.asynccontextmanager
    async def suspended(self):
        """Stop the EngineCore process. The API server keeps responding."""
        pid = await self.call_extension("get_pid")
        os.kill(int(pid), signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(int(pid), signal.SIGCONT)

    @contextlib.asynccontextmanager
    async def paused(self, mode):
        await self.post(f"/pause?mode={mode}&clear_cache=false")
        try:
            yield
        finally:
            await self.post("/resume")


class Router(Server):
    async def get(self, path="/ready"):
        return (await self.http.get(path)).json()

    async def until(self, condition, seconds=30):
        deadline = time.monotonic() + seconds
        while not condition(state := await self.get()):
            assert time.monotonic() < deadline, state["why"]
            await asyncio.sleep(0.2)
        return state

    async def route(self, prompt, side="prefill", **fields):
        return (await self.complete(prompt, **fields))["kvferry"][side]

    async def warm_up(self, seed):
        """Send enough requests for the router to start dispatching concurrently."""
        await self.generate(make_prompts(1000 + seed, count=8))

    async def stays_whole_during(self, work):
        task = asyncio.ensure_future(work)
        while not (await asyncio.wait({task}, timeout=0.2))[0]:
            assert (await self.get())["why"] is None
        return task.result()


@contextlib.asynccontextmanager
async def start_router(prefill, decode, *flags):
    async with router_process([each.url for each in prefill], [each.url for each in decode], extra=flags) as http:
        yield Router(http)


def tokens_in(response):
    return response["choices"][0]["token_ids"]


def publish_events():
    return "--kv-events-config=" + json.dumps({"enable_kv_cache_events": True, "endpoint": f"tcp://*:{free_port()}"})


@contextlib.asynccontextmanager
async def start_engines(folder):
    """Start ``p1``, ``p2`` and ``d`` on one model, and ``odd``, which is not announced, with other weights and block size."""
    model, other = (tiny_llama(folder / name, seed, head_dim=32) for seed, name in enumerate(("tiny", "other")))
    plans = {
        "p1": ("prefill", model, publish_events(), "--enable-lora"),
        "p2": ("prefill", model, publish_events()),
        "d": ("decode", model, "--enable-lora"),
        "odd": (None, other, "--block-size=64", "--served-model-name", "other", "tiny"),
    }
    fleet = SimpleNamespace(model=model, other=other, directory=f"unix:{folder / 'directory.sock'}")
    stacks = {name: contextlib.AsyncExitStack() for name in plans}

    async def restart(*names):
        for name in names:
            (role, checkpoint, *flags) = plans[name]
            stack = stacks[name]
            await stack.aclose()
            log = folder / f"{name}.serve.log"
            transfer = kvferry_of(SimpleNamespace(socket_dir=folder / name))
            url = await stack.enter_async_context(serving(checkpoint, log, transfer, *_FLAGS, *flags))
            announced = (f"--role={role}", f"--engine-url={url}") if role else ()
            sidecar = Daemon(
                name, folder, fleet.directory if role else f"unix:{folder}/absent.sock", *announced, pool_bytes=POOL_BYTES
            )
            stack.push_async_callback(sidecar.close)
            http = httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
            setattr(fleet, name, Engine(await stack.enter_async_context(http), log, sidecar))
        await ready([getattr(fleet, name).url for name in names])

    fleet.restart = restart
    try:
        await restart(*plans)
        await verify_fleet([fleet.p1.url, fleet.p2.url], [fleet.d.url], directory=fleet.directory)
        yield fleet
    finally:
        await asyncio.gather(*(stack.aclose() for stack in stacks.values()))


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def fleet(tmp_path_factory):
    async with start_engines(tmp_path_factory.mktemp("fleet")) as engines:
        yield engines


@pytest_asyncio.fixture(loop_scope="module")
async def router(fleet):
    """A router with default flags in front of ``p1`` and ``d``."""
    async with start_router([fleet.p1], [fleet.d]) as running:
        yield running


@pytest.mark.parametrize("stream", [False, True])
async def test_response_usage_reports_the_cached_token_count_of_the_prefill_instance(fleet, stream):
    [prefix] = make_prompts(1 + stream, 1, 320)
    cached = []
    async with start_router([fleet.p1, fleet.p2], [fleet.d]) as router, fleet.d.counts(received=10, lost=0):
        for suffix in make_prompts(3, 10, 40):
            options = {"stream": True, "stream_options": {"include_usage": True}} if stream else {}
            response = await router.post("/v1/completions", model="tiny", prompt=prefix + suffix, max_tokens=2, **options)
            last = stream_events(response)[-1] if stream else response.json()
            cached.append((last["usage"]["prompt_tokens_details"]["cached_tokens"], last["kvferry"]["cached_tokens"]))
    assert cached == [(0, 0)] + [(320, 320)] * 9


@pytest.mark.parametrize("stream", [False, True])
async def test_kvferry_response_field_reports_the_handoff(fleet, router, stream):
    for prompt in make_prompts(f"report {stream}", 6):  # The later ones are dispatched concurrently.
        response = await router.post("/v1/completions", prompt=prompt, max_tokens=40, ignore_eos=True, stream=stream)
        report = (stream_events(response)[-1] if stream else response.json())["kvferry"]
        # 7 blocks of 32 tokens, with 3 layers of keys and values for 2 heads of 32 float32 values.
        assert (report["path"], report["kv_bytes"]) == ("shm", 7 * 32 * 3 * 2 * 2 * 32 * 4)
        assert (report["prefill"], report["decode"], report["attempts"]) == (fleet.p1.url, fleet.d.url, 1)


async def test_stream_outlasts_the_default_timeout(fleet, router):
    body = {"model": "tiny", "prompt": make_prompts(4)[0], "max_tokens": 125, "ignore_eos": True, "return_token_ids": True}
    async with fleet.d.slowed(1), fleet.d.counts(received=1, lost=0):
        response = await router.stays_whole_during(router.post("/v1/completions", stream=True, **body))
    assert response.elapsed.total_seconds() > 120
    assert sum(len(tokens_in(event)) for event in stream_events(response)) == 125


@pytest.mark.healthy_fleet
async def test_request_timeout_bounds_a_flowing_stream(fleet):
    async with start_router([fleet.p1], [fleet.d], "--request-timeout=5") as router, fleet.d.slowed(0.2):
        response = await router.post("/v1/completions", prompt="The fox", max_tokens=200, ignore_eos=True, stream=True)
    first, *_, last = stream_events(response)
    assert first["choices"]
    assert last["error"]["code"] == "deadline_exceeded"


async def test_non_streaming_request_does_not_hit_the_idle_timeout_while_the_engine_generates_tokens(fleet):
    async with start_router([fleet.p1], [fleet.d], "--idle-timeout=6") as router, fleet.d.slowed(0.5):
        assert len(tokens_in(await router.complete(make_prompts(5)[0], max_tokens=20))) == 20


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", ["chat/completions", "responses", "messages"])
async def test_chat_requests_are_disaggregated_on_every_chat_endpoint(fleet, router, path, stream):
    messages = [{"role": "user", "content": f"{stream} {path} " * 10}]
    fields = {"input": messages, "max_output_tokens": 16} if path == "responses" else {"messages": messages, "max_tokens": 16}

    async def generate_text(server):
        response = await server.post(f"/v1/{path}", model="tiny", temperature=0, stream=stream, **fields)
        documents = [line[6:] for line in response.text.split("\n") if line.startswith("data: {")] or [response.text]
        values = []
        for document in documents:
            json.loads(document, object_hook=lambda each: values.extend(map(each.get, ("text", "content", "delta"))))
        return "".join(value for value in values if isinstance(value, str))

    async with fleet.d.counts(received=1, lost=0):
        assert await generate_text(router) == await generate_text(fleet.p2) != ""


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("/tokenize", {"prompt": "The fox"}, 200),
        ("/detokenize", {"tokens": [40, 41]}, 200),
        ("/v1/messages/count_tokens", {"messages": [{"role": "user", "content": "The fox"}]}, 200),
        ("/v1/completions", {"prompt": [1] * 2000}, 400),
        ("/v1/completions", {"prompt": [1] * 100, "logprobs": 1000}, 400),
        ("/v1/completions", {"prompt": "The fox", "temperature": -1}, 400),
        ("/v1/completions", {"prompt": "The fox", "model": "absent"}, 404),
        ("/v1/embeddings", {"input": "The fox"}, 404),
    ],
)
async def test_router_returns_the_same_status_and_body_as_a_direct_request_to_the_engine(fleet, router, path, body, status):
    routed, direct = [await server.http.post(path, json={"model": "tiny", **body}) for server in (router, fleet.d)]
    assert (routed.status_code, routed.json()) == (status, direct.json())
    await fleet.p1.reset_prefix_cache()  # Fails if the KV of a refused request is still held.


async def test_only_inference_routes_are_exposed(fleet, router):
    paths = (await fleet.d.http.get("/openapi.json")).json()["paths"]
    # A known route answers 405. A GET below /v1/responses would instead look for a stored response.
    posted = [path.replace("{response_id}", "resp_1") for path in paths if "post" in paths[path]]
    hidden = {path for path in posted if (await router.http.put(path)).status_code == 404}
    assert {"/collective_rpc", "/pause", "/reset_prefix_cache", "/sleep", "/update_weights"} <= hidden
    assert not {path for path in hidden if path.startswith("/v1") and "lora" not in path}


async def test_prompt_logprobs_skip_the_prefill_instance(fleet, router):
    before = await fleet.p1.read_counter("prompt_tokens")
    response = await router.complete(make_prompts(6)[0], prompt_logprobs=1)
    assert len(response["choices"][0]["prompt_logprobs"]) == 200
    assert await fleet.p1.read_counter("prompt_tokens") == before
    assert 'kvferry_undivided_requests_total{why="prompt_logprobs"} 1.0' in (await router.http.get("/metrics")).text


async def test_requests_are_routed_by_model_and_adapter(fleet, tmp_path):
    prompts = make_prompts(7, 4)
    merged = make_adapter(fleet.model, tmp_path / "adapter", 1)
    async with start_router([fleet.p1, fleet.p2], [fleet.d, fleet.odd]) as router:
        for engine in (fleet.p1, fleet.d):
            await engine.post("/v1/load_lora_adapter", lora_name="tuned", lora_path=str(tmp_path / "adapter"))
        await router.until(lambda state: sum("tuned" in each["models"] for each in state["instances"]) == 2)
        for name, checkpoint, num_split in (("tuned", merged, 4), ("tiny", fleet.model, 4), ("other", fleet.other, 0)):
            async with fleet.d.counts(received=num_split, lost=0):
                assert await router.generate(prompts, model=name) == expected_tokens(checkpoint, prompts)
        assert {card["id"] for card in (await router.get("/v1/models"))["data"]} == {"tiny", "tuned", "other"}
    for engine in (fleet.p1, fleet.d):
        await engine.post("/v1/unload_lora_adapter", lora_name="tuned")


async def test_different_block_sizes_are_reported_and_waste_no_prefill(fleet):
    prompts = make_prompts(8)
    before = await fleet.p1.read_counter("prompt_tokens")
    async with start_router([fleet.p1], [fleet.odd]) as router, fleet.odd.counts(received=0, lost=0):
        assert await router.generate(prompts) == expected_tokens(fleet.other, prompts)
        state = await router.get()
    assert not state["whole"]
    assert all(word in state["why"] for word in ("degraded", "block_size: 32", "64"))
    assert await fleet.p1.read_counter("prompt_tokens") == before


async def test_kv_events_reveal_prefixes_that_the_router_never_sent(fleet):
    prompts = make_prompts(9, 4)
    async with start_router([fleet.p1, fleet.p2], [fleet.d]) as router:
        await router.warm_up(9)  # The subscriptions connect meanwhile.
        for holder, other in ((fleet.p2, fleet.p1), (fleet.p1, fleet.p2)):  # The second time, the history is wrong.
            await other.reset_prefix_cache()
            await other.complete([1])  # vLLM publishes events only after a step.
            for fields in ({}, {"cache_salt": "acme"}):
                await holder.generate(prompts, **fields)
                async with fleet.d.counts(received=4, lost=0):
                    reports = [(await router.complete(prompt, **fields))["kvferry"] for prompt in prompts]
                assert [(each["prefill"], each["cached_tokens"]) for each in reports] == [(holder.url, 192)] * 4


@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_hung_engine_is_ejected_and_readmitted(fleet, side):
    prompts = make_prompts(side, 6)
    engines = {"prefill": [fleet.d], "decode": [fleet.d], side: [fleet.p1, fleet.p2]}
    async with start_router(engines["prefill"], engines["decode"]) as router:
        await router.warm_up(10)
        async with fleet.p1.suspended():
            waiting = asyncio.gather(*map(router.complete, prompts[:2]))
            assert "hung" in (await router.until(lambda state: not state[side][fleet.p1.url], seconds=30))["why"]
            responses = [*await waiting, *[await router.complete(prompt) for prompt in prompts[2:4]]]
        assert list(map(tokens_in, responses)) == expected_tokens(fleet.model, prompts[:4])
        assert {each["kvferry"][side] for each in responses[2:]} == {fleet.p2.url}
        assert [each["kvferry"]["attempts"] for each in responses[2:]] == [1, 1]
        await router.until(lambda state: state["whole"])
        assert {await router.route(prompt, side) for prompt in prompts[4:]} == {fleet.p1.url, fleet.p2.url}
        for engine in (fleet.p1, fleet.p2, fleet.d):
            await engine.reset_prefix_cache()  # Fails if the abandoned attempt still holds blocks.


@pytest.mark.parametrize(
    ("count", "length", "step_seconds", "stall_seconds"), [(1, 1000, 4, 12), (24, 250, 0.5, 6)], ids=["long prompt", "long queue"]
)
async def test_slow_prefill_is_not_mistaken_for_a_hung_engine(fleet, count, length, step_seconds, stall_seconds):
    """With asynchronous scheduling, vLLM reports its first step only after it has launched the second, which blocks here."""
    prompts = make_prompts(length, count, length)
    async with start_router([fleet.p1], [fleet.d], f"--stall-timeout={stall_seconds}") as router:
        await router.warm_up(11)
        async with fleet.p1.slowed(step_seconds), fleet.d.counts(received=count, lost=0):
            started = time.monotonic()
            responses = await router.stays_whole_during(asyncio.gather(*map(router.complete, prompts)))
            assert time.monotonic() - started > stall_seconds + 3, "a health check must follow the timeout"
    assert list(map(tokens_in, responses)) == expected_tokens(fleet.model, prompts)


async def test_request_survives_steps_longer_than_the_stall_timeout(fleet):
    [prompt] = make_prompts(12, 1)
    seconds = 2.5 * STALL_SECONDS
    async with start_router([fleet.p1], [fleet.d], SHORT_STALL) as router:
        async with fleet.p1.slowed(seconds):
            assert await router.generate([prompt]) == expected_tokens(fleet.model, [prompt])
        await router.until(lambda state: state["whole"])


@pytest.mark.parametrize("mode", ["keep", "abort"])
async def test_requests_avoid_a_paused_engine(fleet, mode):
    prompts = make_prompts(mode, 6)
    async with start_router([fleet.p1, fleet.p2], [fleet.d]) as router, fleet.d.counts(received=6):
        async with fleet.p1.paused(mode), asyncio.timeout(15):  # Well within the stall timeout.
            assert {await router.route(prompt) for prompt in prompts[:4]} == {fleet.p2.url}
            await router.until(lambda state: "paused" in (state["why"] or ""))  # The next health check finds the cause.
        await router.until(lambda state: state["whole"])
        assert {await router.route(prompt) for prompt in prompts[4:]} == {fleet.p1.url, fleet.p2.url}


@pytest.mark.parametrize("is_announced", [False, True])
async def test_requests_wait_out_a_weight_update_of_all_engines(fleet, is_announced):
    prompts = make_prompts(f"update {is_announced}", 4)
    engines = (fleet.p1, fleet.p2, fleet.d)
    sources = ([], [], f"--directory-listen={fleet.directory}") if is_announced else ([fleet.p1, fleet.p2], [fleet.d])
    async with start_router(*sources, SHORT_STALL) as router:
        await router.until(lambda state: state["whole"] and len(state["instances"]) == 3)
        await router.warm_up(13)
        try:
            async with fleet.p1.paused("keep"), fleet.p2.paused("keep"), fleet.d.paused("keep"):
                for engine in engines:
                    await engine.reload(fleet.other)
                waiting = asyncio.gather(*map(router.complete, prompts[:2]))
                await asyncio.sleep(3 * STALL_SECONDS)
                state = await router.get()
            assert list(map(tokens_in, await waiting)) == expected_tokens(fleet.other, prompts[:2])
            assert state["ready"], "a load balancer would take every router out of service"
            await router.until(lambda state: state["whole"])
            async with fleet.d.counts(received=2, lost=0):
                assert await router.generate(prompts[2:]) == expected_tokens(fleet.other, prompts[2:])
        finally:
            for engine in engines:
                await engine.reload(fleet.model)
                await engine.complete([1])


async def test_seeded_sampling_is_reproducible_with_a_chunked_prompt(fleet, router):
    """vLLM for CPU crashes if it samples with a seed in a step that does not complete the prompt."""
    async with fleet.d.counts(received=2, lost=0):
        first, second = await router.generate(make_prompts(14, 1, 600) * 2, seed=5, temperature=1)
    assert first == second


async def test_self_registered_instances_are_shown_and_drained(fleet):
    prompts = make_prompts(15, 8, 1000)

    async def is_prefilling():
        return 'num_requests_running{engine="0",model_name="tiny"} 1' in (await fleet.p2.http.get("/metrics")).text

    async with start_router([], [], f"--directory-listen={fleet.directory}") as router, fleet.d.counts(received=8, lost=0):
        await router.until(lambda state: state["whole"] and len(state["instances"]) == 3)
        reports = [(await router.complete(prompt))["kvferry"] for prompt in prompts[:2]]
        assert {(each["prefill"], each["decode"], each["attempts"]) for each in reports} == {("p1", "d", 1), ("p2", "d", 1)}
        state = await router.get("/admin/state.json")
        assert {node["node"] for node in state["nodes"] if node["state"] == "ready"} == {"p1", "p2", "d"}
        assert (state["handoffs"][0]["outcome"], state["handoffs"][0]["path"]) == ("complete", "shm")
        async with fleet.p2.slowed(3):
            running = asyncio.gather(*map(router.complete, prompts[2:4]))
            await eventually(is_prefilling, "p2 has computed the first of four chunks", 30)
            command = (sys.executable, "-m", "kvferry.cli", "drain", "p2", f"--router={router.http.base_url}")
            assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0
            assert list(map(tokens_in, await running)) == expected_tokens(fleet.model, prompts[2:4])
        assert {await router.route(prompt) for prompt in prompts[4:]} == {"p1"}
        await fleet.p2.sidecar.stop()
        fleet.p2.sidecar.start()
        await router.until(lambda state: state["prefill"].get(fleet.p2.url))


async def test_request_that_crashes_an_engine_is_not_replayed(fleet):
    prompts = make_prompts(16)
    engines = (fleet.p2, fleet.p1, fleet.d)
    for engine in engines:
        await engine.call_extension("set_faults", fatal_length=77)
    try:
        async with start_router([fleet.p2, fleet.p1], [fleet.d]) as router:
            await router.warm_up(16)
            response = await router.http.post("/v1/completions", json={"model": "tiny", "prompt": [7] * 77})
            assert (response.status_code, response.headers.get("x-should-retry")) == (500, "false"), response.text
            await router.until(lambda state: not state["prefill"][fleet.p2.url])
            await fleet.d.reset_prefix_cache()  # Succeeds once the decode instance has dropped the request.
            assert await router.generate(prompts) == expected_tokens(fleet.model, prompts)
    finally:
        crashed = [name for name in ("p1", "p2", "d") if "injected crash" in getattr(fleet, name).log.read_text()]
        await fleet.restart(*crashed)
        for engine in (fleet.p1, fleet.p2, fleet.d):
            await engine.call_extension("set_faults")
    assert crashed == ["p2"]
