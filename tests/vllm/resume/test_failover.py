"""A stream whose real decode instance fails equals the undisturbed stream."""

import contextlib
import json
import os
import random
import signal
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio

from tests.fakes import cluster
from tests.fakes.cluster import eventually, stream_events
from tests.fakes.failover import Cutter, merge
from tests.support.daemons import Daemon, directory_server
from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import children, command_line
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.greedy_streams import CHAT, GREEDY, PROMPTS, TEXT
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import fetched, get_pid, minimal_config, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("failover")
    model = tiny_llama(folder / "model", head_dim=32)
    socket = folder / "directory.sock"
    urls = []
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        for name in ("p", "d0", "d1"):
            sidecar = Daemon(name, folder, f"unix:{socket}", pool_bytes=POOL_BYTES)
            stack.push_async_callback(sidecar.close)
            await sidecar.ready(directory)
            server = serving(
                model, folder / f"{name}.serve.log", minimal_config(sidecar), module="tests.vllm.support.launchers.respawning"
            )
            urls.append(await stack.enter_async_context(server))
        await ready(urls)
        await verify_fleet(urls[:1], urls[1:])
        yield SimpleNamespace(prefill=tuple(urls[:1]), decode=tuple(urls[1:]), undisturbed={})


async def stream_directly(fleet, path, body):
    async with httpx.AsyncClient(timeout=120, trust_env=False) as http:
        return stream_events(await http.post(fleet.prefill[0] + path, json=body))


async def disturb(fleet, path, num_events, fault, **options):
    """Call ``fault`` with the decode instance's process ID after ``num_events`` events, and check the stream."""
    body = {**GREEDY, **PROMPTS[path], "max_tokens": 250}
    events = []
    if path not in fleet.undisturbed:
        fleet.undisturbed[path] = merge(await stream_directly(fleet, path, body))
    await ready(fleet.decode)
    received = {url: await fetched(url, "kvferry_received_prompts") for url in fleet.decode}
    async with cluster.serving([], prefill=fleet.prefill, decode=fleet.decode, **options) as router:
        async with router.http.stream("POST", path, json=body, timeout=120) as response:
            async for line in response.aiter_lines():
                if line.startswith("data: {"):
                    events.append(json.loads(line[6:]))
                    if len(events) == num_events:
                        survivor, victim = sorted(fleet.decode, key=router.router.cluster.registry.get_load)
                        [pid] = children(get_pid(victim))
                        fault(pid)
        assert 'kvferry_stream_failovers_total{outcome="resumed"} 1.0' in await router.metrics(), events[-1]
    if pid in children(get_pid(victim)):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
    await eventually(lambda: pid not in children(get_pid(victim)), "the instance has exited", 60)
    assert merge(events) == fleet.undisturbed[path]
    assert events[-1]["kvferry"]["decode"] == survivor
    assert await fetched(survivor, "kvferry_received_prompts") == received[survivor] + 1


@pytest.mark.parametrize("number", range(10))
async def test_stream_survives_a_decode_kill_at_a_random_point(fleet, run_seed, number):
    num_events = random.Random(run_seed).sample(range(1, 80), 10)[number]
    await disturb(fleet, (TEXT, CHAT)[number % 2], num_events, lambda pid: os.killpg(pid, signal.SIGKILL))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["crashes", "hangs"])
@pytest.mark.healthy_fleet
async def test_stream_survives_an_engine_core_failure_behind_a_live_api_server(fleet, number):
    def fault(pid):
        [core] = [each for each in children(pid) if "EngineCore" in str(command_line(each))]
        os.kill(core, number)

    await disturb(fleet, CHAT, 20, fault, stall_timeout=8.0)


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        (TEXT, {"logprobs": 0, "return_token_ids": True}),
        (TEXT, {"max_tokens": 24, "stop": slice(9, 14), "repetition_penalty": 1.5}),
        (TEXT, {"max_tokens": 24, "stop": slice(9, 14), "include_stop_str_in_output": True, "stream_interval": 4}),
        (CHAT, {"max_completion_tokens": 24, "stop": slice(9, 14), "logprobs": True, "stream_interval": 3, "cache_salt": "a"}),
        (CHAT, {"max_tokens": 14, "stop": slice(2, 5), "min_tokens": 12, "return_token_ids": True}),
    ],
)
async def test_streamed_output_is_unchanged_by_two_disconnects_at_any_position(fleet, path, fields):
    body = {**GREEDY, **PROMPTS[path], **fields, "stop": None}
    cutter = Cutter(fleet.decode[1])
    if "stop" in fields:
        body["stop"] = merge(await stream_directly(fleet, path, body))["text" if path == TEXT else "content"][fields["stop"]]
    expected = await stream_directly(fleet, path, body)
    await ready([cutter.target])
    async with cutter.listening(3) as urls, cluster.serving([], prefill=fleet.prefill, decode=urls) as router:
        for num_events in range(1, len(expected) + 1):
            cutter.cuts = [num_events, 3]
            assert merge(stream_events(await router.http.post(path, json=body, timeout=120))) == merge(expected), num_events
        assert 'kvferry_stream_failovers_total{outcome="resumed"}' in await router.metrics()
