"""Daemons that are taken out of service: what runs ends, what is stored goes to another one, and nothing new comes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path as FilePath
from typing import Any

import numpy as np
import pytest

from kvferry.control import Drain, DrainProgress
from kvferry.errors import DeadlineExceededError, OutOfBlocksError, PeerUnavailableError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication.migration import Migration
from kvferry.node import NodeInfo, NodeState
from kvferry.proto.codec import api, rpc
from kvferry.types import OwnerId, Pin, Role
from tests.kvstore.daemon.local_sidecars import daemons, store
from tests.support.daemons import (
    LAYOUT,
    Control,
    StoreDaemon,
    Worker,
    all_free,
    directory_server,
    eventually,
    worker_info,
    workers_listed,
)

KEYS = [BlockKey(bytes([i]) * 16) for i in range(16)]


async def drain(daemon: Control, seconds: float) -> DrainProgress:
    """Ask for it and wait until it is done."""
    last = None
    async for last in rpc.stream(daemon.channel(), api.DRAIN, Drain(seconds), 30, daemon.name):
        assert not last.done or last.successor is None or last.successor.node != daemon.name
    assert last is not None
    assert last.done
    return last


async def test_stored_blocks_are_found_at_the_successor_after_a_drain(tmp_path: FilePath) -> None:
    branch = [*KEYS[:2], *KEYS[8:11]]
    async with (
        daemons(tmp_path, "old", "other", "new") as (_, (old, other, new)),
        Worker(old.socket_dir, worker_info()) as source,
        Worker(other.socket_dir, worker_info(layout=replace(LAYOUT, block_tokens=8))),
        Worker(new.socket_dir, worker_info()) as target,
    ):
        one = await store(source, "one", KEYS[:4], seed=1)
        two = await store(source, "two", branch, seed=2)
        await store(target, "known", KEYS[:1], seed=3)  # the successor's own content stays
        known = target.tokens((await target.acquire(OwnerId("k"), 1, KEYS[:1])).blocks, 4)
        await workers_listed(tmp_path, 3)
        done = await drain(old, 20)
        assert (done.successor, done.handed_over, done.holders) == (new.node.address, 6, 0)
        assert await all_free(old)
        for owner, keys, pages in (("a", KEYS[:4], one), ("b", branch, two)):
            found = await target.acquire(OwnerId(owner), len(keys), keys)
            assert found.cached_blocks == len(keys)
            moved = target.tokens(found.blocks, len(keys) * 4)
            assert np.array_equal(moved[:, :, 4:], pages[:, :, 4:])
            assert np.array_equal(moved[:, :, :4], known)


async def test_drain_migrates_every_block_even_if_one_directory_call_times_out(
    tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed = GrpcDirectory.nodes
    silent = ["once"]

    async def nodes(directory: GrpcDirectory) -> tuple[NodeInfo, ...]:
        if silent:
            raise DeadlineExceededError(f"silent {silent.pop()}")
        return await listed(directory)

    async with (
        daemons(tmp_path, "old", "new") as (_, (old, _)),
        Worker(old.socket_dir, worker_info()) as source,
        Worker(tmp_path / "new", worker_info()),
    ):
        await store(source, "one", KEYS[:4], seed=1)
        await workers_listed(tmp_path, 2)
        monkeypatch.setattr(GrpcDirectory, "nodes", nodes)
        assert (await drain(old, 20)).handed_over == 4


async def test_drain_migrates_the_other_prompts_if_the_peer_has_no_room_for_one(
    tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    move = Migration._move

    async def moved(migration: Migration, keys: Sequence[BlockKey], *where: Any) -> None:
        if keys[0] == KEYS[0]:
            raise OutOfBlocksError("half of the pool is promised to others")
        await move(migration, keys, *where)

    monkeypatch.setattr(Migration, "_move", moved)
    async with (
        daemons(tmp_path, "old", "new") as (_, (old, _)),
        Worker(old.socket_dir, worker_info()) as source,
        Worker(tmp_path / "new", worker_info()),
    ):
        await store(source, "small", KEYS[8:11], seed=2)
        await store(source, "large", KEYS[:4], seed=1)  # the latest is moved first
        await workers_listed(tmp_path, 2)
        done = await drain(old, 20)
        assert done.handed_over == 3
        assert "promised to others" in done.why


async def test_store_whose_worker_has_left_is_still_migrated(tmp_path: FilePath) -> None:
    info = replace(worker_info(), role=Role.STORE)
    async with daemons(tmp_path, "old", "new") as (_, (old, _)), Worker(tmp_path / "new", info):
        async with Worker(old.socket_dir, info) as source:
            await store(source, "left", KEYS[:4], seed=1)
            await workers_listed(tmp_path, 2)
        await eventually(has_no_worker(old), "the worker has detached")
        assert (await drain(old, 20)).handed_over == 4


async def test_drain_says_that_a_successor_needs_an_attached_worker(tmp_path: FilePath) -> None:
    async with daemons(tmp_path, "old", "new") as (_, (old, _)), Worker(old.socket_dir, worker_info()) as source:
        await store(source, "left", KEYS[:4], seed=1)
        done = await drain(old, 20)
    assert done.handed_over == 0
    assert done.why.startswith("4 cached blocks left behind: no other node in service has an engine or client")


def has_no_worker(daemon):
    async def check():
        return daemon.node.state.session_or_none is None

    return check


async def test_drain_that_times_out_has_moved_the_most_valuable_blocks_and_says_what_is_left(
    tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    move = Migration._move
    steps = []

    async def move_until_timeout(migration: Migration, keys: Sequence[BlockKey], *where: Any) -> None:
        steps.append(list(keys))
        if len(steps) > 3:
            old.primary.lifecycle.drain(0)
            await asyncio.Event().wait()
        await move(migration, keys, *where)

    monkeypatch.setattr(Migration, "_move", move_until_timeout)
    monkeypatch.setattr("kvferry.kvstore.daemon.replication.migration._STEP_BYTES", 2 * LAYOUT.block_bytes)
    async with (
        daemons(tmp_path, "old", "new") as (_, (old, _)),
        Worker(old.socket_dir, worker_info()) as source,
        Worker(tmp_path / "new", worker_info()) as target,
    ):
        await store(source, "pinned", KEYS[14:], seed=1)
        old.node.state.generation.store.ask(lambda pool, _: pool.pin(KEYS[15:], Pin.SOFT))
        await store(source, "older", KEYS[8:11], seed=2)
        pages = await store(source, "latest", KEYS[:6], seed=3)
        await workers_listed(tmp_path, 2)
        done = await drain(old, 20)
        assert steps == [KEYS[14:], KEYS[:2], KEYS[:4], KEYS[:6]]
        assert (done.handed_over, done.why) == (6, "5 cached blocks left behind: the drain has timed out")
        found = await target.acquire(OwnerId("a"), 6, KEYS[:6])
        assert found.cached_blocks == 4
        assert np.array_equal(target.tokens(found.blocks, 16), pages[:, :, :16])


async def test_draining_node_finishes_its_work_and_accepts_no_more(tmp_path: FilePath) -> None:
    async with (
        daemons(tmp_path, "p", "d") as (directory, (prefill, decode)),
        Worker(prefill.socket_dir, worker_info(Role.PREFILL)) as source,
        Worker(decode.socket_dir, worker_info(Role.DECODE)) as target,
    ):
        ticket = decode.open_grant("r", 9)
        await source.acquire(OwnerId("before"), 1)  # else that node might leave before the hand-off begins
        draining = [asyncio.create_task(drain(daemon, 20)) for daemon in (prefill, decode)]

        async def listed() -> bool:
            return [node.state for node in await directory.nodes()] == [NodeState.DRAINING] * 4

        await eventually(listed, "listed as draining")
        with pytest.raises(PeerUnavailableError, match="is draining"):
            decode.open_grant("r2", 4)
        blocks = (await source.acquire(OwnerId("s"), 3)).blocks
        await source.release(OwnerId("before"))
        source.fill(blocks, seed=4)
        await prefill.send("s", ticket)
        assert await decode.await_grant(ticket) == ticket.grant.blocks
        await asyncio.sleep(2.0)  # longer than a node without work waits
        assert not any(task.done() for task in draining)
        assert np.array_equal(target.tokens(ticket.grant.blocks, 9), source.tokens(blocks, 9))
        await source.release(OwnerId("s"))
        await target.release(OwnerId("r/decode"))
        for task in draining:
            assert "no other node" in (await task).why


async def test_node_stops_at_the_drain_deadline_even_with_running_work(tmp_path: FilePath) -> None:
    async with daemons(tmp_path, "n") as (_, (daemon,)), Worker(daemon.socket_dir, worker_info()) as worker:
        await worker.acquire(OwnerId("s"), 3)
        patient = asyncio.create_task(drain(daemon, 1000))

        async def drains() -> bool:
            return not daemon.node.lifecycle.takes_work

        await eventually(drains, "draining")
        assert (await drain(daemon, 0)).holders == 1  # the last word counts
        assert (await patient).holders == 1


async def test_drained_process_migrates_its_blocks_deregisters_and_exits_cleanly(tmp_path: FilePath) -> None:
    socket = tmp_path / "directory.sock"
    async with directory_server(socket) as directory:
        old, new = (StoreDaemon(name, tmp_path, f"unix:{socket}", "--path=tcp") for name in ("old", "new"))
        try:
            await old.ready(directory)
            await new.ready(directory)
            async with Worker(old.socket_dir, worker_info()) as source, Worker(new.socket_dir, worker_info()) as target:
                pages = await store(source, "one", KEYS[:5], seed=1)
                await workers_listed(tmp_path, 2)
                over = asyncio.create_task(source.over())
                assert (await drain(old, 20)).handed_over == 5
                assert await asyncio.to_thread(old.process.wait, 30) == 0
                with pytest.raises(PeerUnavailableError, match="is stopping"):
                    await over

                async def lists_the_new_one() -> bool:
                    return {node.address.node for node in await directory.nodes()} == {"new", "new.store0"}

                await eventually(lists_the_new_one, "withdrawn")
                found = await target.acquire(OwnerId("a"), 5, KEYS[:5])
                assert found.cached_blocks == 5
                assert np.array_equal(target.tokens(found.blocks, 20), pages)
            assert "Traceback" not in old.log.read_text() + new.log.read_text()
        finally:
            await old.close()
            await new.close()
