"""A sidecar that stops, or whose engine does, hands its store over to its peers."""

import asyncio
import contextlib
import signal

import numpy as np
import pytest

from kvferry.config.choices import Quota
from kvferry.control import Acquire
from kvferry.errors import PeerUnavailableError
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.node import NodeState
from kvferry.proto.codec import api
from kvferry.types import OwnerId
from kvferry.workers.session.hand_over import hand_over_stores
from tests.kvstore.daemon.local_sidecars import daemons, store
from tests.support.daemons import StoreDaemon, Worker, directory_server, eventually, worker_info, workers_listed


def make_keys(name, num_blocks=4):
    return [BlockKey(f"{name} {number}".encode().ljust(16)) for number in range(num_blocks)]


def count_cached(daemon, keys):
    return daemon.node.state.generation.store.count_prefix(keys)


async def fill(daemon, worker, name, share=1.0):
    """Fill a share of a store with prompts of four blocks, and return their keys, oldest first."""
    prompts = [make_keys(f"{name}{number}") for number in range(int(share * (await daemon.status()).pool.total) // 4)]
    for keys in prompts:
        await store(worker, keys[0].decode(), keys, seed=1)
    return prompts


@contextlib.asynccontextmanager
async def fleet(folder, *names, **settings):
    async with daemons(folder, *names, **settings) as (directory, sidecars), contextlib.AsyncExitStack() as stack:
        workers = [await stack.enter_async_context(Worker(each.socket_dir, worker_info())) for each in sidecars]
        await workers_listed(folder, len(names))
        yield directory, sidecars, workers


@pytest.fixture
async def processes(tmp_path):
    """Two sidecar processes, the worker of the second, and the pages of the prompt that the first has."""
    socket = tmp_path / "directory.sock"
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        old, new = (StoreDaemon(name, tmp_path, f"unix:{socket}") for name in ("old", "new"))
        for each in (old, new):
            stack.push_async_callback(each.close)
        workers = []
        for each in (old, new):
            await each.ready(directory)
            workers.append(await stack.enter_async_context(Worker(each.socket_dir, worker_info())))
        pages = await store(workers[0], "one", make_keys("one"), seed=1)
        await workers_listed(tmp_path, 2)
        yield old, new, workers[1], pages


async def test_sigterm_hands_the_store_over(processes):
    old, new, target, pages = processes
    assert await old.stop() == 0
    found = await target.acquire(OwnerId("a"), 4, make_keys("one"))
    assert found.cached_blocks == 4
    assert np.array_equal(target.tokens(found.blocks, 16), pages)
    assert "Traceback" not in old.log.read_text() + new.log.read_text()


async def test_sigint_stops_without_a_hand_over(processes):
    old, _, target, _ = processes
    old.process.send_signal(signal.SIGINT)
    assert await asyncio.to_thread(old.process.wait, 30) == 0
    assert (await target.acquire(OwnerId("a"), 4, make_keys("one"))).cached_blocks == 0


async def test_second_signal_ends_a_hand_over_to_a_frozen_peer(processes):
    old, new, _, _ = processes
    new.process.send_signal(signal.SIGSTOP)
    old.process.send_signal(signal.SIGTERM)

    async def is_handing_over():
        return (await old.status()).info.draining

    await eventually(is_handing_over, "the hand-over has begun")
    assert await old.stop() == 0
    assert "blocks=0 left=4" in old.log.read_text()


async def test_hand_over_ends_at_its_deadline(tmp_path, monkeypatch):
    async def hang(*_):
        await asyncio.Event().wait()

    monkeypatch.setattr("kvferry.kvstore.daemon.replication.hand_over.HAND_OVER_SECONDS", 0.1)
    monkeypatch.setattr("kvferry.kvstore.daemon.replication.migration._request_pull", hang)
    async with fleet(tmp_path, "old", "new") as (_, (old, new), (source, _)):
        await store(source, "one", make_keys("one"), seed=1)
        await asyncio.wait_for(hand_over_stores([old.socket_dir], asyncio.sleep(0)), 15)
        assert count_cached(new, make_keys("one")) == 0


async def test_engine_keeps_its_sidecar_and_the_blocks_of_its_last_requests_follow(tmp_path):
    async with fleet(tmp_path, "old", "new") as (directory, (old, new), (source, _)):
        await store(source, "one", make_keys("one"), seed=1)

        async def has_arrived():
            return count_cached(new, make_keys("one")) == 4

        async def finish_requests():
            await eventually(has_arrived, "the store is handed over while requests run")
            await store(source, "two", make_keys("two"), seed=2)

        await hand_over_stores([old.socket_dir], finish_requests())
        assert count_cached(new, make_keys("two")) == 4
        assert old.primary.lifecycle.takes_work
        assert {each.address.node for each in await directory.nodes() if each.state is NodeState.DRAINING} == {"old.store0"}


async def test_engine_whose_sidecar_has_exited_stops_at_once(tmp_path, caplog):
    caplog.set_level("INFO")
    await asyncio.wait_for(hand_over_stores([tmp_path], asyncio.sleep(0)), 10)
    assert "there is no store to hand over" in caplog.text


async def test_full_peer_evicts_only_what_has_been_unused_for_longer(tmp_path):
    async with fleet(tmp_path, "old", "new") as (_, (old, new), (source, target)):
        await store(source, "cold", make_keys("cold"), seed=1)
        await asyncio.sleep(3)  # The source measures a prefix's age a moment before the target does.
        theirs = await fill(new, target, "theirs")
        await store(source, "hot", make_keys("hot"), seed=2)
        await hand_over_stores([old.socket_dir], asyncio.sleep(0))
        assert (count_cached(new, make_keys("hot")), count_cached(new, make_keys("cold"))) == (4, 0)
        assert [count_cached(new, keys) for keys in theirs[1:]] == [4] * (len(theirs) - 1)


async def test_store_that_is_too_large_for_one_peer_is_spread_over_two(tmp_path):
    async with fleet(tmp_path, "old", "one", "two") as (_, (old, *peers), (source, _, _)):
        prompts = await fill(old, source, "mine", 0.75)
        await hand_over_stores([old.socket_dir], asyncio.sleep(0))
        assert [max(count_cached(each, keys) for each in peers) for keys in prompts] == [4] * len(prompts)


async def test_engines_that_stop_together_both_hand_over_to_the_one_that_stays(tmp_path):
    async with fleet(tmp_path, "a", "b", "stays") as (_, (a, b, stays), (first, second, third)):
        await fill(stays, third, "theirs", 0.25)  # The others look more attractive.
        await store(first, "a", make_keys("a"), seed=1)
        await store(second, "b", make_keys("b"), seed=2)
        await asyncio.gather(*(hand_over_stores([each.socket_dir], asyncio.sleep(0)) for each in (a, b)))
        assert [count_cached(stays, make_keys(name)) for name in "ab"] == [4, 4]


async def test_prefix_keeps_its_age_for_the_next_stop_of_a_rollout(tmp_path):
    async with fleet(tmp_path, "a", "b", "c") as (_, (a, b, c), (first, second, third)):
        await store(first, "cold", make_keys("cold"), seed=1)
        await asyncio.sleep(3)
        theirs = await fill(c, third, "theirs")
        await store(second, "hot", make_keys("hot"), seed=2)
        await hand_over_stores([a.socket_dir], asyncio.sleep(0))
        assert count_cached(b, make_keys("cold")) == 4
        await hand_over_stores([b.socket_dir], asyncio.sleep(0))
        assert (count_cached(c, make_keys("hot")), count_cached(c, make_keys("cold"))) == (4, 0)
        assert [count_cached(c, keys) for keys in theirs[1:]] == [4] * (len(theirs) - 1)


async def test_hand_over_evicts_nothing_to_keep_a_tenants_quota(tmp_path):
    async with fleet(tmp_path, "old", "new", quota=(Quota.parse("acme=10%"),)) as (_, (old, new), workers):
        for name, worker in zip(("older", "newer"), workers, strict=True):
            keys = tuple(make_keys(name))
            acquired = await worker.call(api.ACQUIRE, Acquire(OwnerId(name), keys, len(keys), namespace=Namespace("acme")))
            await worker.seal(OwnerId(name), acquired.blocks, keys)
            await worker.release(OwnerId(name))
        assert new.node.state.generation.store.allocator.quotas.limits == {"acme": 4}
        await hand_over_stores([old.socket_dir], asyncio.sleep(0))
        assert (count_cached(new, make_keys("newer")), count_cached(new, make_keys("older"))) == (4, 0)


async def test_hand_over_is_tried_again_after_an_outage_of_the_directory(tmp_path, monkeypatch):
    async def fail(*_):
        raise PeerUnavailableError("the router is restarting")

    async with fleet(tmp_path, "old", "new") as (_, (old, new), (source, _)):
        await store(source, "one", make_keys("one"), seed=1)
        with monkeypatch.context() as outage:
            outage.setattr(GrpcDirectory, "nodes", fail)
            await hand_over_stores([old.socket_dir], asyncio.sleep(0))
        assert count_cached(new, make_keys("one")) == 0
        await hand_over_stores([old.socket_dir], asyncio.sleep(0))
        assert count_cached(new, make_keys("one")) == 4
