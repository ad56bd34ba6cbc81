"""A daemon reads what it has not stored from one that has, and its worker finds it as if it had been there."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path as FilePath
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from kvferry.config import PathPolicy
from kvferry.control import Acquire, Announce, EvictPrompt
from kvferry.errors import PeerUnavailableError, StaleGrantError
from kvferry.handoff import Ticket
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.handoff.pulls import PullAnswer, StorePull
from kvferry.kvstore.daemon.identity import find_sidecar
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication import peer_reader as neighbours
from kvferry.kvstore.daemon.replication import progress
from kvferry.kvstore.daemon.replication.puller import Puller
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.directory import Replica
from kvferry.layout import Layout
from kvferry.node import ReadCount
from kvferry.proto.codec import api, rpc
from kvferry.stored import MissReason
from kvferry.transfer.transports.shm import ShmTransport
from kvferry.types import OwnerId, Path, Role
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.replication.peers import daemons, patient  # noqa: F401 (an autouse fixture)
from tests.support.daemons import (
    CALL_SECONDS,
    LAYOUT,
    Control,
    LocalStore,
    StoreDaemon,
    Worker,
    all_free,
    directory_server,
    eventually,
    wait_until_grown,
    worker_info,
)

KEYS = [BlockKey(bytes([i]) * 16) for i in range(16)]
PLACES: list[Replica] = []
COMPUTED = CostModel.computed


@pytest.fixture(autouse=True)
def located(monkeypatch: pytest.MonkeyPatch) -> None:
    async def locate(self: GrpcDirectory, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        places = [key[0] - keys[0][0] for key in keys]  # A lookup skips the blocks that the reader has, except the first.
        return tuple(replace(each, blocks=sum(place < each.blocks for place in places)) for each in PLACES)

    PLACES.clear()
    monkeypatch.setattr(GrpcDirectory, "locate", locate)
    monkeypatch.setattr(CostModel, "computed", lambda *_: None)  # nothing is computed here, which is fast


@pytest.fixture
def hangs(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Names of daemons that never answer who reads from them."""
    lend = ReadServer.serve
    names = set[str]()

    async def lends(lender: ReadServer, *request: Any) -> PullAnswer:
        if find_sidecar(lender.state.address.node) in names:
            await asyncio.Event().wait()
        return await lend(lender, *request)

    monkeypatch.setattr(ReadServer, "serve", lends)
    monkeypatch.setattr(progress, "_BASE_SECONDS", 2.0)
    return names


def missed(here: LocalStore, request: str) -> list[tuple[int, int, MissReason]]:
    """Which blocks the request did not find, and why: the first, how many, the reason."""
    (lookup,) = here.node.lookups.of(request)
    return [(part.first, part.blocks, part.missed) for part in lookup.parts if part.missed is not None]


