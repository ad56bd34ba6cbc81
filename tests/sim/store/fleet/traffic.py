"""The patterns in which the fleet's clients call."""

from __future__ import annotations

import asyncio
from functools import partial

from kvferry.proto.codec import api
from tests.sim.store.fleet.contract import Item
from tests.sim.store.fleet.plan import TIGHT_BLOCKS
from tests.sim.store.plan import LOG_CAPACITY

_OBJECT_BLOCKS = 8
_UPLOAD_SECONDS = 0.7
_FLOOD_PAUSE_SECONDS = 0.3


class Traffic:
    def __init__(self, world):
        self._world = world
        self._calls = world.calls
        self._random = world.random
        self._erases = "erase" in world.plan.features and hasattr(api, "ERASE")

    def list_changes(self):
        """Return the patterns that replace or remove data, each as often as it should be drawn."""
        changes = [self.put_all, self.put_everywhere, self.delete_some, self.mix, self.race]
        if "tight_pools" in self._world.plan.features:
            changes += [self.race] * 2
        if self._world.plan.pool == "mooncake":
            changes += [self.remove_all] * 5
        if self._erases:
            changes += [self.erase] * 6
        return changes

    async def put_all(self):
        await self._call_once_each(self._calls.put, self._world.items)

    async def put_everywhere(self):
        """Have every pool put the same keys, one pool after the other."""
        for item in self._pick_values():
            for client in self._list_clients(item):
                await self._world.run_calls([(client, self._calls.put, item)], 0.01)

    async def put_only_on(self, host):
        """Give a host the only copy of a value."""
        item = self._pick_values()[0]
        clients = [each for each in self._list_clients(item) if each.host is host]
        for call in (self._calls.delete, self._calls.put):
            await self._world.run_calls([(each, call, item) for each in clients[:1]], 0.0)

    async def delete_some(self):
        await self._call_once_each(self._calls.delete, self._pick_values())

    async def remove_all(self):
        """Remove a tenant's values, and perhaps store new ones at once, as an engine does after a weight update."""
        await self._call_once_each(self._calls.remove_all, self._pick_values()[:1])
        if self._calls.failed:
            await self.read_all()
        if self._random.random() < 0.4:
            await self._call_once_each(self._calls.put, self._pick_values())

    async def erase(self):
        await self._call_once_each(self._calls.erase, [self._random.choice(self._world.list_current_items())])
        if self._random.random() < 0.4:
            await self.put_all()

    async def mix(self):
        chosen = []
        for item in self._random.choices(self._world.list_current_items(), k=self._random.randint(3, 6)):
            call = self._random.choice([self._calls.get, *self._list_writes(item)])
            chosen += [(client, call, item) for client in self._list_clients(item)[:1]]
        await self._world.run_calls(chosen, self._random.choice((0.002, 0.02, 0.5)))

    async def race(self):
        """Change an item while a get of it waits among the restores of the other items."""
        target = self._random.choice(self._world.list_current_items() if self._erases else self._pick_values())
        if not (clients := self._list_clients(target)):
            return
        reader = clients[0]
        if reader.host.settings.pool_blocks == TIGHT_BLOCKS and self._random.random() < 0.7:
            await self._world.run_calls([(reader, partial(self._calls.put, num_blocks=_OBJECT_BLOCKS), target)], 0.0)
            await asyncio.sleep(_UPLOAD_SECONDS)
        await self.evict(reader.host)
        change = self._random.choice(self._list_writes(target))
        delay = self._random.random() * (0.015 + 3 * self._world.plan.io_seconds)

        async def change_later(client, item):
            await asyncio.sleep(delay)
            await change(client, item)

        others = [each for each in self._world.items if reader.owns(each) and each is not target]
        others += [Item(target.tenant, target.model, f"absent{number}") for number in range(4)]
        reads = [(reader, self._calls.get, each) for each in (target, *others)]
        writer = self._random.choice((reader, clients[-1]))
        directory = self._world.machine.directory
        directory.delay = 0.03 if "queued_restores" in self._world.plan.features else 0.0  # Each miss holds up the queue.
        await self._world.run_calls([(writer, change_later, target), *reads], 0.001)
        directory.delay = 0.0

    async def flood(self):
        """Push all changes so far out of the logs. The sidecar's log gets the new ones directly, which is much cheaper."""
        world = self._world
        if not (clients := world.list_clients()) or not hasattr(api, "SYNC_ORDER"):
            return
        host = self._random.choice(clients).host
        order = host.sidecar._order
        has_deletes = self._random.random() < 0.5
        origin = next(order.origins)

        async def change_other_keys():
            for log in order.logs if has_deletes else [order.puts]:
                for _ in range(LOG_CAPACITY // 4):
                    order.record(log, [(self._random.randbytes(16), order.clock.stamp())], origin)

        world.log(f"a flood of puts{' and deletes' * has_deletes} on {host.name}")
        world.contract.turn_over_logs()
        if not world.is_whole:
            world.contract.forget_changes(has_deletes=has_deletes)
        for _ in range(5):
            host.process.start(change_other_keys())
            await asyncio.sleep(_FLOOD_PAUSE_SECONDS)

    async def put_and_lose_pod(self):
        """Replace a value on another host before that has heard of it, and kill that host's pod at once."""
        item = self._pick_values()[0]
        by_host = {each.host: each for each in self._list_clients(item)}
        if len(by_host) < 2:
            return
        holder, writer, *_ = by_host.values()
        await self._world.run_calls([(writer, self._calls.delete, item)], 0.0)
        await self.put_filler(holder.host, 1)  # Both now wait before they send their next batch.
        for client in (holder, writer):
            await asyncio.sleep(0.02)
            await self._world.run_calls([(client, self._calls.put, item)], 0.0)
        self._world.log(f"{writer.host.name} loses its pod")
        self._world.is_calm = False
        writer.host.crash()
        writer.host.clear_socket_dir()

    async def evict(self, host):
        """Push everything out of a host's small pools, with a value that fills them."""
        if host.settings.pool_blocks == TIGHT_BLOCKS:
            await self.put_filler(host, TIGHT_BLOCKS)

    async def put_filler(self, host, num_blocks):
        """Put a value that nothing reads into each pool of a host."""
        fill = partial(self._calls.put, num_blocks=num_blocks)
        by_place = {each.place: each for each in self._world.list_clients() if each.host is host}
        calls = [(client, fill, Item(client.tenant, place.model, f"filler{place}")) for place, client in by_place.items()]
        await self._world.run_calls(calls, 0.0)

    async def read_all(self, media=None, share=1.0):
        """Read each item in a share of the pools. Reads of small pools take turns, or they could leave each other no room."""
        get = partial(self._calls.get, media=media)
        reads = []
        for item in self._world.items:
            reads += [(each, get, item) for each in self._list_clients(item) if self._random.random() < share]
        self._random.shuffle(reads)
        takes_turns = media is not None and "tight_pools" in self._world.plan.features
        for batch in [[each] for each in reads] if takes_turns else [reads]:
            await self._world.run_calls(batch, 0.0)

    async def repeat_failed(self):
        """Repeat the writes that failed, each on its own host."""
        failed = self._calls.failed
        self._calls.failed = []
        for before, call, item in failed:
            clients = [each for each in self._list_clients(item) if each.host is before.host]
            await self._world.run_calls([(each, call, item) for each in clients[:1]], 0.0)

    async def _call_once_each(self, call, items):
        calls = []
        for item in items:
            calls += [(client, call, item) for client in self._list_clients(item)[:1]]
        await self._world.run_calls(calls, 0.01)

    def _list_writes(self, item):
        writes = [self._calls.put]
        if not item.tags:
            writes.append(self._calls.delete)
        if self._world.plan.pool == "mooncake":
            writes.append(self._calls.remove_all)
        if self._erases:
            writes.append(self._calls.erase)
        return writes

    def _pick_values(self):
        values = [each for each in self._world.list_current_items() if not each.tags]
        return self._random.sample(values, min(2, len(values)))

    def _list_clients(self, item):
        """Return the clients that may use ``item``, in random order, but those beside a faulty drive first."""
        clients = [each for each in self._world.list_clients() if each.owns(item)]
        self._random.shuffle(clients)
        clients.sort(key=lambda each: not any(drive.fault for drive in each.host.drives))
        return clients
