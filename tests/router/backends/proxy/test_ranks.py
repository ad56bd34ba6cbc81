"""Routing to data-parallel ranks, over fake servers. tests/vllm and tests/sglang check it on real ones."""

import asyncio
import contextlib
import itertools
from collections import Counter

import msgspec
import pytest
import zmq.asyncio
from aiohttp.test_utils import RawTestServer

from kvferry.config import Engine, Placement
from tests.fakes.cluster import eventually, serving
from tests.fakes.data_parallel import DataParallelVllm
from tests.fakes.sglang import FakeSglang, serve_pair
from tests.fakes.vllm import VllmCluster, listening
from tests.fakes.vllm_events import create_feed

TURN = 256
KEY = "an-admin-key-for-the-tests"


@contextlib.asynccontextmanager
async def start(*, is_split=False, placement=None, **attributes):
    kept = {}
    options = {"placement": placement} if placement else {}
    prefill = DataParallelVllm(kept, **attributes)
    decode = DataParallelVllm(kept, **attributes)
    async with (
        listening(prefill),
        listening(decode),
        serving([], admin_key=KEY, prefill=(prefill.url,) * is_split, decode=(decode.url,), **options) as cluster,
    ):
        yield VllmCluster(cluster.http, [prefill], [decode], cluster)


async def count_cached(router, prompt, **headers):
    response = await router.http.post("/v1/completions", json={"model": "m", "prompt": prompt}, headers=headers)
    return response.json()["usage"]["prompt_tokens_details"]["cached_tokens"]


async def converse(router):
    """Return the cached tokens of each turn of five interleaved conversations."""
    return [[await count_cached(router, letter * turn * TURN) for letter in "abcde"] for turn in (1, 2, 3)]


@pytest.mark.parametrize("is_split", [False, True])
async def test_conversations_stick_to_their_dp_rank_and_spread_over_all_ranks(is_split):
    async with start(is_split=is_split, first_rank=8) as router:
        assert await converse(router) == [[0] * 5, [TURN] * 5, [2 * TURN] * 5]
        for server in router.decode + router.prefill * is_split:
            assert server.served == [0, 1, 2, 3, 0] * 3
        assert len((await router.http.get("/ready")).json()["instances"]) == 1 + is_split


async def test_load_based_placement_lets_the_engine_choose_the_dp_rank():
    async with start(placement=Placement.LOAD) as router:
        assert (await converse(router))[1] == [0] * 5
        assert not any("x-data-parallel-rank" in each.headers for each in router.decode[0].asked)


async def test_requests_with_a_hot_prefix_spread_over_dp_ranks_and_avoid_a_busy_rank():
    async with start(loads=[0, 50, 0, 0]) as router:
        [server] = router.decode
        prompt = "a" * 2 * TURN
        await count_cached(router, prompt)
        server.hold = asyncio.Event()
        requests = [asyncio.create_task(count_cached(router, prompt)) for _ in range(18)]
        await eventually(lambda: len(server.served) == 19, "all have arrived")
        assert Counter(server.served[1:]) == {0: 6, 2: 6, 3: 6}
        server.hold.set()
        await asyncio.gather(*requests)
        for letter in "xyz":
            await count_cached(router, letter * TURN)
        assert set(server.served[-3:]) == {0, 2, 3}


async def test_dp_rank_in_the_request_header_is_used_and_remembered_for_the_next_turn():
    async with start(is_split=True) as router:
        await count_cached(router, "a" * TURN, **{"x-data-parallel-rank": "2"})
        assert await count_cached(router, "a" * 2 * TURN) == TURN
        assert router.prefill[0].served == router.decode[0].served == [2, 2]
        refused = await router.http.post("/v1/completions", json={"prompt": "a"}, headers={"x-data-parallel-rank": "4"})
        assert (refused.status_code, "out of range" in refused.text) == (400, True)


async def test_named_rank_goes_to_the_vllm_instance_that_has_it():
    async def send(prompt, rank):
        body = {"model": "m", "prompt": prompt}
        response = await cluster.http.post("/v1/completions", json=body, headers={"x-data-parallel-rank": rank})
        return response.status_code

    narrow = DataParallelVllm({}, loads=[0])
    wide = DataParallelVllm({}, loads=[0, 50])
    async with listening(narrow), listening(wide):
        urls = narrow.url, wide.url
        async with serving([], prefill=urls, decode=urls) as cluster:
            records = cluster.router.cluster.registry.records
            await eventually(lambda: max(each.num_ranks for each in records.values()) == 2, "the ranks are known", 60)
            assert [await send(letter * TURN, "1") for letter in "abcd"] == [200] * 4
            assert set(wide.served) == {1}
            assert await send("a", "2") == 400


