"""A check of the cache feed, for tests that have a real vLLM with two data-parallel ranks and cached tokens in its usage."""

from tests.fakes.locating import LOCATE_PATH, build_lookup, count_engine_blocks
from tests.fakes.verify import ADMIN_KEY
from tests.fakes.vllm import router_process
from tests.support.daemons import eventually
from tests.vllm.support.fleet import Server, make_prompts

NUM_TOKENS = 64


async def check_late_router(http, url):
    """A router finds what each rank cached before it started, and sees an idle engine's reset."""
    prompts = make_prompts("late", 3, NUM_TOKENS + 1)
    for prompt, rank in zip(prompts, "110", strict=True):
        await Server(http).complete(prompt, max_tokens=1, headers={"x-data-parallel-rank": rank})
    for query, status in (("rank=2", 404), ("rank=x", 400), ("interval=nan", 400)):
        assert (await http.get(f"/v1/kvferry/cache/runs?{query}")).status_code == status
    async with router_process([url], [url], extra=[f"--admin-key={ADMIN_KEY}"]) as router:

        async def has_prompts(number):
            counts = [count_engine_blocks(await router.post(LOCATE_PATH, **build_lookup(each))) for each in prompts]
            return sum(map(bool, counts)) == number

        await eventually(lambda: has_prompts(3), "the router has both snapshots", 30)
        for prompt in prompts:
            response = await Server(router).complete(prompt, max_tokens=1)
            assert response["usage"]["prompt_tokens_details"]["cached_tokens"] == NUM_TOKENS
        (await http.post("/reset_prefix_cache")).raise_for_status()
        await eventually(lambda: has_prompts(0), "the router has seen the reset", 30)
