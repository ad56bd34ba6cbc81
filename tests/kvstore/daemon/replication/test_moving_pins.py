"""A pin follows its prefix to another node, in a drain and in a move."""

import asyncio
import contextlib

import pytest

from kvferry.cli import main
from kvferry.config import PathPolicy
from kvferry.control import ListPrompts, PinPrompt
from kvferry.keys import BlockKey
from kvferry.proto.codec import api, rpc
from kvferry.types import Pin
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.replication.peers import daemons, patient  # noqa: F401 (an autouse fixture)
from tests.support.daemons import CALL_SECONDS, Worker, worker_info, workers_listed

KEYS = [BlockKey(bytes([i]) * 16) for i in range(1, 9)]


@pytest.fixture
async def pair(tmp_path):
    """The sidecars a and b. The first has the prefixes KEYS[:4] and KEYS[4:]."""
    async with (
        daemons(tmp_path, PathPolicy.SHM, "a", "b") as (here, there),
        Worker(here.socket_dir, worker_info()) as source,
        contextlib.AsyncExitStack() as engine,
    ):
        await engine.enter_async_context(Worker(there.socket_dir, worker_info()))
        await store(source, "one", KEYS[:4], seed=1)
        await store(source, "two", KEYS[4:], seed=2)
        await workers_listed(tmp_path, 2)
        yield here, there, engine


async def pin(daemon, last, level, *earlier):
    return await rpc.call(daemon.channel(), api.PIN_PROMPT, PinPrompt(last.hex(), level, earlier), CALL_SECONDS, daemon.name)


async def list_pins(daemon):
    wanted = ListPrompts("", 100, pinned_only=True, shared=True)
    listed = await rpc.call(daemon.channel(), api.LIST_PROMPTS, wanted, CALL_SECONDS, daemon.name)
    return {each.key: each.pin for each in listed.prompts}


async def drain(daemon):
    return await asyncio.to_thread(main, ["drain", str(daemon.socket_dir)])


async def move(*sidecars):
    flags = [f"--daemon={each.node.control}" for each in sidecars]
    return await asyncio.to_thread(main, ["blocks", "migrate", KEYS[3].hex(), "--to=b", "--move", *flags])


async def test_drain_pins_each_prefix_at_the_successor(pair):
    here, there, _ = pair
    await pin(here, KEYS[1], Pin.HARD)
    await pin(here, KEYS[7], Pin.SOFT)
    assert await drain(here) == 0
    assert await list_pins(there) == {KEYS[1]: Pin.HARD, KEYS[7]: Pin.SOFT}


async def test_batches_of_a_drained_prompt_are_unpinned_together(pair):
    here, there, _ = pair
    await pin(here, KEYS[7], Pin.HARD, KEYS[3])
    assert await drain(here) == 0
    assert await pin(there, KEYS[7], None, KEYS[3]) == 8
    assert not await list_pins(there)


@pytest.mark.parametrize(("level", "status"), [(Pin.HARD, 1), (Pin.SOFT, 0)])
async def test_drain_fails_if_no_node_takes_over_a_hard_pin(pair, tmp_path, capsys, level, status):
    here, _, engine = pair
    await pin(here, KEYS[3], level)
    await engine.aclose()
    await workers_listed(tmp_path, 1)
    assert await drain(here) == status
    assert ("1 hard pin" in capsys.readouterr().out) == bool(status)


@pytest.mark.parametrize("level", Pin)
async def test_move_takes_the_pin_along(pair, level):
    here, there, _ = pair
    await pin(here, KEYS[3], level)
    assert await move(here) == 2
    assert await list_pins(here) == {KEYS[3]: level}
    assert await move(here, there) == 0
    assert await list_pins(here) == {}
    assert await list_pins(there) == {KEYS[3]: level}
    assert (await here.status()).pool.cached == 4


async def test_move_leaves_a_shorter_pinned_prefix(pair):
    here, there, _ = pair
    await pin(here, KEYS[1], Pin.SOFT)
    assert await move(here, there) == 0
    assert await list_pins(here) == {KEYS[1]: Pin.SOFT}
