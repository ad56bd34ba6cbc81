"""Duties describe the instances of role ``both``, and none is idle or prefills in vain if hand-offs cannot work."""

import asyncio
from unittest import mock

import pytest

from kvferry.common.protocol.features import FeatureOff, OptionalFeature
from kvferry.errors import PeerUnavailableError, Stage, Where
from kvferry.router.fleet.instances import Pair
from kvferry.router.scheduling.cost import Pricing
from tests.fakes.cluster import eventually
from tests.fakes.pools import fake_pool
from tests.fakes.vllm import ANSWER, FakeVllm


def create_servers(count, **attributes):
    kept = {}
    return [FakeVllm(kept, **attributes) for _ in range(count)]


def list_prefills(server):
    """Return the clients' prompts that a server was to prefill for a hand-off."""
    return [each for each in server.asked if "x-request-id" in each.headers and is_prefill(each)]


def is_prefill(asked):
    return bool(asked.body.get("kv_transfer_params", {}).get("do_remote_decode"))


def prefer_handoffs(sender=None):
    """Return a context in which hand-offs are cheapest, above all from ``sender``. The fakes prefill too fast to need any."""
    original = Pricing.price

    def price(pricing, option):
        prefill = option.plan.record
        is_local = prefill is option.decode
        is_other = sender is not None and prefill.instance.name != sender.url
        return original(pricing, option)._replace(stall=1e4 * is_local + 1e3 * is_other)

    return mock.patch.multiple(Pricing, price=price, rank_plan=lambda *_: 0.0)


async def ask_many(router, count):
    for number in range(count):
        assert (await router.ask(prompt=f"{number} foxes")).json()["text"] == f'answer to "{number} foxes"'


async def ask_together(pool, count, path="completions", create_body=lambda _: {}):
    """Send requests that all wait in the servers, and return how many each server has got."""
    hold = asyncio.Event()
    for server in pool.servers:
        server.hold = hold
        server.asked.clear()
    asking = asyncio.gather(*(pool.routers[0].ask(path, **create_body(number)) for number in range(count)))
    await eventually(lambda: sum(each.running for each in pool.servers) >= count, "the requests have arrived")
    hold.set()
    assert {each.status_code for each in await asking} == {200}
    return [sum("x-request-id" in asked.headers for asked in each.asked) for each in pool.servers]


async def test_duties_follow_the_handoffs_and_a_paused_instance_has_none():
    async with fake_pool(create_servers(2, paused=False)) as pool:
        await pool.wait_for_duties("dd")
        for sender, duties, count in zip(pool.servers, ("pd", "dp"), (4, 12), strict=True):
            with prefer_handoffs(sender):
                await ask_many(pool.routers[0], count)
            await pool.wait_for_duties(duties)
        pool.servers[0].paused = True
        await eventually(lambda: pool.read_duties().startswith("-"), "the paused instance has no duty")


async def test_load_of_an_instance_with_a_duty_is_read_although_this_router_has_sent_it_nothing():
    async with fake_pool(create_servers(2, num_blocks=1000)) as pool:
        await pool.wait_for_duties("dd")
        for server in pool.servers:
            server.steps = 500_000  # Half of its KV cache is in use.
        await eventually(lambda: all(pool.get_record(each).backlog.kv.used_tokens == 16_000 for each in pool.servers), "a scrape")


async def test_instances_without_a_connector_serve_whole_requests_until_they_have_one():
    async with fake_pool(create_servers(3, keeps_kv=False)) as pool:
        [router] = pool.routers

        async def is_handoff_impossible():
            await ask_many(router, 1)
            return sum(pool.get_record(each).is_isolated for each in pool.servers) >= 2

        with prefer_handoffs():
            await eventually(is_handoff_impossible, "no two instances seem to keep KV")
            assert max(len(list_prefills(each)) for each in pool.servers) == 3
            assert all(await ask_together(pool, 12))
        assert not any(map(list_prefills, pool.servers))
        assert await router.counted('undivided_requests_total{why="no_prefill_server"}') > 0

        for server in pool.servers:
            server.keeps_kv = True
        await eventually(lambda: not any(pool.get_record(each).is_isolated for each in pool.servers), "all have recovered", 30)
        with prefer_handoffs():
            assert (await router.ask()).json()["text"] == ANSWER
        assert sum(each.fetched for each in pool.servers) == 1


async def test_instance_without_its_sidecar_gets_requests_but_no_handoffs():
    async with fake_pool(create_servers(3)) as pool:
        await pool.wait_for_duties("ddd")
        server = pool.servers[0]
        record = pool.get_record(server)
        record.features_off = (FeatureOff(OptionalFeature.HANDOFFS, "the engine has lost its sidecar"),)
        await eventually(lambda: record.is_isolated, "the router has noticed")
        assert (await ask_together(pool, 6))[0]
        with prefer_handoffs(server):
            await ask_many(pool.routers[0], 6)
            assert not server.fetched
            assert not list_prefills(server)
            assert sum(each.fetched for each in pool.servers) >= 6
            record.features_off = ()
            await eventually(lambda: not record.is_isolated, "it has recovered")
            await ask_many(pool.routers[0], 1)
            assert list_prefills(server)


async def test_instance_whose_pairs_are_all_suspended_serves_whole_requests_until_they_return():
    async with fake_pool(create_servers(3)) as pool:
        await pool.wait_for_duties("ddd")
        cluster = pool.routers[0].cluster.router.cluster
        server = pool.servers[0]
        suspended, *others = (pool.get_record(each).instance for each in pool.servers)
        error = PeerUnavailableError("all recent hand-offs failed", where=Where(Stage.HANDOFF))
        for other in others:
            cluster.suspensions.add(Pair(suspended, other), error, 600)
            cluster.suspensions.add(Pair(other, suspended), error, 600)
        cluster.suspensions.apply(cluster.clock.now())
        assert (await ask_together(pool, 6))[0]
        with prefer_handoffs(server):
            await ask_many(pool.routers[0], 6)
            assert not server.fetched
            assert not list_prefills(server)
            cluster.suspensions.lift(None)

            async def has_handed_off():
                await ask_many(pool.routers[0], 1)
                return list_prefills(server)

            await eventually(has_handed_off, "its pairs have returned")


@pytest.mark.parametrize(("path", "key"), [("embeddings", "input"), ("completions", "prompt")], ids=["embeddings", "batch"])
async def test_requests_that_cannot_be_split_use_all_instances(path, key):
    def create_body(number):
        """Return a body whose predicted prefill outlasts the arrival of all requests."""
        return {key: [f"{number} foxes " * 10_000] * 2}

    async with fake_pool(create_servers(4)) as pool:
        await pool.wait_for_duties("dddd")
        assert await ask_together(pool, 4, path, create_body) == [1, 1, 1, 1]


async def test_adapter_uses_all_instances_that_have_it_and_no_others():
    with_adapter = {"models": ("m", "lora"), "adapters": ("lora",)}
    async with fake_pool(create_servers(4), [{}] * 2 + [with_adapter] * 2) as pool:
        await pool.wait_for_duties("dddd")
        counts = await ask_together(pool, 8, create_body=lambda _: {"model": "lora"})
        assert list(map(bool, counts)) == [False, False, True, True]
