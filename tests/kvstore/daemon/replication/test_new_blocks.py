"""A peer finds blocks that are still being copied into a store, without any periodic report."""

import asyncio
import contextlib

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.control import Acquire, ReservePart, Seal
from kvferry.kvstore.daemon.blocks import pending_writes
from kvferry.kvstore.daemon.membership import announcer
from kvferry.proto.codec import api
from kvferry.types import OwnerId
from tests.kvstore.daemon.replication.peers import patient  # noqa: F401 (an autouse fixture)
from tests.kvstore.directory.holders import draw_keys
from tests.support.daemons import LocalStore, Worker, directory_server, eventually, worker_info

KEYS = tuple(draw_keys("new", 6))
OWNER = OwnerId("writer")


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    """The directory, a holder's worker, a reader's, and an event that is set once a read waits for the holder's write."""
    monkeypatch.setattr(announcer, "_REPORT_SECONDS", 3600.0)
    monkeypatch.setattr(announcer, "_SPACING_PER_LATENCY", 0)
    monkeypatch.setattr(pending_writes, "_MAX_WAIT_SECONDS", 3600.0)
    is_waiting = asyncio.Event()
    wait_for = pending_writes.PendingWrites.wait_for

    async def note_wait(writes, keys):
        if writes.is_coming(keys):
            is_waiting.set()
        await wait_for(writes, keys)

    async def are_listed():
        return len(await directory.nodes()) == 4

    monkeypatch.setattr(pending_writes.PendingWrites, "wait_for", note_wait)
    socket = tmp_path / "directory.sock"
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        daemons = [LocalStore(name, tmp_path, f"unix:{socket}", PathPolicy.AUTO, 256 << 10) for name in ("holder", "reader")]
        for daemon in daemons:
            await daemon.start()
            stack.push_async_callback(daemon.close)
        await eventually(are_listed, "listed", 60)
        workers = [await stack.enter_async_context(Worker(each.socket_dir, worker_info(context=1024))) for each in daemons]
        yield directory, *workers, is_waiting


async def reserve_output(holder):
    return await holder.call(api.ACQUIRE, Acquire(OWNER, KEYS, len(KEYS), skip_restore=True)), api.SEAL


async def end_request_before_its_prompt_is_written(holder):
    reserved = await holder.acquire(OWNER, len(KEYS), KEYS)
    await holder.seal(OWNER, (), ())
    return reserved, api.SEAL


async def reserve_put(holder):
    return await holder.call(api.RESERVE, Acquire(OWNER, KEYS, len(KEYS))), api.COMMIT


async def reserve_part(holder):
    return await holder.call(api.RESERVE_PART, ReservePart(OWNER, KEYS, 0, 1)), api.COMMIT


async def wait_until_listed(directory, num_blocks):
    async def is_listed():
        return sum(each.blocks for each in await directory.locate(KEYS)) == num_blocks

    await eventually(is_listed, f"{num_blocks} blocks listed", 60)


# A reader asks the holder for its match only if the directory does not list the whole prompt.
@pytest.mark.parametrize(
    ("begin", "num_new"),
    [(reserve_output, 1), (end_request_before_its_prompt_is_written, 0), (reserve_put, 0), (reserve_part, 1)],
)
async def test_peer_reads_blocks_whose_write_was_unfinished_when_it_asked(fleet, begin, num_new):
    directory, holder, reader, is_waiting = fleet
    reserved, finish = await begin(holder)
    await wait_until_listed(directory, len(KEYS))
    prompt = [*KEYS, *draw_keys("next", num_new)]
    lookup = asyncio.create_task(reader.acquire(OwnerId("r"), len(prompt), prompt))
    await asyncio.wait_for(is_waiting.wait(), 60)
    holder.fill(reserved.blocks, seed=1)
    num_tokens = len(KEYS) * holder.layout.block_tokens
    written = holder.tokens(reserved.blocks, num_tokens)
    await holder.call(finish, Seal(OWNER, reserved.blocks, KEYS))
    found = await lookup
    assert found.cached_blocks == len(KEYS)
    assert np.array_equal(reader.tokens(found.blocks, num_tokens), written)


async def test_abandoned_write_ends_the_readers_wait_and_leaves_the_directory(fleet):
    directory, holder, reader, is_waiting = fleet
    await reserve_output(holder)
    await wait_until_listed(directory, len(KEYS))
    lookup = asyncio.create_task(reader.acquire(OwnerId("r"), len(KEYS), KEYS))
    await asyncio.wait_for(is_waiting.wait(), 60)
    await holder.release(OWNER)
    assert (await lookup).cached_blocks == 0
    await reader.release(OwnerId("r"))
    await wait_until_listed(directory, 0)
