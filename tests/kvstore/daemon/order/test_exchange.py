"""The exchange of changes and floors among more sidecars, and with longer logs, than `make sim-store` draws."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from kvferry.clock import SystemClock
from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.daemon.erasing.service import OrderService
from kvferry.kvstore.daemon.order import exchange, peers, state, storage, updates
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.stamps import UNKNOWN_STAMP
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

    async def is_complete(self):
        return True

    async def start(self, name):
        self._num_starts += 1
        address = NodeAddress(name, str(self._num_starts))
        disk = self.folder / name
        sockets = self.folder / address.incarnation
        disk.mkdir(exist_ok=True)
        sockets.mkdir()
        order = state.Order(SystemClock())
        service = OrderService(order, address, self, Channels(SystemClock(), 60), sockets, disk)
        order.exchange = service.exchange  # The tests know a sidecar by its order.
        order.exchange.control = name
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
    monkeypatch.setattr(storage, "_MERGE_ROWS", 4)
    monkeypatch.setattr(exchange, "_CALL_SECONDS", 30.0)
    monkeypatch.setattr(updates, "_PAGE_ROWS", 7)
    monkeypatch.setattr(updates, "_PAGE_FLOORS", 2)
    monkeypatch.setattr(exchange, "_BATCH_SECONDS", 0.01)
    monkeypatch.setattr(peers, "_RETRY_SECONDS", 0.01)
    yield fleet
    for name in list(fleet.members):
        await fleet.kill(name)


def delete(order, heads):
    for head in heads:
        order.record(order.deletes, [(head, order.clock.stamp())], next(order.origins))


async def test_deletes_and_erases_reach_all_sidecars_even_if_the_one_that_made_them_dies(fleet):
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


async def test_acknowledged_erase_survives_a_crash_of_both_sidecars(fleet):
    origin = await fleet.start("a")
    await fleet.start("b")
    floor = Floor(Scope(marker=b"mark"), origin.clock.stamp())
    origin.learn(floor)
    await origin.exchange.send_to(origin.exchange.peers.values())
    await fleet.kill("b")
    await fleet.kill("a")
    restarted = await fleet.start("b")
    assert list(restarted.floors) == [floor]


async def delete_in_batches(order, heads, listeners=()):
    for first in range(0, len(heads), CAPACITY // 4):
        delete(order, heads[first : first + CAPACITY // 4])
        await order.exchange.send_to(order.exchange.peers.values(), share=updates.Share.ALL)
        for each in (order, *listeners):
            assert not await each.storage.save()


async def start_holder(fleet, name):
    order = await fleet.start(name)
    order.record(order.puts, [(name.encode() * 16, order.clock.stamp())], next(order.origins))
    return order


async def test_restarted_sidecar_catches_up_on_deletes_unless_its_peers_have_dropped_them_from_their_logs(fleet):
    order = await fleet.start("a")
    holders = [await start_holder(fleet, name) for name in "bc"]
    await delete_in_batches(order, HEADS[: 2 * CAPACITY], holders)
    await fleet.kill("b")
    left_at = order.clock.stamp()
    await delete_in_batches(order, HEADS[2 * CAPACITY : -8], holders[1:])
    await fleet.kill("c")
    await delete_in_batches(order, HEADS[-8:])
    assert (fleet.folder / "a" / "order.log").stat().st_size <= 5 * CAPACITY * 32
    await fleet.kill("a")
    order = await fleet.start("a")
    long_absent = await fleet.start("b")
    briefly_absent = await fleet.start("c")
    assert long_absent.deletes.missed > left_at
    assert order.deletes.missed == briefly_absent.deletes.missed == 0
    assert all(map(order.deletes.find, HEADS[-CAPACITY + 4 :])), "the old log of b has pushed out newer changes"


async def test_both_sidecars_detect_missed_deletes_if_their_change_logs_overflow_during_a_partition(fleet):
    sides = [await start_holder(fleet, name) for name in "ab"]
    fleet.unreachable = {"a"}
    parted_at = sides[0].clock.stamp()
    for order in sides:
        delete(order, HEADS)
    fleet.unreachable = set()
    await eventually(lambda: all(order.deletes.missed > parted_at for order in sides), "both know of their gap")


@pytest.mark.parametrize("interruption", ["restart", "new names", "forgotten peers"])
async def test_sidecars_detect_missed_deletes_after_a_long_partition_even_if_they_restart_or_lose_their_peer_lists(
    fleet, interruption
):
    sides = [await start_holder(fleet, name) for name in "ab"]
    await delete_in_batches(sides[0], HEADS[:8], sides[1:])
    fleet.unreachable = {"a", "a2"}
    parted_at = sides[0].clock.stamp()
    for order in sides:
        await delete_in_batches(order, HEADS[: 2 * CAPACITY])
    if interruption == "forgotten peers":
        for order in sides:
            for peer in list(order.exchange.peers.values()):
                order.exchange.peers.forget(peer)
    else:
        suffix = "2" if interruption == "new names" else ""
        for name in "ab":
            await fleet.kill(name)
            (fleet.folder / name).rename(fleet.folder / f"{name}{suffix}")
        sides = [await fleet.start(f"{name}{suffix}") for name in "ab"]
    fleet.unreachable = set()
    await eventually(lambda: all(order.deletes.missed > parted_at for order in sides), "both know of their gap")


async def test_starting_sidecar_does_not_assume_it_missed_deletes_when_old_delete_records_were_overwritten(fleet):
    sides = [await start_holder(fleet, name) for name in "ab"]
    await delete_in_batches(sides[0], HEADS[: 2 * CAPACITY], sides[1:])
    await delete_in_batches(sides[1], HEADS[2 * CAPACITY : 4 * CAPACITY], sides[:1])
    for name in "ab":
        await fleet.kill(name)
        (fleet.folder / name).rename(fleet.folder / f"{name}2")
    orders = [await fleet.start(name) for name in ("a2", "b2", "c")]
    for order in orders:
        await order.exchange.send_to(order.exchange.peers.values(), share=updates.Share.ALL)
    assert all(order.deletes.missed <= UNKNOWN_STAMP + 1 for order in orders)
