"""The prefilling one of two paced instances computes NaN, and prompts share a prefix."""

import asyncio

from tests.fakes.vllm import router_process
from tests.vllm.support.fleet import make_prompts
from tests.vllm.support.paced_pool import set_pace
from tests.vllm.support.traffic import Stream, wait_for_tokens, wait_until


async def _complete_all(http, prompts):
    streams = [Stream(prompt, 2) for prompt in prompts]
    await asyncio.gather(*(each.read(http) for each in streams))
    return [each.tokens for each in streams]


async def check_withdrawal(pool):
    """This stops the second instance."""
    healthy, faulty = pool.instances
    [prefix] = make_prompts("shared", 1, 136)
    prompts = [(*prefix, *each) for each in make_prompts("own", 12, 4)]
    for instance in pool.instances:
        await set_pace(instance, slowdown=0)
    expected = await _complete_all(faulty.http, prompts)
    await faulty.reset_prefix_cache()
    await faulty.rpc("compute_nans")
    await set_pace(healthy, slowdown=2)
    async with router_process([faulty.url], [healthy.url]) as http, asyncio.TaskGroup() as group:

        async def has_withdrawn():
            listing = (await http.post("/admin/api/ListOperations", json={})).json()
            return [(each["action"], each["state"]) for each in listing["operations"]] == [("withdraw", "succeeded")]

        holder = Stream(prompts[0], 800)  # It keeps blocks from before the withdrawal in use.
        holding = group.create_task(holder.read(http))
        await wait_for_tokens(holder, 2)
        assert holder.tokens[:2] == expected[0], "the decode instance has used the bad KV"
        await wait_until(has_withdrawn, "the router has withdrawn an instance")
        readiness = (await http.get("/ready")).json()
        assert (readiness["prefill"], readiness["decode"]) == ({faulty.url: False}, {healthy.url: True})
        assert f"{faulty.url} is withdrawn" in str(readiness["warnings"])
        assert await _complete_all(http, prompts) == expected
        assert not holding.done()
        holder.is_abandoned = True
        await set_pace(healthy, slowdown=0)
        await pool.resize(1)
        assert await _complete_all(http, prompts) == expected, "the holder's freed blocks have spoilt other requests"
