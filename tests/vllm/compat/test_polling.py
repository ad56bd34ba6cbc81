"""How soon a busy decode instance starts a request whose KV has arrived, with kvferry and with NixlConnector."""

import asyncio

import pytest

from tests.support.tiny_models import tiny_llama
from tests.vllm.support.fleet import NUM_OUTPUT_TOKENS, expected_tokens, make_prompts
from tests.vllm.support.installed import IS_OFFICIAL
from tests.vllm.support.step_rig import start_routes

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not IS_OFFICIAL, reason="needs the newest vLLM: run make test-vllm")]


async def count_steps(route, prompts, expected):
    """Return the fewest steps that a load took. A slow machine can only add to them."""
    running = asyncio.create_task(route.decode.complete([1, 2, 3], max_tokens=1000))
    try:
        assert [await route.generate(prompt, NUM_OUTPUT_TOKENS) for prompt in prompts] == expected
    finally:
        running.cancel()
    return min(record["num_steps"] for record in route.read_records() if record["batch"] > 1)


async def test_decode_starts_a_request_one_step_after_its_kv_arrives_with_kvferry_as_with_nixl(tmp_path):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    prompts = make_prompts("polling", count=5, length=100)
    expected = expected_tokens(model, prompts)
    async with start_routes(model, tmp_path, "CountingScheduler", ("kvferry", "nixl", "both")) as routes:
        steps = {setup: await count_steps(route, prompts, expected) for setup, route in routes.items()}
        assert steps == {"kvferry": 1, "nixl": 1, "both": 1}
        lines = (await routes["kvferry"].decode.http.get("/metrics")).text.splitlines()
        [hits] = [line for line in lines if 'source="p2p"' in line and "_total{" in line]
        assert float(hits.rpartition(" ")[2]) >= 99 * len(prompts)
