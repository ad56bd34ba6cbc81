"""Admission control as HTTP clients see it."""

import asyncio

import pytest

from tests.fakes.cluster import eventually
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