@pytest.mark.parametrize(
    ("prefill_ranks", "decode_ranks", "fields"),
    [
        ((), (1, 2), {"routed_dp_rank": 1}),
        ((1, 2), (1,), {"routed_dp_rank": 1}),
        ((1,), (2, 3), {"routed_dp_rank": 2}),
        ((1, 2), (1,), {"disagg_prefill_dp_rank": 1}),
    ],
    ids=["pool", "prefill", "decode", "override"],
)
async def test_named_rank_goes_to_the_sglang_instances_that_have_it(prefill_ranks, decode_ranks, fields):
    async def listen(mode, num_ranks):
        server = await stack.enter_async_context(RawTestServer(FakeSglang(mode, num_ranks).handle))
        return f"http://127.0.0.1:{server.port}"

    async with contextlib.AsyncExitStack() as stack:
        prefills = [await listen("prefill", each) for each in prefill_ranks]
        decodes = [await listen("decode" if prefills else "null", each) for each in decode_ranks]
        options = {"prefill": tuple(prefills or decodes), "decode": tuple(decodes), "placement": Placement.LOAD}
        cluster = await stack.enter_async_context(serving([], engine=Engine.SGLANG, **options))
        for letter in "abcdef":
            response = await cluster.http.post("/generate", json={"text": letter, **fields})
            assert response.status_code == 200, response.text
        response = await cluster.http.post("/generate", json={"text": "a"} | dict.fromkeys(fields, 3))
        assert response.status_code == 400


@pytest.mark.parametrize(("is_split", "stream"), [(False, False), (False, True), (True, False)])
async def test_request_is_retried_if_its_rank_was_removed(is_split, stream):
    async with start(is_split=is_split) as router:
        router.prefill[0].num_ranks = router.decode[0].num_ranks = 1
        for letter in "abc":
            response = await router.ask(prompt=letter, stream=stream)
            assert (response.status_code, "answer" in response.text) == (200, True)


async def test_decode_pressure_counts_the_requests_of_other_routers():
    async with start(loads=[240]) as router:
        assert f'kvferry_pool_pressure{{model="m",role="decode"}} {240 / 256}' in await router.cluster.metrics()


async def test_decode_load_metric_uses_the_engines_kv_usage_for_requests_unknown_to_the_routers():
    async with start(loads=[8], num_blocks=10_000, steps=500_000) as router:  # That is a KV usage of 0.5.
        assert await router.counted('pool_pressure{model="m",role="decode"}') == pytest.approx(0.5, abs=0.01)


