"""Prompts get further copies on other nodes: when somebody says so, and when they are read often."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path as FilePath
from typing import Any

import numpy as np
import pytest

from kvferry.cli import main
from kvferry.config import PathPolicy
from kvferry.control import CopyProgress
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication import replicator as replicas
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.daemon.transfers.outgoing import OutgoingTransfers
from kvferry.kvstore.directory import Replica
from kvferry.kvstore.pool import idle
from kvferry.transfer.transport import TrafficClass
from kvferry.types import OwnerId, Role
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.replication.peers import daemons, patient  # noqa: F401 (an autouse fixture)
from tests.support.daemons import LAYOUT, LocalStore, Worker, eventually, worker_info, workers_listed

KEYS = [BlockKey(bytes([i]) * 16) for i in range(80)]
KEY = KEYS[3].hex()[:12]


@pytest.fixture
def located(monkeypatch: pytest.MonkeyPatch) -> list[Replica]:
    """What the directory says of every prompt."""
    found: list[Replica] = []

    async def locate(self: GrpcDirectory, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        return tuple(found)

    monkeypatch.setattr(GrpcDirectory, "locate", locate)
    monkeypatch.setattr(CostModel, "computing", lambda _: 1.0)
    return found


async def migrate(daemon: LocalStore, *others: LocalStore, to: str, flags: Sequence[str] = ()) -> int:
    asked = [f"--daemon={each.node.control}" for each in (daemon, *others)]
    return await asyncio.to_thread(main, ["blocks", "migrate", KEY, f"--to={to}", *asked, *flags])


async def cached(daemon: LocalStore) -> int:
    return (await daemon.status()).pool.cached


async def test_prompt_is_copied_to_a_peer_in_chunks_at_background_priority(
    tmp_path: FilePath, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicas, "_STEP_BYTES", 2 * LAYOUT.block_bytes)
    async with (
        daemons(tmp_path, PathPolicy.TCP, "a", "b") as (here, there),
        Worker(here.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(there.socket_dir, worker_info(Role.PREFILL)) as target,
    ):
        classes = []
        opened = OutgoingTransfers.copy

        def noted(transfers, life, owner, ticket, timeout, traffic, *rest):
            classes.append((len(ticket.grant.blocks), traffic))
            return opened(transfers, life, owner, ticket, timeout, traffic, *rest)

        monkeypatch.setattr(OutgoingTransfers, "copy", noted)
        pages = await store(source, "chat", KEYS[:4], seed=1)
        own = await store(target, "own", KEYS[:1], seed=2)
        await workers_listed(tmp_path, 2)
        assert await migrate(here, there, to="b", flags=["--json"]) == 0
        said = json.loads(capsys.readouterr().out)
        assert said == {"key": KEY, "from": "a", "to": "b", "blocks": 4, "copied": 3, "evicted": 0}
        assert classes == [(2, TrafficClass.BACKGROUND), (4, TrafficClass.BACKGROUND)]
        found = await target.acquire(OwnerId("r"), 4, KEYS[:4])
        assert found.cached_blocks == 4
        read = target.tokens(found.blocks, 16)
        assert np.array_equal(read[:, :, 4:], pages[:, :, 4:])
        assert np.array_equal(read[:, :, :4], own)
        assert await cached(here) == 4, "the source keeps its copy"
        await target.release(OwnerId("r"))


async def test_moving_a_prefix_evicts_it_at_the_source_and_is_refused_if_longer_prompts_extend_it(
    tmp_path: FilePath, capsys: pytest.CaptureFixture[str]
) -> None:
    async with (
        daemons(tmp_path, PathPolicy.SHM, "a", "b") as (here, there),
        Worker(here.socket_dir, worker_info()) as source,
        Worker(there.socket_dir, worker_info()),
    ):
        await store(source, "chat", KEYS[:5], seed=1)
        await workers_listed(tmp_path, 2)
        assert await migrate(here, to="b", flags=["--move"]) == 2
        assert "that extend it (1)" in capsys.readouterr().err
        assert (await cached(here), await cached(there)) == (5, 0)
        await asyncio.to_thread(main, ["blocks", "evict", KEYS[4].hex(), f"--daemon={here.node.control}"])
        await store(source, "chat", KEYS[:4], seed=1)
        capsys.readouterr()
        assert await migrate(here, to="b", flags=["--move"]) == 0
        assert "b now has 4 blocks of the prefix; 4 copied from a, 4 evicted there" in capsys.readouterr().out
        assert (await cached(here), await cached(there)) == (0, 4)


async def test_moving_a_prefix_keeps_the_source_copy_if_a_longer_prompt_extends_it_meanwhile(
    tmp_path: FilePath, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        daemons(tmp_path, PathPolicy.SHM, "a", "b") as (here, there),
        Worker(here.socket_dir, worker_info()) as source,
        Worker(there.socket_dir, worker_info()),
    ):
        copy = replicas.Replicator.copy_prompt

        async def continued(*asked: Any) -> AsyncIterator[CopyProgress]:
            async for progress in copy(*asked):
                yield progress
            await store(source, "next turn", KEYS[:5], seed=1)

        monkeypatch.setattr(replicas.Replicator, "copy_prompt", continued)
        await store(source, "chat", KEYS[:4], seed=1)
        await workers_listed(tmp_path, 2)
        assert await migrate(here, to="b", flags=["--move"]) == 2
        assert "that extend it (1)" in capsys.readouterr().err
        assert (await cached(here), await cached(there)) == (5, 4)


async def test_failed_copy_is_logged_in_one_line(tmp_path: FilePath, capsys: pytest.CaptureFixture[str]) -> None:
    other_size = replace(LAYOUT, block_tokens=8)
    other_model = Fingerprint("tiny", "r2", "float32")
    async with (
        daemons(tmp_path, PathPolicy.SHM, "a", "size", "model", "full", "idle") as nodes,
        Worker(nodes[0].socket_dir, worker_info()) as source,
        Worker(nodes[1].socket_dir, worker_info(layout=other_size)),
        Worker(nodes[2].socket_dir, worker_info(fingerprint=other_model)),
        Worker(nodes[3].socket_dir, worker_info()) as full,
    ):
        async with Worker(nodes[4].socket_dir, worker_info()):
            pass  # it is gone again
        await full.acquire(OwnerId("all"), full.layout.blocks - 1)
        await workers_listed(tmp_path, 4)
        for to, status, expected in (
            ("b", 2, "no reachable node other than b has it cached"),
            ("nobody", 2, "there is no other node 'nobody.store0': known nodes: a, full, full.store0, idle"),
            ("size", 1, "block_tokens"),
            ("model", 1, "revision"),
            ("full", 1, "needs 4 free blocks"),
            ("idle", 1, "no worker is attached"),
        ):
            if to == "nobody":
                await store(source, "chat", KEYS[:4], seed=1)
            assert await migrate(nodes[0], to=to) == status, to
            captured = capsys.readouterr()
            assert expected in captured.err
            assert len(captured.err.splitlines()) == 1
            assert captured.out == ""
        await full.release(OwnerId("all"))


async def read_by_all(there: LocalStore, readers: Sequence[LocalStore]) -> None:
    """Each comes for the first four blocks, until there is a further copy."""
    for number, reader in enumerate(readers):
        assert (await there.status()).replicas == 0
        async with Worker(reader.socket_dir, worker_info(Role.PREFILL)) as worker:
            assert (await worker.acquire(OwnerId(f"r{number}"), 5, [*KEYS[:4], KEYS[70 + number]])).cached_blocks == 4

    async def copied() -> bool:
        return (await there.status()).replicas == 1

    await eventually(copied, "copied")


async def test_hot_prefix_is_replicated_to_a_node_with_room(tmp_path: FilePath, located: list[Replica]) -> None:
    """Three nodes come for it; the one that computes prompts and has nothing is given it before it asks."""
    names = ("source", "r1", "r2", "r3", "decode", "tight", "spare")
    async with daemons(tmp_path, PathPolicy.SHM, *names) as nodes:
        there, *readers, decode, tight, spare = nodes
        async with (
            Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
            Worker(decode.socket_dir, worker_info(Role.DECODE)),
            Worker(tight.socket_dir, worker_info(Role.PREFILL)) as crowded,
            Worker(spare.socket_dir, worker_info(Role.PREFILL)) as idle,
        ):
            pages = await store(source, "chat", KEYS[:4], seed=1)
            room = crowded.layout.blocks - 5
            await store(crowded, "own", KEYS[10 : 10 + room], seed=2)
            located.append(Replica(there.node.address, 4))
            await workers_listed(tmp_path, 4)
            await read_by_all(there, readers)
            located.clear()
            found = await idle.acquire(OwnerId("r"), 4, KEYS[:4])
            assert found.cached_blocks == 4
            assert np.array_equal(idle.tokens(found.blocks, 16), pages)
            assert (await cached(decode), await cached(tight)) == (0, room)
            await idle.release(OwnerId("r"))


async def test_replica_in_a_full_pool_evicts_only_idle_blocks(
    tmp_path: FilePath, located: list[Replica], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idle, "IDLE_SECONDS", 0.0)
    async with daemons(tmp_path, PathPolicy.SHM, "source", "r1", "r2", "r3", "busy", "warm") as nodes:
        there, *readers, busy, warm = nodes
        async with (
            Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
            Worker(busy.socket_dir, worker_info(Role.PREFILL)) as used,
            Worker(warm.socket_dir, worker_info(Role.PREFILL)) as unused,
        ):
            pages = await store(source, "chat", KEYS[:4], seed=1)
            own = KEYS[10 : 10 + unused.layout.blocks]
            for _ in range(2):
                await store(used, "own", own, seed=2)
            for keys in (own[:10], own[10:20], own[20:]):
                await store(unused, "own", keys, seed=3)
            again = await store(unused, "own", own[:10], seed=3)
            located.append(Replica(there.node.address, 4))
            await workers_listed(tmp_path, 3)
            await read_by_all(there, readers)
            located.clear()
            assert (await cached(busy), await cached(warm)) == (len(own), len(own))
            found = await unused.acquire(OwnerId("r"), 4, KEYS[:4])
            assert found.cached_blocks == 4
            assert np.array_equal(unused.tokens(found.blocks, 16), pages)
            await unused.release(OwnerId("r"))
            kept = await unused.acquire(OwnerId("r"), 10, own[:10])
            assert kept.cached_blocks == 10
            assert np.array_equal(unused.tokens(kept.blocks, 40), again)
            await unused.release(OwnerId("r"))
