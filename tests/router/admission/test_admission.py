"""Admission control as HTTP clients see it."""

import asyncio
from dataclasses import replace

import pytest

from kvferry.router.admission import capacity
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import REQUEST, vllm_cluster


@pytest.mark.parametrize("flooder", ["acme", ""])
async def test_varying_cache_salt_does_not_give_an_api_key_a_larger_share_of_the_queue(tmp_path, flooder):
    keys = tmp_path / "keys.toml"
    hold = asyncio.Event()
    entries = (("flood", flooder), ("other", "other"))
    keys.write_text("".join(f'[[keys]]\nname = "{name}"\nkey = "{name * 8}"\ntenant = "{tenant}"\n' for name, tenant in entries))
    async with vllm_cluster([{"hold": hold}], [{}], max_requests=1, max_queue=4, api_keys_file=keys) as router:
        state = router.cluster.router.cluster.gate.controller
        tasks = []

        def post(name, salt):
            body = REQUEST | {"prompt": name, "cache_salt": salt}
            headers = {"authorization": f"Bearer {name * 8}"}
            return asyncio.create_task(router.http.post("/v1/completions", json=body, headers=headers))

        for number in range(5):
            tasks.append(post("flood", str(number)))
            await eventually(lambda: len(state.running) + len(state.waiting) == len(tasks), "the request has arrived")
        assert await router.counted('queued_requests{model="m"}') == 4
        other = post("other", "x")
        displaced = await tasks.pop()
        assert (displaced.status_code, displaced.json()["error"]["code"]) == (429, "overloaded")
        hold.set()
        assert {each.status_code for each in await asyncio.gather(other, *tasks)} == {200}
        assert [each.body["prompt"] for each in router.prefill[0].asked] == ["flood", "other", "flood", "flood", "flood"]
        assert await router.counted('rejected_requests_total{why="full"}') == 1


@pytest.mark.parametrize(("max_queue", "duration", "expected"), [(0, 7.5, "8"), (1, 7.5, "15"), (0, 500, "60")])
async def test_retry_after_follows_the_duration_of_recent_requests(max_queue, duration, expected):
    hold = asyncio.Event()
    async with vllm_cluster([{"hold": hold}], [{}], max_requests=1, max_queue=max_queue) as router:
        state = router.cluster.router.cluster.gate.controller
        state._mean_duration = duration
        tasks = [asyncio.create_task(router.ask()) for _ in range(1 + max_queue)]
        await eventually(lambda: len(state.running) + len(state.waiting) == len(tasks), "the router is full")
        assert (await router.ask()).headers["retry-after"] == expected
        hold.set()
        await asyncio.gather(*tasks)


async def test_small_prompts_do_not_starve_one_that_needs_the_whole_pool(nodes, monkeypatch):
    monkeypatch.setattr(capacity, "_STARVATION_SECONDS", 0.1)
    prefill, decode = nodes
    prefill.script.prefill_seconds = 0.5
    decode.layout = replace(decode.layout, blocks=32)
    async with serving(nodes) as cluster:
        small = []
        large = None
        while large is None or not large.done():
            small.append(asyncio.create_task(cluster.complete(prompt=[5], max_tokens=2)))
            await asyncio.sleep(0.1)
            if large is None and decode.grants:
                large = asyncio.create_task(cluster.complete(prompt=[5] * 125, max_tokens=2))
        assert {each.status_code for each in await asyncio.gather(large, *small)} == {200}
