"""Real engines that stop, freeze and reject input: other requests are unaffected, and no KV is left behind."""

import asyncio
import contextlib
import json
import os
import random
import signal
import time
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio

from kvferry.router.backends.vllm.overlap import Obstacle, Overlap
from tests.fakes import cluster
from tests.fakes.cluster import eventually, stream_events
from tests.fakes.failover import Cutter, merge
from tests.support.daemons import Daemon, directory_server
from tests.support.outcomes import count_failures
from tests.support.tiny_models import EOS, VOCAB_SIZE, tiny_llama
from tests.system.e2e.cluster_process import children, command_line
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.fleet import edited_copy, holds_blocks, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import fetched, get_pid, minimal_config, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]

TEXT = "/v1/completions"
CHAT = "/v1/chat/completions"
KEY = {"authorization": "Bearer test-key"}
GREEDY = {"model": "tiny", "temperature": 0}
QUESTION = "What does the quick brown fox do, and why does the lazy dog put up with it?"
MESSAGES = [{"role": "user", "content": QUESTION}]
PAD = VOCAB_SIZE - 1


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    """One prefill and two decode instances with an API key and a tool parser. The model never ends a response by itself."""
    folder = tmp_path_factory.mktemp("blame")
    model = folder / "model"
    socket = folder / "directory.sock"
    urls = []
    with edited_copy(tiny_llama(folder / "base", head_dim=32), model) as tensors:
        tensors["lm_head.weight"][EOS] = 0
    flags = ("--api-key=test-key", "--enable-auto-tool-choice", "--tool-call-parser=hermes")
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        for name in ("p", "d0", "d1"):
            sidecar = Daemon(name, folder, f"unix:{socket}", pool_bytes=POOL_BYTES)
            stack.push_async_callback(sidecar.close)
            await sidecar.ready(directory)
            server = serving(
                model,
                folder / f"{name}.serve.log",
                minimal_config(sidecar),
                *flags,
                module="tests.vllm.support.launchers.respawning",
            )
            urls.append(await stack.enter_async_context(server))
        await ready(urls)
        (folder / "api-key").write_text("test-key")
        await verify_fleet(urls[:1], urls[1:], f"--engine-api-key-file={folder}/api-key")
        no_reuse = httpx.Limits(max_keepalive_connections=0)
        async with httpx.AsyncClient(timeout=300, trust_env=False, headers=KEY, limits=no_reuse) as http:
            yield SimpleNamespace(prefill=tuple(urls[:1]), decode=tuple(urls[1:]), http=http, expected=None)


@contextlib.asynccontextmanager
async def start_router(fleet, **options):
    """Start a router that lacks the engines' key, and warm it up so that it dispatches concurrently."""
    await ready(fleet.decode)
    async with cluster.serving([], **{"prefill": fleet.prefill, "decode": fleet.decode, **options}) as router:
        router.http.headers.update(KEY)
        router.http.timeout = 300
        for prompt in make_prompts("warm", 4, 40):
            await complete(router, prompt)
        yield router


async def complete(router, prompt):
    return await router.http.post(TEXT, json={**GREEDY, "prompt": prompt, "max_tokens": 4})


async def count_received(*urls):
    return sum([await fetched(url, "kvferry_received_prompts") for url in urls])


def find_core(url):
    [server] = children(get_pid(url))
    return next(each for each in children(server) if "EngineCore" in str(command_line(each)))


