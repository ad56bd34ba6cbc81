"""A conversation stays on its instance without a lookup, whichever router receives its next turn."""

import contextlib
import shutil
from collections import Counter

import pytest

from kvferry.kvstore.redis_directory import RedisDirectory
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import vllm_cluster
from tests.support.redis_server import RedisServer


@pytest.fixture
async def start_router():
    """Return a function that starts a router for four prefill instances, which report nothing of their caches."""
    async with contextlib.AsyncExitStack() as stack:
        fleet = await stack.enter_async_context(vllm_cluster([{}] * 4, [{}]))
        urls = {"prefill": tuple(each.url for each in fleet.prefill), "decode": (fleet.decode[0].url,)}

        async def start(redis_url=None):
            directory = redis_url and RedisDirectory(redis_url)
            if directory:
                stack.push_async_callback(directory.close)
            running = await stack.enter_async_context(serving([], listed_in=directory, **urls))
            records = running.router.cluster.registry.records
            await eventually(lambda: all(each.is_ready for each in records.values()), "all instances are ready")
            return running

        yield start


async def send_turn(router, chat, turn):
    """Return the prefill instance."""
    messages = []
    for index in range(2 * turn + 1):
        role = ("user", "assistant")[index % 2]
        messages.append({"role": role, "content": f"chat {chat}, message {index}. " * 50})
    response = await router.http.post("/v1/chat/completions", json={"model": "m", "messages": messages})
    return response.raise_for_status().json()["kvferry"]["prefill"]


async def test_routers_without_shared_state_send_a_conversation_to_the_same_instance_from_its_second_turn_on(start_router):
    routers = [await start_router() for _ in range(3)]
    await send_turn(routers[0], "other", 0)
    homes = Counter()
    for chat in range(12):
        chosen = [await send_turn(routers[turn % 3], chat, turn) for turn in range(4)]
        assert len(set(chosen[1:])) == 1
        homes[chosen[1]] += 1
    assert len(homes) > 1


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
async def test_new_router_learns_earlier_routing_choices_through_redis_and_shares_its_own_load(start_router, tmp_path, request):
    server = RedisServer(tmp_path)
    request.addfinalizer(server.kill)
    await eventually(server.socket.exists, "Redis listens")
    old = await start_router(server.url)
    chosen = {chat: await send_turn(old, chat, 0) for chat in range(6)}
    scheduler = old.router.cluster.scheduler
    await eventually(lambda: scheduler.outbox.is_empty, "the history has been sent")
    new = await start_router(server.url)
    await eventually(lambda: new.router.cluster.scheduler.outbox.has_peers, "the routers know each other")
    assert {chat: await send_turn(new, chat, 1) for chat in reversed(chosen)} == chosen
    profile = scheduler.get_profile(scheduler.registry.records[chosen[0]].instance)
    await eventually(lambda: profile.num_requests > len(chosen), "the old router has mirrored the requests")
    await eventually(lambda: not any(each.load for each in scheduler.registry.records.values()), "and their end")
