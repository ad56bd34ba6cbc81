"""A router follows the prefix caches of mock vLLM instances through their feeds."""

import asyncio

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.router.admission.queue import Entry
from kvferry.router.backends.proxy.prefixes.finder import PrefixFinder
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand
from tests.fakes.cluster import eventually
from tests.fakes.vllm import vllm_cluster
from tests.fakes.vllm_events import PROMPT, SIZE, create_feed, make_event, store

GOLDEN = [-2478236613047387908, -4448182167542504124]


def test_block_hashes_match_golden_values():
    arguments = ("salt",), [0, 1, 2**32 - 1, 3, 4], 2
    assert hash_blocks(*arguments) == GOLDEN


async def test_a_new_router_routes_by_blocks_from_before_its_start_and_sees_evictions(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.recent_blocks._RECENT_SECONDS", 1e-6)
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.evictions._MAX_AGE_SECONDS", 0)
    feeds = [create_feed(), create_feed()]
    events = [store(PROMPT, index) for index in range(8)]
    feeds[1].log.apply(events)
    async with vllm_cluster([{"cache_feed": each} for each in feeds], [{}]) as router:
        urls = [each.url for each in router.prefill]
        await router.until(lambda body: body["whole"] and all(body["prefill"].values()))
        vllm = router.cluster.router.backend.vllm
        caches = [vllm.monitors[url].cache for url in urls]

        async def route(prompt):
            return {(await router.ask(prompt=prompt)).json()["kvferry"]["prefill"] for _ in range(3)}

        await eventually(lambda: len(caches[1]) == 8, "the router has read the cache")
        assert await route(PROMPT) == {urls[1]}
        model = vllm.monitors[urls[1]].instance.models[0]
        waiting = await vllm.prefixes.refine(Demand(model, engine=VLLM), {"model": model, "prompt": PROMPT}, {})
        assert waiting.refresh_hits().hit_ratios == {urls[1]: 8 * SIZE / len(PROMPT)}
        feeds[1].log.apply([make_event("BlockRemoved", block_hashes=each["block_hashes"]) for each in events[1:]])
        feeds[0].log.apply(events[:4])
        await eventually(lambda: [*map(len, caches)] == [4, 1], "the router has read the changes")
        assert await route(PROMPT) == {urls[0]}
        assert Entry(waiting, "", 0.0).complete(waiting).hit_ratios == {urls[1]: SIZE / len(PROMPT)}

        monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.recent_blocks._RECENT_SECONDS", 1e12)
        assert len(await route("new " * 64)) == 1, "the history counts until the engine has had time to report"


async def test_background_tokenization_of_a_long_turn_finishes_after_its_request_has_ended(monkeypatch, caplog):
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30)
    has_ended = asyncio.Event()
    learned = []
    learn_turn = PrefixFinder._learn_turn

    async def learn_late(*arguments):
        await has_ended.wait()
        await learn_turn(*arguments)
        learned.append(True)

    monkeypatch.setattr(PrefixFinder, "_learn_turn", learn_late)
    prompt = "the quick fox ran " * 1600
    feeds = [create_feed(), create_feed()]
    feeds[1].log.apply([store(prompt, index) for index in range(len(prompt) // SIZE)])
    async with vllm_cluster([{"cache_feed": each} for each in feeds], [{"cache_feed": create_feed()}]) as router:
        await router.until(lambda body: body["whole"])
        cache = router.cluster.router.backend.vllm.monitors[router.prefill[1].url].cache
        await eventually(lambda: len(cache) == len(prompt) // SIZE, "the router has read the cache")
        await router.ask(prompt=prompt)
        await router.ask(prompt=prompt + "and on " * 20)
        has_ended.set()
        await eventually(lambda: learned or "internal error" in caplog.text, "the turn has been tokenized")
        assert learned


async def test_size_of_a_cache_is_known_only_if_the_router_follows_it():
    async with vllm_cluster([{"cache_feed": create_feed(), "num_blocks": 100}], [{"num_blocks": 100}]) as router:
        await router.until(lambda body: body["whole"])
        records = router.cluster.router.cluster.registry.records
        followed, other = (records[each.url].backlog.kv for each in (*router.prefill, *router.decode))
        assert followed.max_cached_tokens == 100 * router.prefill[0].block_size
        assert other.max_cached_tokens == float("inf")