@contextlib.contextmanager
def frozen(url):
    os.kill(core := find_core(url), signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(core, signal.SIGCONT)


def read_output(path, response):
    assert response.status_code == 200, response.text
    if response.headers["content-type"].startswith("text/event-stream"):
        return merge(stream_events(response))
    body = response.json()
    if path == "/v1/responses":
        return body["status"], [part["text"] for item in body["output"] for part in item["content"]]
    return (body["stop_reason"], body["content"]) if path == "/v1/messages" else body["choices"]


# After SIGTERM, the engine would stay until its requests have moved or finished, as test_api_servers.py checks.
@pytest.mark.parametrize("fault", ["SIGINT", "SIGINT to the group", "SIGKILL to the engine core"])
async def test_another_instance_completes_the_requests_of_an_engine_that_goes_away(fleet, fault):
    victim, survivor = fleet.decode
    requests = [
        (TEXT, {"prompt": QUESTION, "max_tokens": 250, "stream": True}),
        (CHAT, {"messages": MESSAGES, "max_tokens": 250}),
        ("/v1/messages", {"messages": MESSAGES, "max_tokens": 250}),
        ("/v1/responses", {"input": QUESTION, "max_output_tokens": 250}),
    ]

    async def send_all(http, url=""):
        responses = await asyncio.gather(*(http.post(url + path, json=GREEDY | body) for path, body in requests))
        return [read_output(path, response) for (path, _), response in zip(requests, responses, strict=True)]

    async def are_running():
        metrics = (await fleet.http.get(f"{victim}/metrics")).text.splitlines()
        return any(line.startswith("vllm:num_requests_running{") and line.endswith(" 4.0") for line in metrics)

    fleet.expected = fleet.expected or await send_all(fleet.http, fleet.prefill[0])
    async with start_router(fleet) as router:
        received = await count_received(survivor)
        [server] = children(get_pid(victim))
        core = find_core(victim)
        router.router.cluster.registry.records[survivor].load += 100
        sending = asyncio.create_task(send_all(router.http))
        await eventually(are_running, "all requests are decoding", 60)
        try:
            if "core" in fault:
                os.kill(core, signal.SIGKILL)
            else:
                (os.killpg if "group" in fault else os.kill)(server, signal.SIGINT)
            assert await sending == fleet.expected
        finally:
            if server in children(get_pid(victim)):
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(server, signal.SIGKILL)
            await eventually(lambda: server not in children(get_pid(victim)), "the instance has exited", 60)
    assert await count_received(survivor) == received + len(requests)


@pytest.mark.healthy_fleet
async def test_abort_by_an_operator_reaches_the_client_and_is_not_retried(fleet):
    async with start_router(fleet, decode=fleet.decode[1:]) as router:
        body = {**GREEDY, "prompt": QUESTION, "max_tokens": 900, "stream": True}
        async with router.http.stream("POST", TEXT, json=body) as response:
            lines = response.aiter_lines()
            await anext(lines)
            await fleet.http.post(f"{fleet.decode[1]}/pause?mode=abort&clear_cache=false")
            await fleet.http.post(f"{fleet.decode[1]}/resume")
            last = [json.loads(line[6:]) async for line in lines if line.startswith("data: {")][-1]
    assert (last["choices"][0]["finish_reason"], last["kvferry"]["attempts"]) == ("abort", 1)


@pytest.mark.parametrize("fields", [{"stop": "never said"}, {"stream_interval": 3}])
async def test_cut_chat_stream_resumes_with_a_tool_parser_and_after_skipped_special_tokens(fleet, fields):
    body = {**GREEDY, "messages": MESSAGES, "max_tokens": 24, "stream": True, **fields}
    url = fleet.decode[1]
    cutter = Cutter(fleet.decode[1])
    for bias in range(10, 60):  # Finds a bias under which the model mixes special tokens into its text.
        body["logit_bias"] = {PAD: bias / 10}
        probe = await fleet.http.post(url + CHAT, json=body | {"return_token_ids": True})
        if merge(stream_events(probe))["token_ids"].count(PAD) >= 3:
            break
    assert 3 <= merge(stream_events(probe))["token_ids"].count(PAD) < 20
    expected = merge(stream_events(await fleet.http.post(url + CHAT, json=body)))
    async with cutter.listening(2) as urls, start_router(fleet, decode=urls) as router:
        received = await count_received(url)
        cuts = range(1, 24 // fields.get("stream_interval", 1))
        for num_events in cuts:
            cutter.cuts = [num_events]
            assert merge(stream_events(await router.http.post(CHAT, json=body))) == expected, num_events
        assert 'kvferry_stream_failovers_total{outcome="resumed"}' in await router.metrics()
    assert await count_received(url) > received + len(cuts)


@pytest.mark.parametrize("path", [TEXT, "/v1/messages"], ids=["concurrent dispatch", "serial dispatch"])
async def test_a_frozen_prefill_is_ejected_and_not_the_decode_instance_that_waits_for_it(fleet, path, monkeypatch):
    if path != TEXT:
        monkeypatch.setattr(Overlap, "decide", lambda *_: Obstacle.DECODE_FULL)
    [prefill] = fleet.prefill
    decode = fleet.decode[1]
    text = f"{path} {QUESTION}"
    body = {"prompt": text} if path == TEXT else {"messages": [{"role": "user", "content": text}]}

    async def is_ejected():
        state = (await router.http.get("/ready")).json()
        assert state["decode"][decode]
        return not state["prefill"][prefill]

    async with start_router(fleet, decode=(decode,)) as router:
        await asyncio.sleep(5)  # The router sees the last progress of both.
        with frozen(prefill):
            sending = router.http.post(path, json={**GREEDY, **body, "max_tokens": 4})
            response, _ = await asyncio.gather(sending, eventually(is_ejected, "prefill is ejected", 30))
        assert response.status_code == 200, response.text

        async def hands_off():
            return (await complete(router, make_prompts(time.monotonic(), 1, 40)[0])).json()["kvferry"]["kv_bytes"]

        await eventually(hands_off, "the prefill instance is back", 90)


async def test_a_frozen_decode_instance_is_avoided_after_two_timeouts(fleet):
    victim, survivor = fleet.decode
    async with start_router(fleet, request_timeout=5.0) as router:
        received = await count_received(survivor)
        with frozen(victim):
            statuses = [(await complete(router, prompt)).status_code for prompt in make_prompts("frozen decode", 12, 40)]
    assert sorted(statuses) == [200] * 10 + [504] * 2
    assert await count_received(survivor) == received + 10


async def test_client_disconnect_at_any_stage_leaks_no_kv_blocks_and_is_no_failure(fleet, run_seed, monkeypatch):
    rng = random.Random(run_seed)
    cutter = Cutter(fleet.prefill[0])

    async def assert_free():
        for url in (*fleet.prefill, *fleet.decode):

            async def is_free(url=url):
                return not await holds_blocks(fleet.http, url)

            await eventually(is_free, "all blocks are free", 2)

    async def count_lost():
        return sum([await fetched(url, "kvferry_lost_prompts") for url in fleet.decode])

    async def leave(prompt, seconds):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(complete(router, prompt), seconds)

    async with cutter.listening(1) as urls, start_router(fleet, prefill=urls) as router:
        started = time.monotonic()
        prompts = make_prompts("leave", 64)
        assert (await complete(router, prompts.pop())).json()["kvferry"]["kv_bytes"]
        seconds = time.monotonic() - started
        num_lost = await count_lost()
        cutter.withheld = []
        body = {**GREEDY, "messages": MESSAGES, "max_tokens": 4}
        with monkeypatch.context() as patch:  # No decode instance may take the KV.
            patch.setattr(Overlap, "decide", lambda *_: Obstacle.DECODE_FULL)
            leaving = asyncio.create_task(router.http.post("/v1/messages", json=body))
            await eventually(lambda: cutter.withheld, "prefill has ended", 60)
        leaving.cancel()
        await assert_free()
        cutter.withheld = None
        for start in range(0, len(prompts), 3):
            await asyncio.gather(*(leave(prompt, rng.uniform(0, 2 * seconds)) for prompt in prompts[start : start + 3]))
        await assert_free()
        for prompt in make_prompts("after leaving", 4, 40):  # vLLM publishes its counters with the outputs of a step.
            await complete(router, prompt)
        assert await count_lost() == num_lost
        assert not count_failures(await router.metrics())


async def test_added_prefill_instance_gets_its_share_of_a_hot_system_prompt(fleet):
    added, decode = fleet.decode
    [system] = make_prompts("system", 1, 900)
    questions = make_prompts("question", 192, 20)

    async def converse():
        responses = [await complete(router, system + questions.pop()) for _ in range(8)]
        return [each.json()["kvferry"]["prefill"] for each in responses]

    async def count_added():
        turns = await asyncio.gather(*(converse() for _ in range(12)))
        return sum(names.count(record.instance.label) for names in turns)

    async with start_router(fleet, prefill=(*fleet.prefill, added), decode=(decode,)) as router:
        record = router.router.cluster.registry.records[added]
        record.cooldown_until = router.router.cluster.clock.now() + 3600
        assert await count_added() == 0
        record.cooldown_until = 0
        num_added = await count_added()
        assert num_added >= 16


async def test_input_that_makes_the_engine_fail_does_not_affect_other_requests(fleet):
    """vLLM 0.32 responds to this with 500, as it does to a ``file:`` image, for which the test environments lack torchvision."""
    empty = {"type": "message", "role": "assistant", "id": "a", "status": "completed", "content": []}
    body = {**GREEDY, "input": [empty], "max_output_tokens": 1}
    prompts = make_prompts("invalid", 6, 40)
    async with start_router(fleet) as router:
        direct = await fleet.http.post(f"{fleet.prefill[0]}/v1/responses", json=body)
        received = await count_received(*fleet.decode)
        if not direct.is_server_error:
            pytest.skip("this vLLM has no internal error for the input")
        for prompt in prompts:
            response = await router.http.post("/v1/responses", json=body)
            assert (response.status_code, response.content) == (direct.status_code, direct.content)
            assert (await complete(router, prompt)).json()["kvferry"]["attempts"] == 1
        retries = [line for line in (await router.metrics()).splitlines() if line.startswith("kvferry_request_retries_total")]
        assert sum(float(line.split()[-1]) for line in retries) == len(prompts)
        assert await count_received(*fleet.decode) == received + len(prompts)