async def test_next_turn_goes_to_the_same_dp_rank_before_the_cache_feed_reports_it(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.recent_blocks._RECENT_SECONDS", 1e12)
    async with start(cache_feed=create_feed("z" * TURN, 1)) as router:
        [monitor] = router.cluster.router.backend.vllm.monitors.values()
        await eventually(
            lambda: monitor.mirror and len(monitor.mirror.ranks) == 4 and monitor.mirror.is_complete, "it has all feeds"
        )
        assert await converse(router) == [[turn * TURN] * 5 for turn in range(3)]


async def test_router_picks_the_dp_rank_by_kv_events_rather_than_by_where_it_sent_the_prompt_before():
    with zmq.asyncio.Context() as context, contextlib.ExitStack() as stack:
        publishers = [stack.enter_context(context.socket(zmq.XPUB)) for _ in range(3)]
        sequences = Counter()
        endpoints = tuple(f"tcp://*:{each.bind_to_random_port('tcp://127.0.0.1')}" for each in publishers)
        async with start(endpoints=endpoints, loads=[0] * 3) as router:
            [server] = router.decode
            for each in publishers:
                each.linger = 0
                await each.recv()  # The subscription.

            async def publish(rank, event, num_blocks):
                """Publish an event, and wait until the instance as a whole has this many blocks of the prompt."""
                await publishers[rank].send_multipart([b"", sequences[rank].to_bytes(8), msgspec.msgpack.encode([0.0, [event]])])
                sequences[rank] += 1

                async def is_applied():
                    query = {"prefix": {"token_ids": list(b"a" * TURN)}}
                    response = await router.http.post(
                        "/admin/api/LocatePrefix", json=query, headers={"authorization": f"Bearer {KEY}"}
                    )
                    matches = response.json()["matches"]
                    return sum(tier["numBlocks"] for each in matches for tier in each["tiers"]) == num_blocks

                await eventually(is_applied, "the event is applied")

            def stored(*hashes):
                tokens = {"token_ids": list(b"a" * 64 * len(hashes)), "block_size": 64}
                return {"type": "BlockStored", "parent_block_hash": None, "block_hashes": hashes, **tokens}

            await publish(1, stored(11, 12), 2)
            await publish(2, stored(21, 22, 23, 24), 4)
            await count_cached(router, "a" * TURN)
            await publish(2, {"type": "BlockRemoved", "block_hashes": [24, 23, 22]}, 2)
            await count_cached(router, "a" * TURN)
            assert server.served == [2, 1]
            await publish(1, {"type": "AllBlocksCleared"}, 1)
            await publish(2, {"type": "BlockRemoved", "block_hashes": [21, 21]}, 0)


async def test_sglang_prefill_and_decode_get_separate_dp_ranks_and_decode_is_told_the_prefill_rank():
    async def send(text, **fields):
        assert (await cluster.http.post("/generate", json={"text": text, **fields})).status_code == 200
        sent = prefill.bodies[-1], decode.bodies[-1]
        assert sent[0].get("routed_dp_rank") == sent[1].get("disagg_prefill_dp_rank")
        return tuple(each.get("routed_dp_rank") for each in sent)

    async with serve_pair(num_ranks=(3, 2)) as (cluster, prefill, decode):
        for turn in (1, 2):
            assert [await send(letter * turn * TURN) for letter in "abcd"] == [(0, 0), (1, 1), (2, 0), (0, 1)]
        assert await send("a" * TURN, routed_dp_rank=1) == (1, 1)
        assert await send("a" * TURN, routed_dp_rank=1, disagg_prefill_dp_rank=2) == (2, 1)
        assert await send(["a", "b"]) == (None, None)
    async with serve_pair(num_ranks=(2, 1)) as (cluster, prefill, decode):
        assert [await send(letter * TURN) for letter in "ab"] == [(0, None), (1, None)]


@pytest.mark.parametrize("placement", [{}, {"placement": Placement.LOAD}], ids=["default", "load"])
@pytest.mark.parametrize(
    ("num_ranks", "fields", "header", "expected"),
    [
        ((2, 1), {"routed_dp_rank": 0}, None, (0, None)),
        ((2, 1), {"routed_dp_rank": "1"}, None, (1, None)),
        ((1, 2), {"routed_dp_rank": 1}, None, (None, 1)),
        ((2, 2), {"routed_dp_rank": 0}, "1", (1, 1)),
        ((3, 2), {"disagg_prefill_dp_rank": 2}, "1", (2, 1)),
        ((2, 1), {"disagg_prefill_dp_rank": 1}, None, (1, None)),
    ],
)
async def test_dp_ranks_that_the_client_requests_are_passed_to_the_matching_sglang_instances(
    placement, num_ranks, fields, header, expected
):
    async with serve_pair(num_ranks=num_ranks, **placement) as (cluster, prefill, decode):
        for request in ({"text": "a"}, {"text": ["a", "b"]}, {"text": "a", "sampling_params": {"n": 2}}):
            headers = {"X-Data-Parallel-Rank": header} if header else {}
            assert (await cluster.http.post("/generate", json=request | fields, headers=headers)).status_code == 200
        assert [each.get("routed_dp_rank") for each in prefill.bodies] == [expected[0]] * 4
        assert [(each.get("disagg_prefill_dp_rank"), each.get("routed_dp_rank")) for each in decode.bodies] == [expected] * 4
        assert "x-data-parallel-rank" not in prefill.headers  # It would override the field.


@pytest.mark.parametrize("num_ranks", [(1, 1), (2, 1), (1, 2), (2, 2)])
async def test_invalid_sglang_dp_rank_gets_a_400_that_names_the_field(num_ranks):
    async with serve_pair(num_ranks=num_ranks) as (cluster, prefill, decode):
        for name, value in itertools.product(("routed_dp_rank", "disagg_prefill_dp_rank"), (2, -1, 0.5, "a", [0, 1], 10**400)):
            response = await cluster.http.post("/generate", json={"text": ["a", "b"], name: value})
            assert (response.status_code, response.json()["error"]["param"]) == (400, name)
        assert (await cluster.http.post("/generate", json={}, headers={"x-data-parallel-rank": "2"})).status_code == 400
        assert prefill.bodies == decode.bodies == []
        assert not any(each.load for each in cluster.router.cluster.registry.records.values())
