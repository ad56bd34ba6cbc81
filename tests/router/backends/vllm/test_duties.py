"""Instances of role ``both`` get duties, and none is idle or prefills in vain if hand-offs cannot work."""

import asyncio

import pytest

from kvferry.common.protocol.features import FeatureOff, OptionalFeature
from kvferry.errors import PeerUnavailableError, Stage, Where
from kvferry.router.fleet.instances import Pair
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


def get_last_reason(pool, server):
    changes = pool.routers[0].cluster.router.cluster.scheduler.pools.changes
    return [each.reason for each in changes if each.name == server.url][-1]


async def ask_many(router, count):
    for number in range(count):
        assert (await router.ask(prompt=f"{number} foxes")).json()["text"] == f'answer to "{number} foxes"'


async def ask_together(pool, count, path="completions", **body):
    """Send requests that all wait in the servers, and return how many each server has got."""
    hold = asyncio.Event()
    for server in pool.servers:
        server.hold = hold
        server.asked.clear()
    asking = asyncio.gather(*(pool.routers[0].ask(path, **body) for _ in range(count)))
    await eventually(lambda: sum(each.running for each in pool.servers) >= count, "the requests have arrived")
    hold.set()
    assert {each.status_code for each in await asking} == {200}
    return [sum("x-request-id" in asked.headers for asked in each.asked) for each in pool.servers]


async def test_two_routers_agree_on_the_duties_without_traffic_and_follow_them():
    async with fake_pool(create_servers(4), num_routers=2) as pool:
        await pool.wait_for_duties("ddpp")
        for router in pool.routers:
            await ask_many(router, 4)
        assert [bool(each.fetched) for each in pool.servers] == [True, True, False, False]
        assert [bool(list_prefills(each)) for each in pool.servers] == [False, False, True, True]


async def test_two_routers_give_the_duty_of_a_paused_instance_to_the_same_successor():
    async with fake_pool(create_servers(4, paused=False), num_routers=2) as pool:
        await pool.wait_for_duties("ddpp")
        pool.servers[0].paused = True
        await pool.wait_for_duties("-ddp")


async def test_load_of_an_instance_with_a_duty_is_read_although_this_router_has_sent_it_nothing():
    async with fake_pool(create_servers(2, num_blocks=1000)) as pool:
        await pool.wait_for_duties("dp")
        for server in pool.servers:
            server.steps = 500_000  # Half of its KV cache is in use.
        await eventually(lambda: all(pool.get_record(each).backlog.used_tokens == 16_000 for each in pool.servers), "a scrape")


async def test_instances_without_a_connector_serve_whole_requests_until_they_have_one():
    async with fake_pool(create_servers(3, keeps_kv=False)) as pool:
        [router] = pool.routers

        async def do_all_decode():
            await ask_many(router, 1)
            return pool.read_duties() == "ddd"

        await eventually(do_all_decode, "all instances decode")
        assert max(len(list_prefills(each)) for each in pool.servers) == 3
        assert "keeps no KV" in get_last_reason(pool, pool.servers[2])
        assert await ask_together(pool, 6) == [2, 2, 2]
        assert not any(map(list_prefills, pool.servers))
        assert await router.counted('undivided_requests_total{why="no_prefill_server"}') > 0

        for server in pool.servers:
            server.keeps_kv = True
        await eventually(lambda: not any(pool.get_record(each).is_isolated for each in pool.servers), "all have recovered", 30)
        assert pool.read_duties() == "ddp"
        assert (await router.ask()).json()["text"] == ANSWER
        assert sum(each.fetched for each in pool.servers) == 1


@pytest.mark.parametrize(("index", "duties"), [(0, "ddp"), (2, "dpd")])
async def test_instance_without_its_sidecar_gets_requests_but_no_handoffs(index, duties):
    async with fake_pool(create_servers(3)) as pool:
        await pool.wait_for_duties("ddp")
        server = pool.servers[index]
        record = pool.get_record(server)
        record.features_off = (FeatureOff(OptionalFeature.HANDOFFS, "the engine has lost its sidecar"),)
        await eventually(lambda: record.is_isolated, "the router has noticed")
        assert pool.read_duties() == duties
        assert (await ask_together(pool, 6))[index] >= 2
        assert not server.fetched
        assert not list_prefills(server)
        assert sum(each.fetched for each in pool.servers) > 0
        record.features_off = ()
        await eventually(lambda: not record.is_isolated, "it has recovered")
        assert pool.read_duties() == "ddp"


async def test_instance_whose_pairs_are_all_suspended_decodes_until_they_return():
    async with fake_pool(create_servers(4)) as pool:
        await pool.wait_for_duties("ddpp")
        cluster = pool.routers[0].cluster.router.cluster
        first, second, third, _ = (pool.get_record(each).instance for each in pool.servers)
        for decode in (first, second):
            assert pool.read_duties() == "ddpp"
            error = PeerUnavailableError("all recent hand-offs failed", where=Where(Stage.HANDOFF))
            cluster.suspensions.add(Pair(third, decode), error, 600)
            cluster.suspensions.apply(cluster.clock.now())
            await asyncio.sleep(0.05)
        await pool.wait_for_duties("dddp")
        assert "suspended" in get_last_reason(pool, pool.servers[2])
        cluster.suspensions.lift(None)
        await pool.wait_for_duties("ddpp")


@pytest.mark.parametrize(
    ("path", "body"), [("embeddings", {"input": "the fox"}), ("completions", {"prompt": ["a", "b"]})], ids=["embeddings", "batch"]
)
async def test_requests_that_cannot_be_split_use_all_instances(path, body):
    async with fake_pool(create_servers(4)) as pool:
        await pool.wait_for_duties("ddpp")
        assert await ask_together(pool, 8, path, **body) == [2, 2, 2, 2]


async def test_adapter_that_only_prefill_duty_instances_have_decodes_on_its_share_of_them():
    with_adapter = {"models": ("m", "lora"), "adapters": ("lora",)}
    async with fake_pool(create_servers(8), [{}] * 4 + [with_adapter] * 4) as pool:
        await pool.wait_for_duties("ddddpppp")
        assert all((await ask_together(pool, 8, model="lora"))[4:])
        decodes = [any(not is_prefill(asked) for asked in each.asked) for each in pool.servers]
        assert decodes == [False] * 4 + [True, True, False, False]
