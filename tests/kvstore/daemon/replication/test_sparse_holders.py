"""Sidecars share prefixes through a directory that has only a few keys of each, or that is full."""

import asyncio
import contextlib
from dataclasses import replace

import pytest

from kvferry.config import PathPolicy
from kvferry.control import Acquire, Seal
from kvferry.kvstore.daemon.membership import announcer
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.replication.holders import find_whole_holders
from kvferry.kvstore.daemon.replication.puller import Puller
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.directory import InventoryReport, placements
from kvferry.kvstore.directory.anchors import is_anchor
from kvferry.proto.codec import api, rpc
from kvferry.types import OwnerId
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.replication.peers import patient  # noqa: F401 (an autouse fixture)
from tests.kvstore.directory.announcements import node
from tests.kvstore.directory.holders import draw_keys
from tests.support.daemons import LocalStore, Worker, directory_server, eventually, worker_info

PLAIN = [key for key in draw_keys("plain", 60) if not is_anchor(key)]
ANCHOR = next(filter(is_anchor, draw_keys("anchor", 200)))


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    """The directory, a holder's worker and a reader's."""
    monkeypatch.setattr(announcer, "_REPORT_SECONDS", 0.02)
    monkeypatch.setattr(announcer, "ANNOUNCE_SECONDS", 0.05)
    monkeypatch.setattr(CostModel, "computed", lambda *_: None)  # These workers compute nothing, which beats any read.
    socket = tmp_path / "directory.sock"
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        workers = []
        for name in ("holder", "reader"):
            daemon = LocalStore(name, tmp_path, f"unix:{socket}", PathPolicy.AUTO, 256 << 10)
            await daemon.start()
            stack.push_async_callback(daemon.close)
            workers.append(await stack.enter_async_context(Worker(daemon.socket_dir, worker_info(context=1024))))
        yield directory, *workers


async def find_holder(directory):
    return next(each for each in await directory.nodes() if each.address.node == "holder.store0")


async def publish(directory, worker, keys):
    async def is_listed():
        return any(each.blocks == len(keys) for each in await directory.locate(keys))

    await store(worker, keys[-1].hex(), keys, seed=1)
    await eventually(is_listed, "listed", 60)


@pytest.mark.parametrize("num_local", [0, 5])
async def test_peer_read_goes_as_far_as_the_holders_match_although_the_directory_has_only_its_first_key(fleet, num_local):
    directory, holder, reader = fleet
    await publish(directory, holder, PLAIN[:30])
    if num_local:
        await store(reader, "own", PLAIN[:num_local], seed=1)
    prompt = PLAIN[:20] + PLAIN[40:45]
    assert (await reader.acquire(OwnerId("r"), len(prompt), prompt)).cached_blocks == 20


async def test_peer_read_goes_on_if_the_listed_blocks_arrive_from_elsewhere_meanwhile(fleet, monkeypatch):
    directory, holder, reader = fleet
    await publish(directory, holder, PLAIN[:30])
    await publish(directory, holder, [*PLAIN[:9], PLAIN[50]])  # The fork makes the holder report PLAIN[9].
    assert [each.blocks for each in await directory.locate(PLAIN[:20])] == [10]
    require_source = Gate.require_source

    async def store_first(*arguments):
        monkeypatch.setattr(Gate, "require_source", require_source)
        request = Acquire(OwnerId("own"), tuple(PLAIN[:10]), 10)
        reserved = await reader.call(api.RESERVE, request)
        await reader.call(api.COMMIT, Seal(request.owner, reserved.blocks, request.keys))
        return await require_source(*arguments)

    monkeypatch.setattr(Gate, "require_source", store_first)
    assert (await reader.acquire(OwnerId("r"), 20, PLAIN[:20])).cached_blocks == 20


async def test_read_does_not_ask_a_peer_that_shares_only_the_system_prompt(fleet, monkeypatch):
    directory, holder, reader = fleet
    prompt = [*PLAIN[:5], ANCHOR, *PLAIN[5:10]]
    await publish(directory, holder, prompt + PLAIN[10:15])
    holder_info = await find_holder(directory)
    bystander = replace(holder_info, control="127.0.0.1:1", address=replace(holder_info.address, node="bystander"))
    await directory.announce(bystander, 600)
    await directory.report(InventoryReport(bystander.address, (prompt[0],), is_sparse=True))
    asked = set()
    request = Puller._request

    async def record(puller, target, *arguments):
        asked.add(target)
        return await request(puller, target, *arguments)

    monkeypatch.setattr(Puller, "_request", record)
    assert (await reader.acquire(OwnerId("r"), len(prompt), prompt)).cached_blocks == len(prompt)
    assert asked == {holder_info.control}


async def test_replication_knows_which_peers_have_a_whole_prefix(fleet):
    directory, holder, reader = fleet
    await publish(directory, holder, PLAIN[:30])
    await publish(directory, reader, PLAIN[:10])
    assert await find_whole_holders(directory, PLAIN[:20], await directory.nodes()) == {"holder.store0"}


async def test_peer_finds_a_new_prefix_in_a_full_directory_and_the_holder_announces_that_it_is_full(fleet, monkeypatch):
    directory, holder, reader = fleet
    monkeypatch.setattr(placements, "_MAX_PLACEMENTS", 4)
    for first in (0, 10, 20):
        await publish(directory, holder, PLAIN[first : first + 10])

    async def is_announced():
        return "directory is full" in (await find_holder(directory)).report_error

    await eventually(is_announced, "announced", 60)
    assert (await reader.acquire(OwnerId("r"), 10, PLAIN[20:30])).cached_blocks == 10


async def test_unchanged_nodes_are_not_sent_again(tmp_path, monkeypatch):
    responses = []
    call = rpc.call

    async def record(*arguments):
        responses.append(await call(*arguments))
        return responses[-1]

    monkeypatch.setattr(rpc, "call", record)
    nodes = [node(f"n{number}") for number in range(9)]
    async with directory_server(tmp_path / "directory.sock") as directory:
        client = GrpcDirectory(f"unix:{tmp_path}/directory.sock")
        for _ in range(2):
            await asyncio.gather(*(directory.announce(each, 600) for each in nodes))
            assert await client.nodes() == tuple(nodes)
        await directory.withdraw(nodes[0].address)
        assert await client.nodes() == tuple(nodes[1:])
        await client.close()
    assert [len(each.nodes) for each in responses] == [9, 0, 8]
