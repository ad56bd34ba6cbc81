"""Sidecars that find each other in the directory and connect before the first hand-off."""

import asyncio
import itertools
from contextlib import AsyncExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvferry.config import PathPolicy
from kvferry.control import OpenRank
from kvferry.handoff import RankPool, Ticket
from kvferry.kvstore.daemon.handoff.peers import Peers
from kvferry.kvstore.daemon.links import ahead
from kvferry.kvstore.daemon.rpc.connector import ConnectorService
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.transfer.engine import Engine
from kvferry.transfer.exchange.loans import NO_GRANT
from kvferry.types import NodeAddress, Path, Role
from kvferry.workers.handoff.routes import Routes
from tests.kvstore.daemon.cluster import call, cluster_in, hand_off
from tests.support.daemons import Daemon, Worker, directory_server, eventually, worker_info
from tests.transfer.fleet import RanksProcess, count_threads
from tests.transfer.transports.target_rig import FINGERPRINT, LAYOUT


def make_pool(role, tp_rank=0, tp_size=1, num_heads=2, fingerprint=FINGERPRINT):
    heads = max(1, num_heads // tp_size)
    copies = max(1, tp_size // num_heads)
    layout = replace(LAYOUT, heads=heads, head_copies=copies, tp_rank=tp_rank, tp_size=tp_size)
    return RankPool(role, Ticket(NO_GRANT, None, None, layout, fingerprint))


def test_hand_offs_use_the_links_that_were_opened_in_advance():
    for num_heads, num_sources, num_targets in itertools.product((1, 2, 4, 8), repeat=3):
        sources = [make_pool(Role.PREFILL, rank, num_sources, num_heads) for rank in range(num_sources)]
        for rank in range(num_targets):
            target = make_pool(Role.DECODE, rank, num_targets, num_heads)
            linked = [number for number, source in enumerate(sources) if ahead.sends_to(source, target)]
            assert linked == Routes(num_heads, num_sources, num_targets).list_sources(rank)


def test_links_are_opened_in_advance_only_from_prefill_to_decode_with_the_same_model_and_layout():
    other = replace(FINGERPRINT, model="other")
    for target in (make_pool(Role.PREFILL), make_pool(Role.DECODE, fingerprint=other), make_pool(Role.DECODE, num_heads=4)):
        assert not ahead.sends_to(make_pool(Role.BOTH), target)
    assert not ahead.sends_to(make_pool(Role.DECODE), make_pool(Role.BOTH))


async def test_first_handoff_uses_connections_opened_in_advance_although_another_sidecar_is_frozen(tmp_path, monkeypatch):
    links = []
    channels = []
    thawed = asyncio.Event()
    start_link = Engine._start_link
    connect = Peers._connect
    locate = ConnectorService.locate_pools

    def record_link(engine, target, *others):
        links.append((engine._address.node, target.node))
        return start_link(engine, target, *others)

    async def record_channel(peers, peer):
        has_channel = await connect(peers, peer)
        channels.append((peer.address, has_channel))
        return has_channel

    async def locate_unless_frozen(connector, address):
        return await (thawed.wait() if address == "frozen:1" else locate(connector, address))

    async def is_connected():
        return len(links) == 2 and channels

    monkeypatch.setattr(Engine, "_start_link", record_link)
    monkeypatch.setattr(Peers, "_connect", record_channel)
    monkeypatch.setattr(ConnectorService, "locate_pools", locate_unless_frozen)
    async with cluster_in(tmp_path, connects_ahead=True) as cluster:
        p = await cluster.sidecar("p", role=Role.PREFILL, path=PathPolicy.TCP)
        await cluster.directory.announce(
            NodeInfo(replace(p.address, node="a", incarnation="1"), "frozen:1", p.endpoint, None), 60
        )
        await cluster.sidecar("d", role=Role.DECODE, path=PathPolicy.TCP)
        prefill = await cluster.engine("p", 2)
        decode = await cluster.engine("d", 2)
        await eventually(is_connected, "connected", 60)
        await hand_off(prefill, decode)
    assert (sorted(links), channels) == ([("p", "d"), ("p.rank1", "d.rank1")], [(p.control, True)])


async def test_idle_sidecar_keeps_its_connections_without_calling_each_peer(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    calls = []
    kept = []

    async def locate_pools(address):
        calls.append(now)
        return [make_pool(Role.PREFILL if address.startswith("prefill") else Role.DECODE)]

    monkeypatch.setattr(ahead, "time", clock)
    visits = ahead._Ahead(SimpleNamespace(locate_pools=locate_pools, keep_channel=lambda address: kept.append((now, address))))
    ranks = [ahead.LocalRank(make_pool(Role.DECODE), None, None)]
    names = [f"{role}{number}" for role in ("prefill", "decode") for number in range(10)]
    listing = [NodeInfo(NodeAddress(name, "1"), f"{name}:1", None, None) for name in names]
    for now in range(0, 1800, 30):  # noqa: B007 - the clock reads it
        visits.update(ranks, listing)
        await asyncio.sleep(0)
    assert max(calls) < 600
    assert {address for at, address in kept if at > 1600} == {f"{name}:1" for name in names[:10]}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_prefill_sidecar_connects_8_ranks_to_144_decode_ranks_with_at_most_64_threads(tmp_path):
    async with directory_server(tmp_path / "directory.sock") as directory, AsyncExitStack() as stack:
        decode = stack.enter_context(RanksProcess(tmp_path, Path.TCP, LAYOUT))
        decode.call("add_targets", 144)
        tickets = decode.call("open_grants", [(rank, 1, 0) for rank in range(144)])
        for first in range(0, 144, 8):

            async def locate(*_, pools=tickets[first : first + 8]):
                return "", [RankPool(Role.DECODE, each) for each in pools]

            server = await rpc.new_server([[(api.LOCATE_POOLS, locate)]])
            control = rpc.bind(server, "127.0.0.1:0")
            await server.start()
            stack.push_async_callback(server.stop, 0)
            await directory.announce(NodeInfo(tickets[first].target, control, tickets[first].endpoint, None), 600)
        sidecar = Daemon("p", tmp_path, f"unix:{tmp_path}/directory.sock", "--path=tcp", pool_bytes=1 << 20)
        stack.callback(sidecar.process.wait)
        stack.callback(sidecar.process.kill)
        await sidecar.ready(directory)
        info = replace(worker_info(Role.PREFILL, layout=LAYOUT, fingerprint=FINGERPRINT), target="")
        for rank in range(8):
            request = OpenRank("vllm", 0, rank, 1, wants_store=False, dp_rank=rank)
            pools = await call(f"unix:{sidecar.socket_dir}/control.sock", api.OPEN_RANK, request)
            await stack.enter_async_context(Worker(sidecar.socket_dir / pools.transfer, info))
        max_threads = 0
        while decode.call("count_links") < 8 * 144:
            max_threads = max(max_threads, count_threads(sidecar.process.pid))
            await asyncio.sleep(0.05)
        print(f"{max_threads} threads at most, {count_threads(sidecar.process.pid)} at the end")
        assert 0 < max_threads <= 64
