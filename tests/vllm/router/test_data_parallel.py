"""The router keeps a conversation on one rank of a real vLLM with ``--data-parallel-size 2`` and no store."""

import contextlib
import json
import os
import re
import signal
from types import SimpleNamespace

import httpx
import pytest

from tests.fakes import cluster
from tests.fakes.vllm import router_process
from tests.support.daemons import Daemon, eventually
from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import children
from tests.vllm.support.checks.feed_checks import check_late_router
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import get_pid, kvferry_of, ready, serving

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

TURN = 64
KEY = "an-admin-key-for-the-tests"


async def converse(server, model, seed):
    """Interleave three conversations of three turns, and return each turn's cached tokens. Taking turns would change ranks."""
    cached = []
    for length in (TURN, 2 * TURN, 3 * TURN):
        prompts = [each[:length] for each in make_prompts(seed, 3, 3 * TURN)]
        responses = [await server.complete(prompt) for prompt in prompts]
        assert [each["choices"][0]["token_ids"] for each in responses] == expected_tokens(model, prompts)
        cached.append([each["usage"]["prompt_tokens_details"]["cached_tokens"] for each in responses])
    return cached


async def count_requests(engine):
    """Return the finished requests of each rank."""
    found = re.findall(
        r'request_success_total\{engine="\d",finished_reason="length".* (\d+)', (await engine.http.get("/metrics")).text
    )
    return [int(each) for each in found]


async def test_router_started_after_vllm_finds_cached_prefixes_without_kv_events_or_a_managed_sidecar(tmp_path):
    model = tiny_llama(tmp_path / "model", head_dim=32)
    transfer = kvferry_of(SimpleNamespace(socket_dir=tmp_path / "sidecar"))
    sidecar = Daemon("sidecar", tmp_path, f"unix:{tmp_path}/absent.sock", pool_bytes=64 << 20)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(sidecar.close)
        flags = "-dp", "2", "--enable-prompt-tokens-details"
        url = await stack.enter_async_context(serving(model, tmp_path / "serve.log", transfer, *flags))
        await ready([url])
        http = await stack.enter_async_context(httpx.AsyncClient(base_url=url, timeout=120, trust_env=False))
        await check_late_router(http, url)

        pid = get_pid(url)
        async with http.stream("GET", "/v1/kvferry/cache/runs"):
            os.kill(pid, signal.SIGTERM)
            await cluster.eventually(lambda: pid not in children(os.getpid()), "vLLM has exited despite the open feed", 60)


async def test_turns_of_a_conversation_are_routed_to_the_same_dp_rank(tmp_path):
    model = tiny_llama(tmp_path / "model", head_dim=32)
    events = json.dumps({"enable_kv_cache_events": True, "endpoint": "tcp://*:0"})
    flags = "-dp", "2", "--enable-prompt-tokens-details", f"--kv-events-config={events}"
    async with contextlib.AsyncExitStack() as stack:
        url = await stack.enter_async_context(serving(model, tmp_path / "serve.log", {}, *flags))
        await ready([url])
        http = httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
        engine = Server(await stack.enter_async_context(http))

        async with router_process([url], [url], extra=[f"--admin-key={KEY}"]) as http:
            router = Server(http)
            assert await converse(router, model, "routed") == [[0] * 3, [TURN] * 3, [2 * TURN] * 3]
            assert sorted(await count_requests(engine)) == [3, 6]

            # Only KV events can tell the router where these prompts are.
            for prompt, rank in zip(make_prompts("direct", 4), "1100", strict=True):
                await engine.complete(prompt, headers={"x-data-parallel-rank": rank})

                async def is_mirrored(prompt=prompt):
                    return (
                        await router.post(
                            "/admin/api/LocatePrefix", {"authorization": f"Bearer {KEY}"}, prefix={"token_ids": prompt}
                        )
                    ).json()["matches"]

                await eventually(is_mirrored, "the router has the events")
                assert (await router.complete(prompt))["usage"]["prompt_tokens_details"]["cached_tokens"] == 192

            [prompt] = make_prompts("named", 1)
            for rank, num_cached in (("0", 0), ("1", 0), ("1", 192)):
                response = await router.complete(prompt, headers={"x-data-parallel-rank": rank})
                assert response["usage"]["prompt_tokens_details"]["cached_tokens"] == num_cached

        async with router_process([url], [url], extra=["--placement=load"]) as http:  # It leaves the choice to vLLM.
            # Each API server takes its own turns, so one round may keep its ranks by chance.
            for number in range(10):
                _, second_turns, _ = await converse(Server(http), model, f"control {number}")
                if 0 in second_turns:
                    break
            assert 0 in second_turns
