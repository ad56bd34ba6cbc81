"""A pull takes one round trip on the hand-off channel, and does no harm to the channel's other requests."""

import asyncio
import math
from collections import Counter
from types import SimpleNamespace

import pytest

from kvferry.common import tracing
from kvferry.config import PathPolicy
from kvferry.errors import PeerUnavailableError, ProtocolError
from kvferry.kvstore.daemon.handoff import peers
from kvferry.kvstore.daemon.handoff.pulls import PART_KEYS, StorePull
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.directory import Replica
from kvferry.kvstore.directory.anchors import is_anchor
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.transfer.engine import Engine
from kvferry.types import OwnerId
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.replication.peers import daemons, patient  # noqa: F401 (an autouse fixture)
from tests.kvstore.directory.holders import draw_keys
from tests.support.daemons import Worker, eventually, worker_info

KEYS = tuple(key for key in draw_keys("pulls", 60) if not is_anchor(key))


@pytest.fixture
async def pair(tmp_path, monkeypatch):
    """Two sidecars. ``read(keys, listed)`` returns a lookup's hits and its steps, if the directory lists so many blocks."""
    steps = Counter()
    replicas = []
    originals = SimpleNamespace(serve=ReadServer.serve, call=rpc.call, try_send=Engine.try_send)

    async def locate(*_):
        steps["directory"] += 1
        return tuple(replicas)

    def serve(*arguments):
        steps["pull"] += 1
        return originals.serve(*arguments)

    def call(channel, method, *arguments):
        steps["rpc"] += method is api.FIND_BLOCKS
        return originals.call(channel, method, *arguments)

    def try_send(*arguments):
        send = originals.try_send(*arguments)
        steps["single write"] += send is not None
        return send

    async def read(keys, listed):
        steps.clear()
        replicas[:] = [Replica(there.node.address, listed, is_sparse=True)] if listed else []
        found = await reader.acquire(OwnerId("r"), len(keys), keys)
        await reader.release(OwnerId("r"))
        return found.cached_blocks, +steps

    monkeypatch.setattr(GrpcDirectory, "locate", locate)
    monkeypatch.setattr(ReadServer, "serve", serve)
    monkeypatch.setattr(rpc, "call", call)
    monkeypatch.setattr(Engine, "try_send", try_send)
    monkeypatch.setattr(CostModel, "computed", lambda *_: None)  # These workers compute nothing, which beats any read.
    async with (
        daemons(tmp_path, PathPolicy.TCP, "holder", "reader") as (there, here),
        Worker(there.socket_dir, worker_info()) as holder,
        Worker(here.socket_dir, worker_info()) as reader,
    ):
        for first in range(0, 20, 4):
            await store(holder, f"chat{first}", KEYS[first : first + 4], seed=1)
        yield SimpleNamespace(read=read, source=there.node, reader=here.node)


async def test_conversation_is_read_in_one_round_trip_and_one_write_and_the_answer_reveals_unlisted_blocks(pair):
    await pair.read(KEYS[:4], 4)  # This opens the link.
    assert await pair.read((*KEYS[4:8], KEYS[30]), 4) == (4, {"directory": 1, "pull": 1, "single write": 1})
    assert await pair.read(KEYS[8:12], 2) == (4, {"directory": 1, "pull": 2, "single write": 2})


async def test_read_is_a_miss_if_the_channel_cannot_be_opened(pair, monkeypatch):
    def refuse(_):
        raise ConnectionRefusedError

    monkeypatch.setattr(peers, "_open_socket", refuse)
    assert await pair.read(KEYS[:4], 2) == (0, {"directory": 1})


async def test_bad_long_and_stalled_pulls_leave_the_channel_open(pair, monkeypatch):
    target = pair.source.control
    channels = Channels(pair.source.clock, 60.0)
    caller = peers.Peers(channels)
    serving = []
    serve = ReadServer.serve

    async def stall_in_background(server, pull, *arguments):
        if pull.is_background:
            serving.append(asyncio.current_task())
            await asyncio.Event().wait()
        return await serve(server, pull, *arguments)

    async def has_ended():
        return serving[0].done()

    monkeypatch.setattr(ReadServer, "serve", stall_in_background)
    assert (await caller.pull(target, StorePull(60, KEYS[:6]), None)).num_found == 6
    stalled = asyncio.create_task(caller.pull(target, StorePull(60, KEYS, is_background=True), None))
    bad = [StorePull(60), StorePull(60, (b"short",)), StorePull(math.nan, KEYS), StorePull(60, heads=KEYS, max_blocks=-1)]
    for pull in (*bad, StorePull(60, KEYS, "n" * 10_000)):
        with pytest.raises(ProtocolError, match="the pull is invalid"):
            await caller.pull(target, pull, None)
    with pytest.raises(PeerUnavailableError, match="has no pool"):
        await caller.pull(f"{target}#store7", StorePull(60, KEYS), None)
    long_pulls = [StorePull(60, KEYS[:4] * (num_parts * PART_KEYS // 4) + KEYS[4:30]) for num_parts in (2, 3)]
    answers = await asyncio.gather(*(caller.pull(target, pull, None) for pull in long_pulls))
    assert [answer.num_found for answer in answers] == [2 * PART_KEYS + 16, 3 * PART_KEYS + 16]
    with pytest.raises(ProtocolError, match="the pull is invalid"):
        await caller.pull(target, StorePull(60, KEYS[:1] * (18 * PART_KEYS)), None)
    assert not stalled.done(), "it would have failed with the channel"
    stalled.cancel()
    await eventually(has_ended, "cancelled at the source")
    await caller.close()
    await channels.close()


async def test_source_continues_the_readers_trace(pair, monkeypatch):
    headers = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    spans = []
    monkeypatch.setattr(tracing, "start_server", lambda name, parent, _: spans.append((name, parent)) or tracing.NO_SPAN)
    await pair.read(KEYS[:4], 4)
    monkeypatch.setattr(tracing, "get_headers", lambda: headers)
    await pair.read(KEYS[4:8], 4)
    assert spans == [("Pull", headers)]