@pytest.mark.parametrize("path", [PathPolicy.SHM, PathPolicy.TCP], ids=["shm", "tcp"])
async def test_locally_cached_prefix_is_extended_with_the_blocks_that_a_peer_has(tmp_path: FilePath, path: PathPolicy) -> None:
    async with (
        daemons(tmp_path, path, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        pages = await store(source, "chat", KEYS[:5], seed=1)
        own = await store(worker, "own", KEYS[:1], seed=2)
        PLACES.append(Replica(there.node.address, 5))
        found = await worker.acquire(OwnerId("r/prefill"), 8, KEYS[:7])
        assert (len(found.blocks), found.cached_blocks) == (8, 5)
        read = worker.tokens(found.blocks, 20)
        assert np.array_equal(read[:, :, :4], own)
        assert np.array_equal(read[:, :, 4:], pages[:, :, 4:])
        assert (await here.status()).reads == (ReadCount("complete", path.paths[0], 1, 4),)


async def test_peer_connection_that_opens_after_its_read_timed_out_is_used_by_the_next_read(tmp_path, monkeypatch):
    connect = ShmTransport.connect

    def connect_slowly(transport, endpoint, target, seconds):
        if seconds < 1.5:
            raise PeerUnavailableError("the handshake timed out") from TimeoutError()
        time.sleep(1.5)
        return connect(transport, endpoint, target, seconds)

    monkeypatch.setattr(ShmTransport, "connect", connect_slowly)
    monkeypatch.setattr(neighbours, "_COOLDOWN_SECONDS", 0.0)
    monkeypatch.setattr(CostModel, "read", lambda *_: None)
    async with (
        daemons(tmp_path, PathPolicy.SHM, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        await store(source, "chat", KEYS[:4], seed=1)
        PLACES.append(Replica(there.node.address, 4))
        with monkeypatch.context() as hurried:
            hurried.setattr(progress, "_BASE_SECONDS", 1.0)
            hurried.setattr(neighbours, "_MAX_READS", 1)
            assert (await worker.acquire(OwnerId("first"), 4, KEYS[:4])).cached_blocks == 0
        await eventually(lambda: asyncio.to_thread(there.node.state.generation.engine.is_linked, here.node.address), "linked")
        assert (await worker.acquire(OwnerId("second"), 4, KEYS[:4])).cached_blocks == 4


async def test_peer_read_of_one_tenant_evicts_no_blocks_of_another(tmp_path: FilePath) -> None:
    """And it is sent as that tenant's."""
    reader = Namespace("reader")
    async with (
        daemons(tmp_path, PathPolicy.SHM, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        await store(source, "chat", KEYS[:4], seed=1)
        pool = here.node.state.generation.store._pool
        pool._table.set_quotas({reader: 4})
        others = [BlockKey(number.to_bytes(16, "big")) for number in range(1, worker.layout.blocks - 3)]
        for namespace, keys in ((Namespace("other"), others), (reader, KEYS[8:12])):
            held = await worker.call(api.ACQUIRE, Acquire(OwnerId("w"), (), len(keys), namespace))
            await worker.seal(OwnerId("w"), held.blocks, keys)
            await worker.release(OwnerId("w"))
        PLACES.append(Replica(there.node.address, 4))
        found = await worker.call(api.ACQUIRE, Acquire(OwnerId("r"), tuple(KEYS[:4]), 4, reader))
        assert found.cached_blocks == 4
        assert None not in pool.find(others)
        sent = {use.namespace: use.sent_bytes for use in (await there.status()).namespaces}
        assert sent[reader] == 4 * LAYOUT.block_bytes


async def test_blocks_that_a_peer_has_lost_are_recomputed(tmp_path: FilePath) -> None:
    async with (
        daemons(tmp_path, PathPolicy.SHM, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        await store(source, "chat", KEYS[:3], seed=1)
        PLACES.append(Replica(there.node.address, 6))
        assert (await worker.acquire(OwnerId("r"), 8, KEYS[:7])).cached_blocks == 3
        assert missed(here, "r") == [(3, 3, MissReason.STALE_INDEX), (6, 1, MissReason.NEVER_STORED)]
        assert (await worker.acquire(OwnerId("other"), 2, KEYS[9:11])).cached_blocks == 0
        assert (await here.status()).reads == (ReadCount("complete", Path.SHM, 1, 3),)


async def test_stale_directory_entry_does_not_hide_a_local_eviction(tmp_path: FilePath) -> None:
    async with (
        daemons(tmp_path, PathPolicy.SHM, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(Role.DECODE)),
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        await store(worker, "chat", KEYS[:3], seed=1)
        assert await worker.call(api.EVICT_PROMPT, EvictPrompt(KEYS[2].hex())) == 3
        await worker.acquire(OwnerId("unlisted"), 5, KEYS[:5])
        PLACES.append(Replica(there.node.address, 5))
        await worker.acquire(OwnerId("r"), 5, KEYS[:5])
        assert missed(here, "r") == [(0, 3, MissReason.EVICTED), (3, 2, MissReason.STALE_INDEX)]


async def test_fetch_from_a_peer_is_a_cache_miss_if_its_write_access_to_the_destination_is_revoked(
    tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    lend = ReadServer.serve

    async def lends(lender: ReadServer, pull: StorePull, ticket: Ticket, *rest: Any) -> PullAnswer:
        grant = ticket.grant
        assert here.node.state.generation.store.revoke(grant.grant, grant.epoch, StaleGrantError("its time is over"))
        return await lend(lender, pull, ticket, *rest)

    monkeypatch.setattr(ReadServer, "serve", lends)
    async with (
        daemons(tmp_path, PathPolicy.SHM, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        await store(source, "chat", KEYS[:4], seed=1)
        PLACES.append(Replica(there.node.address, 4))
        assert (await worker.acquire(OwnerId("r"), 4, KEYS[:4])).cached_blocks == 0
        assert missed(here, "r") == [(0, 4, MissReason.LEASE_LOST)]


async def test_another_replica_is_read_if_one_does_not_respond(tmp_path: FilePath, caplog: pytest.LogCaptureFixture) -> None:
    """Its daemon stands still, or is gone and still listed: the first request finds out, those after it do not wait."""
    async with (
        daemons(tmp_path, PathPolicy.TCP, "gone", "d", "p") as (gone, there, here),
        Worker(gone.socket_dir, worker_info(Role.PREFILL)) as before,
        Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        for holder in (before, source):
            await store(holder, "chat", KEYS[:4], seed=1)
            await store(holder, "next", KEYS[8:12], seed=2)
        gone.node.control = "127.0.0.1:1"
        listing = gone.channel(f"unix:{tmp_path}/directory.sock")
        await rpc.call(listing, api.ANNOUNCE, Announce(gone.node.describe(), 60.0), CALL_SECONDS, "directory")
        PLACES.extend((Replica(gone.node.address, 4), Replica(there.node.address, 3)))
        assert (await worker.acquire(OwnerId("r"), 4, KEYS[:4])).cached_blocks == 3
        assert missed(here, "r") == [(3, 1, MissReason.PEER_UNREACHABLE)]
        assert (await worker.acquire(OwnerId("s"), 4, KEYS[8:12])).cached_blocks == 3
        reads = {each.outcome: (each.reads, each.blocks) for each in (await here.status()).reads}
        assert reads == {"complete": (2, 6), "peer_unavailable": (1, 0)}
        assert len([record for record in caplog.records if "pausing remote reads" in record.message]) == 1


async def test_reads_that_fail_together_log_one_warning(tmp_path, monkeypatch, caplog):
    arrived = asyncio.Barrier(2)

    async def fail_together(*_):
        await arrived.wait()
        raise PeerUnavailableError("the link is down")

    monkeypatch.setattr(ReadServer, "serve", fail_together)
    async with (
        daemons(tmp_path, PathPolicy.SHM, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(Role.DECODE)),
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        PLACES.append(Replica(there.node.address, 4))
        await asyncio.gather(worker.acquire(OwnerId("a"), 4, KEYS[:4]), worker.acquire(OwnerId("b"), 4, KEYS[8:12]))
        assert (await here.status()).reads == (ReadCount("peer_unavailable", None, 2, 0),)
        assert caplog.text.count("pausing remote reads") == 1


async def test_a_hung_peer_is_waited_for_only_once(tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch) -> None:
    """However long its blocks might take by themselves."""
    hanging = asyncio.Event()
    monkeypatch.setattr(ReadServer, "serve", lambda *_: hanging.wait())
    monkeypatch.setattr(progress, "_BASE_SECONDS", 2.0)
    monkeypatch.setattr(neighbours, "PEER_READ_SECONDS", 2.5)
    monkeypatch.setattr(progress, "_SLOWEST_BYTES_PER_SECOND", 1.0)
    async with (
        daemons(tmp_path, PathPolicy.SHM, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        await store(source, "chat", KEYS[:4], seed=1)
        PLACES.append(Replica(there.node.address, 4))
        for owner in "abc":
            assert (await worker.acquire(OwnerId(owner), 4, KEYS[:4])).cached_blocks == 0
        assert (await here.status()).reads == (ReadCount("deadline_exceeded", None, 1, 0),)


async def test_hung_peer_does_not_make_reads_from_healthy_peers_look_slower_than_recomputing(
    tmp_path: FilePath, hangs: set[str]
) -> None:
    """However fast the model: what is faster to read from those that answer is read at once."""
    hangs.add("hangs")
    async with (
        daemons(tmp_path, PathPolicy.SHM, "hangs", "d", "p") as (hanging, there, here),
        Worker(hanging.socket_dir, worker_info(Role.DECODE)) as before,
        Worker(there.socket_dir, worker_info(Role.DECODE)) as source,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        for holder in (before, source):
            await store(holder, "chat", KEYS[:4], seed=1)
        here.node.costs.begin(OwnerId("r"), 0.0)
        COMPUTED(here.node.costs, OwnerId("r"), 1, 0.01)
        PLACES.append(Replica(hanging.node.address, 4))
        assert (await worker.acquire(OwnerId("a"), 4, KEYS[:4])).cached_blocks == 0
        PLACES[:] = [Replica(there.node.address, 4)]
        assert (await worker.acquire(OwnerId("b"), 4, KEYS[:4])).cached_blocks == 4


async def test_blocks_of_a_killed_worker_can_still_be_read(tmp_path: FilePath) -> None:
    async with (
        daemons(tmp_path, PathPolicy.SHM, "p1", "p2") as (there, here),
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        async with Worker(there.socket_dir, worker_info(Role.PREFILL)) as killed:
            pages = await store(killed, "chat", KEYS[:4], seed=1)

        async def is_gone() -> bool:
            return there.node.describe().worker is None

        await eventually(is_gone, "gone")
        PLACES.append(Replica(there.node.address, 4))
        found = await worker.acquire(OwnerId("r"), 4, KEYS[:4])
        assert found.cached_blocks == 4
        assert np.array_equal(worker.tokens(found.blocks, 16), pages)


@pytest.mark.parametrize("why", ["another part of the model", "no directory"])
async def test_worker_computes_the_prompt_if_no_peer_can_be_read(
    tmp_path: FilePath, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout = replace(LAYOUT, heads=1, tp_size=2, tp_rank=1) if why == "another part of the model" else LAYOUT

    async def fails(*_: object) -> tuple[Replica, ...]:
        raise PeerUnavailableError("it is gone")

    async with (
        daemons(tmp_path, PathPolicy.SHM, "d", "p") as (there, here),
        Worker(there.socket_dir, worker_info(layout=layout)) as source,
        Worker(here.socket_dir, worker_info()) as worker,
    ):
        await store(source, "chat", KEYS[:4], seed=1)
        PLACES.append(Replica(there.node.address, 4))
        if why == "no directory":
            monkeypatch.setattr(GrpcDirectory, "locate", fails)
        assert (await worker.acquire(OwnerId("r"), 4, KEYS[:4])).cached_blocks == 0


# Reading from several at once.


def content(layout: Layout, blocks: int) -> npt.NDArray[np.float32]:
    """What so many blocks hold: [layer, tensor, block, token, head, dim]."""
    return np.random.default_rng(1).random((*layout.pool_shape[:2], blocks, *layout.pool_shape[3:]), dtype=np.float32)


async def have(worker: Worker, keys: Sequence[BlockKey], pages: npt.NDArray[np.float32]) -> None:
    """Leave the first of ``pages`` in the cache under ``keys``."""
    got = await worker.acquire(OwnerId("chat"), len(keys))
    worker.pages()[:, :, list(got.blocks)] = pages[:, :, : len(keys)]
    await worker.seal(OwnerId("chat"), got.blocks, keys)
    await worker.release(OwnerId("chat"))


def take_apart(here: LocalStore, *others: Control) -> None:
    """As if the others were on machines of their own, from where a block is known to take 10 ms."""
    here.node.endpoint = replace(here.node.endpoint, host="of its own")
    for other in others:
        assert other.info is not None
        here.node.costs.read(other.info.address, 1, 0.045)


@pytest.mark.parametrize("known", [(8, 8), (3, 8)], ids=["two replicas", "one has the first part"])
async def test_different_parts_of_a_prefix_are_read_from_several_peers_at_once(
    tmp_path: FilePath, known: tuple[int, int]
) -> None:
    async with (
        daemons(tmp_path, PathPolicy.TCP, "a", "b", "p") as (*there, here),
        Worker(there[0].socket_dir, worker_info(Role.DECODE)) as one,
        Worker(there[1].socket_dir, worker_info(Role.PREFILL)) as other,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        pages = content(LAYOUT, 8)
        for daemon, holder, blocks in zip(there, (one, other), known, strict=True):
            await have(holder, KEYS[:blocks], pages)
            PLACES.append(Replica(daemon.node.address, blocks))
        take_apart(here, *there)
        found = await worker.acquire(OwnerId("r"), 9, KEYS[:9])
        assert found.cached_blocks == 8
        assert np.array_equal(worker.pages()[:, :, list(found.blocks[:8])], pages)
        assert (await here.status()).reads == (ReadCount("complete", Path.TCP, 2, 8),)
        await worker.release(OwnerId("r"))
        prompts = here.node.state.generation.store.ask(lambda pool, _: pool.stored_prompts())
        assert prompts == (tuple(KEYS[:8]),), "they are one prompt"


@pytest.mark.parametrize("hanging", ["a", "b"])
async def test_blocks_requested_from_a_hung_peer_are_read_from_another_peer(
    tmp_path: FilePath, hanging: str, hangs: set[str]
) -> None:
    async with (
        daemons(tmp_path, PathPolicy.TCP, "a", "b", "p") as (*there, here),
        Worker(there[0].socket_dir, worker_info(Role.DECODE)) as one,
        Worker(there[1].socket_dir, worker_info(Role.PREFILL)) as other,
        Worker(here.socket_dir, worker_info(Role.PREFILL)) as worker,
    ):
        hangs.add(hanging)
        pages = content(LAYOUT, 8)
        for daemon, holder in zip(there, (one, other), strict=True):
            await have(holder, KEYS[:8], pages)
            PLACES.append(Replica(daemon.node.address, 8))
        take_apart(here, *there)
        found = await worker.acquire(OwnerId("r"), 8, KEYS[:8])
        assert found.cached_blocks == 8
        assert np.array_equal(worker.pages()[:, :, list(found.blocks)], pages)
        reads = {each.outcome: (each.reads, each.blocks) for each in (await here.status()).reads}
        assert reads == {"complete": (2, 8), "deadline_exceeded": (1, 0)}


def has_first_part_begun(store: Store) -> bool:
    """Return whether pages have arrived for the first grant, whose source has the fewest blocks."""
    with store._lock:  # The receiver's thread changes the grants.
        grant = next(iter(store._ledger.unadopted.values()), None)
        writers = store._grants._find(grant.grant, grant.epoch).arrivals._writers if grant else {}
        return any(writer.pages.cells for writer in writers.values())


async def test_stripe_of_a_killed_peer_is_read_from_another(tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the middle: some of its pages have come."""
    layout = replace(LAYOUT, layers=16, heads=8, head_dim=32, block_tokens=16)  # 512 KiB a block
    keys = [BlockKey(number.to_bytes(16, "big")) for number in range(1, 257)]
    info = worker_info(Role.PREFILL, layout, context=16 * 300)
    pool = 600 * layout.block_bytes
    socket = tmp_path / "directory.sock"
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        there = [StoreDaemon(name, tmp_path, f"unix:{socket}", "--path=tcp", pool_bytes=pool) for name in "ab"]
        here = LocalStore("p", tmp_path, f"unix:{socket}", PathPolicy.TCP, pool)
        await here.start()
        pages = content(layout, len(keys))
        for daemon in (here, *there):
            stack.push_async_callback(daemon.close)
        for daemon in there:
            PLACES.append(Replica((await daemon.ready(directory)).address, len(keys) - (daemon is there[0])))
            holder = await stack.enter_async_context(Worker(daemon.socket_dir, info))
            await wait_until_grown(daemon, holder.layout.blocks)
            await have(holder, keys, pages)
        worker = await stack.enter_async_context(Worker(here.socket_dir, info))
        await wait_until_grown(here, worker.layout.blocks)
        take_apart(here, *there)
        call = Puller._request
        killed = there[0].info.control

        async def answered(*asked: Any) -> Any:
            """Where this process stood still, all may have come before the kill: then the answer is lost with its daemon."""
            answer = await call(*asked)
            if asked[1] == killed:
                raise PeerUnavailableError("it was killed")
            return answer

        monkeypatch.setattr(Puller, "_request", answered)
        reading = asyncio.create_task(worker.acquire(OwnerId("r"), len(keys), keys))
        store_here = here.node.state.generation.store
        async with asyncio.timeout(30):
            while not has_first_part_begun(store_here):  # noqa: ASYNC110
                await asyncio.sleep(0)
        there[0].kill()
        found = await reading
        assert found.cached_blocks == len(keys)
        assert np.array_equal(worker.pages()[:, :, list(found.blocks)], pages)
        reads = {each.outcome: (each.reads, each.blocks) for each in (await here.status()).reads}
        assert reads == {"complete": (2, len(keys)), "peer_unavailable": (1, 0)}
        await worker.release(OwnerId("r"))
        await eventually(lambda: all_free(here), "free")
        store_here.check_invariants()
