"""The exchange of changes and floors among more sidecars, and with longer logs, than `make sim-store` draws."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from kvferry.clock import SystemClock
from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.daemon.order import exchange, state, storage
from kvferry.kvstore.daemon.order.service import OrderService
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.proto.codec.channels import Channels
from kvferry.types import NodeAddress
from tests.fakes.cluster import eventually

CAPACITY = 64
HEADS = [Random(number).randbytes(16) for number in range(6 * CAPACITY)]


class Fleet:
    """Orders that call each other in process. It is also their directory."""

    def __init__(self, folder):
        self.folder = folder
        self.members = {}
        self.unreachable = set()
        self._num_starts = 0

    async def nodes(self):
        return list(self.members.values())

    async def start(self, name):
        self._num_starts += 1
        address = NodeAddress(name, str(self._num_starts))
        disk = self.folder / name
        sockets = self.folder / address.incarnation
        disk.mkdir(exist_ok=True)
        sockets.mkdir()
        order = state.Order(SystemClock())
        service = OrderService(order, address, self, Channels(SystemClock(), 60), sockets, disk)
        service.exchange.control = name
        order.storage.adopt([disk])
        task = asyncio.create_task(service.run())
        self.members[name] = SimpleNamespace(address=address, control=name, sidecar="", order=order, task=task)
        await order.exchange.wait_until_current(for_values=True)
        return order

    async def kill(self, name):
        task = self.members.pop(name).task
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    async def call(self, peer, update):
        await asyncio.sleep(0)
        if peer.control not in self.members or self.unreachable & {peer.control, update.control}:
            raise PeerUnavailableError("no connection")
        return await self.members[peer.control].order.exchange.serve(update, None)


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    fleet = Fleet(tmp_path)
    monkeypatch.setattr(exchange.Exchange, "_call", fleet.call)
    monkeypatch.setattr(state, "_LOG_CAPACITY", CAPACITY)
    monkeypatch.setattr(storage, "_WAIT_SECONDS", 30.0)
    monkeypatch.setattr(exchange, "_CALL_SECONDS", 30.0)
    monkeypatch.setattr(exchange, "_PAGE_ROWS", 7)
    monkeypatch.setattr(exchange, "_PAGE_FLOOR_BYTES", 100)
    for pause in ("_MAX_BATCH_SECONDS", "_RETRY_SECONDS"):
        monkeypatch.setattr(exchange, pause, 0.01)
    yield fleet
    for name in list(fleet.members):
        await fleet.kill(name)


def delete(order, heads):
    for head in heads:
        order.record(order.deletes, head, order.clock.stamp(), next(order.origins))


async def test_news_reach_all_after_their_origin_has_died(fleet):
    def has_all(order):
        return len(order.floors) == 5 and all(map(order.find_change, HEADS[:30]))

    origin, *others = [await fleet.start(name) for name in "abcdefghijkl"]
    fleet.unreachable = set("bcdefhijkl")
    delete(origin, HEADS[:30])
    for tenant in range(5):
        origin.learn(Floor(Scope(tenant), origin.clock.stamp()))
    await eventually(lambda: has_all(fleet.members["g"].order), "one peer has heard")
    await fleet.kill("a")
    fleet.unreachable = set()
    await eventually(lambda: all(map(has_all, others)), "all have heard")
    assert has_all(await fleet.start("e2"))


async def test_floor_that_a_peer_has_acknowledged_outlives_a_crash_of_both(fleet):
    origin = await fleet.start("a")
    await fleet.start("b")
    floor = Floor(Scope(marker=b"mark"), origin.clock.stamp())
    origin.learn(floor)
    await origin.exchange.send_to(origin.exchange.peers.values())
    await fleet.kill("b")
    await fleet.kill("a")
    restarted = await fleet.start("b")
    assert list(restarted.floors) == [floor]


async def test_forgotten_deletes_cast_doubt_on_a_returning_peer(fleet):
    order = await fleet.start("a")
    before = order.clock.stamp()
    for first in range(0, len(HEADS), CAPACITY):
        delete(order, HEADS[first : first + CAPACITY])
        assert not await order.storage.save()
    assert (fleet.folder / "a" / "order.log").stat().st_size <= 4 * CAPACITY * 32
    await fleet.kill("a")
    order = await fleet.start("a")
    assert not order.doubt
    peer = await fleet.start("b")
    assert all(map(peer.find_change, HEADS[-CAPACITY:]))
    assert before < order.doubt < order.find_change(HEADS[-CAPACITY])
