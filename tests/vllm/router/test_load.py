"""A burst of 400 requests on a real pair with batches of 8, behind a router on default flags."""

import asyncio
import contextlib

import aiohttp
import pytest

from tests.fakes.cluster import eventually
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.deployment import Deployment, start
from tests.vllm.support.fleet import expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.readme import read_handoff_recipe
from tests.vllm.support.servers import ready

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


async def test_burst_is_handed_off_and_is_overtaken_by_an_urgent_request_and_by_another_tenant(tmp_path):
    checkpoint = tiny_llama(tmp_path / "model", head_dim=32)
    prompts = make_prompts("burst", 402, 40)
    expected = expected_tokens(checkpoint, prompts)
    finished = []
    handed_off = set()

    async def generate(number, **fields):
        body = {"prompt": prompts[number], "max_tokens": len(expected[number]), "temperature": 0, **fields}
        async with session.post("/v1/completions", json=body | {"return_token_ids": True, "ignore_eos": True}) as response:
            result = await response.json()
        finished.append(number)
        if result["kvferry"].get("kv_bytes"):
            handed_off.add(number)
        return result["choices"][0]["token_ids"]

    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        instances = []
        for role in ("kv_producer", "kv_consumer"):
            recipe = read_handoff_recipe(role=role, directory=deployment.target)
            instances.append(await start(deployment, role, checkpoint, recipe, "--scheduling-policy=priority"))
        await ready([each.url for each in instances])
        decode = instances[1]
        router = await deployment.start_router(decode)
        session = aiohttp.ClientSession(
            str(router.http.base_url),
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(),
            raise_for_status=True,
        )
        num_received = await decode.read_counter("kvferry_received_prompts")
        async with session, decode.counts(lost=0):
            burst = [asyncio.create_task(generate(number)) for number in range(400)]
            await eventually(lambda: len(finished) >= 20, "the burst is being served", 300)
            assert await asyncio.gather(*burst, generate(400, priority=-1), generate(401, kv_namespace="chat")) == expected
        assert await decode.read_counter("kvferry_received_prompts") - num_received == len(handed_off)
    assert handed_off >= set(range(401))  # The other tenant's short prompt may bypass the prefill instance.
    assert max(finished.index(400), finished.index(401)) < 200
