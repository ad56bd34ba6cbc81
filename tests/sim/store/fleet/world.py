"""One run of a fleet. In each round, data spreads, changes between two sets of events, and is read everywhere."""

from __future__ import annotations

import asyncio
from functools import partial
from unittest.mock import patch

from kvferry.kvstore.daemon.membership import announcer
from tests.sim.loop import Life
from tests.sim.store.batches import count_extra_values
from tests.sim.store.fleet.calls import Calls
from tests.sim.store.fleet.contract import Contract, Item
from tests.sim.store.fleet.copies import Copies
from tests.sim.store.fleet.erase_crashes import crash_during_erase
from tests.sim.store.fleet.erasing import check_scrubbed, erase_under_faults
from tests.sim.store.fleet.events import Events
from tests.sim.store.fleet.full_directory import fill_directory, make_room
from tests.sim.store.fleet.last_changes import change_and_crash
from tests.sim.store.fleet.members import FleetClient, FleetHost, MooncakeProgram, Place
from tests.sim.store.fleet.new_items import check_new_item_is_found
from tests.sim.store.fleet.plan import ROOMY_BLOCKS
from tests.sim.store.fleet.traffic import Traffic
from tests.sim.store.run import Run

_SETTLE_SECONDS = 3.0  # after which puts are on disk and in the directory, and deletes have reached all holders
_RECOVERY_SECONDS = 6.0  # after which dead sidecars have left the directory, and whatever failed has been tried again


class FleetWorld(Run):
    """``model`` is the format that the engines run now."""

    def __init__(self, plan, *, is_traced=False):
        super().__init__(plan, is_traced=is_traced)
        self.hosts = []
        self.items = []
        self.model = "m"
        self.is_directory_whole = True
        self.contract = Contract(self.loop.time, plan.max_skew_seconds)
        self._places = set()
        self._opening = set()  # the pools whose clients are attaching
        self._settled = set()  # the processes of the sidecars that have had time to find each other

    def run(self):
        with patch.object(announcer, "may_have_extras", lambda _: "sglang_keys" in self.plan.features):
            return super().run()

    @property
    def is_whole(self):
        """Whether every pool that has ever been open is open and reachable."""
        places = {place for host in self.hosts for place in host.list_places()}
        return self.is_calm and places == self._places

    def list_clients(self):
        clients = [client for host in self.hosts if host.is_up for client in host.clients]
        return [each for each in clients if each.process.life is Life.RUNNING]

    def list_current_items(self):
        return [each for each in self.items if each.model == self.model]

    def list_contacts(self, host):
        """Return the names of the other hosts that ``host`` can find and reach."""
        hosts = [each for each in self.hosts if each.is_up and not each.is_disturbed]
        if not self.is_directory_whole:
            hosts = [each for each in hosts if each.process in self._settled]
        return [each.name for each in hosts if each is not host] if host in hosts else []

    def list_reachable_places(self, host):
        """Return the open pools if ``host`` can find and reach every running sidecar, and otherwise none."""
        hosts = [each for each in self.hosts if each.is_up]
        is_findable = not self.machine.directory.unreachable_from or all(each.process in self._settled for each in hosts)
        if host not in hosts or not is_findable or any(each.is_disturbed for each in hosts):
            return set()
        return {place for each in hosts for place in each.list_places() if place not in self._opening}

    async def start(self, hosts):
        """Start whatever does not run on these hosts, and wait for their clients to attach."""
        started = [each for each in hosts if not each.is_up]
        for host in started:
            self._start_sidecar(host)
        for host in hosts:
            self._start_clients(host)
        await asyncio.sleep(0.01)
        clients = [each for each in self.list_clients() if each.host in hosts]
        self._opening = {each.place for each in clients}
        # A starting sidecar waits 2 s for a throttled bucket, which is as long as four tries take.
        if not await self.attach(clients, 6 if self.is_calm else 4):
            if self.is_calm:
                self.violate("stuck: a client cannot attach although no fault is in effect")
            for host in hosts:
                host.is_disturbed = True
        self._opening = set()
        for host in started if self.is_calm else ():
            self.contract.catch_up(host.name, set(self.list_contacts(host)) - {each.name for each in started})

    async def _play(self):
        self.copies = Copies(self.hosts, self.machine.bucket)
        self.calls = Calls(self)
        self.traffic = Traffic(self)
        self.events = Events(self)
        self._draw_items()
        for name in "ABC"[: self.plan.num_hosts]:
            has_disk = "diskless_hosts" not in self.plan.features or self.random.random() < 0.4
            self.hosts.append(FleetHost(name, self.plan.draw_settings(self.random, has_disk=has_disk), self))
        await self.start(self.hosts[:1] if "late_host" in self.plan.features else self.hosts)
        for _ in range(self.plan.num_rounds):
            await self._play_round()
            if self.violations:
                return
        await check_scrubbed(self)
        await self._check_holds()
        if self.machine.bucket.objects and self.plan.has_chains and not self.violations:
            await erase_under_faults(self)
        else:
            await check_new_item_is_found(self)

    async def _play_round(self):
        random = self.random
        await self.traffic.put_all()
        if random.random() < 0.85:
            await self._audit(share=random.choice((0.0, 0.5, 1.0)))
        await fill_directory(self)
        if "absence" in self.plan.features:  # A holder misses the changes.
            await self.events.strike("stop")
        else:
            await self._strike(random.choice((0, 1, 1, 1, 2)))
        if not any(each.is_up for each in self.hosts):
            await self.start([random.choice(self.hosts)])
        for change in random.sample(self.traffic.list_changes(), random.choice((1, 1, 2))):
            self.log(f"round of {change.__name__}")
            await change()
        if "lost_pods" in self.plan.features:
            await self.traffic.put_and_lose_pod()
        if "floods" in self.plan.features:
            await self.traffic.flood()
        if random.random() < 0.3:
            await self.traffic.repeat_failed()
        await self.traffic.read_all(share=random.choice((0.0, 0.6)))
        await self._strike(random.choice((0, 1, 1, 2)))
        await change_and_crash(self)
        await crash_during_erase(self)
        await self._recover()
        await self._audit()

    async def _strike(self, num_events):
        for name in self.random.choices(self.plan.events, k=num_events):
            await self.events.strike(name)
            if self.is_calm and self.random.random() < (0.6 if name == "drain" else 0.1):
                await self._audit()

    async def _recover(self):
        """End all faults, bring back all hosts, and repeat the calls that failed. Some clients read at once."""
        self.events.end_faults()
        self.contract.end_faults()
        await make_room(self)
        if self.random.random() < (0.25 if self.is_calm else 0.8):
            await self.events.strike("empty_directory")
        if absent := [each for each in self.hosts if not each.is_up]:
            await self.start(absent)
            await self.traffic.read_all(share=self.random.choice((0.0, 1.0, 1.0)))
        if not self.is_calm:
            await asyncio.sleep(_RECOVERY_SECONDS)
            self.is_calm = True
            self.is_directory_whole = True
            for host in self.hosts:
                host.is_disturbed = False
            await self.start(self.hosts)
            self.log("all is calm")
        await self.traffic.repeat_failed()

    async def _audit(self, share=1.0):
        """Let a calm fleet settle, after which each pool must find every copy and none that is dead."""
        await asyncio.sleep(_SETTLE_SECONDS)
        self.log("the fleet has settled")
        hosts = [each for each in self.hosts if each.is_up]
        self._settled = {each.process for each in hosts}
        self.contract.settle([place for host in hosts for place in host.list_places()])
        for host in hosts:
            if host.settings.disk_write == "through":
                self.copies.flush(host)
        if share:
            await self.traffic.read_all(self.copies.read_media(), share)

    async def _check_holds(self):
        """Wait for the replicas that the last reads may have caused, after which nothing may be held."""
        for seconds in (0.05, 1.0, 10.0):
            await asyncio.sleep(seconds)
            if not any(store.holdings() for process, store in self.machine.stores if process.life is Life.RUNNING):
                break
        self.check_pools()

    def _draw_items(self):
        for model in "mn" if "change_format" in self.plan.events else "m":
            for tenant, name in (("a", "x"), ("a", "y"), ("b", "x")):
                is_chain = self.plan.has_chains and (tenant, name) != ("a", "x")
                tags = self.calls.make_tags(self.random.choice((3, 9, 16, 16))) if is_chain else []
                self.items.append(Item(tenant, model, name, tags))
            if not self.plan.has_chains:
                self.items += [Item("a", model, f"extra{number}") for number in range(count_extra_values(self.plan))]

    def _start_sidecar(self, host):
        """Start a sidecar, either alone with its old settings or in a new pod with others."""
        settings = host.settings
        self.copies.lose_memory(host)
        if host.process is not None and self.random.random() < 0.7:
            settings = self.plan.draw_settings(self.random, has_disk=bool(host.drives))
            host.clear_socket_dir()
            while host.clients:
                host.clients.pop().process.kill()
        if not host.socket_dir.exists() and host.drives:
            self.contract.lose_socket_dir(host.name, host.killed_at)
        # Only now, because responses outlive their sidecar.
        self.contract.end_sidecar(host.name, has_disk=bool(host.drives), has_socket_dir=host.socket_dir.exists())
        if settings.drive_blocks < ROOMY_BLOCKS:
            self.copies.lose_disk(host)
        self.log(f"{host.name} starts with {settings}")
        host.start_with(settings)
        host.process.at_end(partial(self.copies.lose_memory, host))

    def _start_clients(self, host):
        """Give every pool a client of the first tenant, and one pool of some hosts a client of the second."""
        wanted = [(pool, "a") for pool in range(host.settings.num_pools)]
        if self.plan.pool != "own" and host.name != "B":
            wanted.append((0, "b"))
        elif host.name == "A" and len(wanted) > 1:
            wanted[1] = (1, "b")
        host.clients = [each for each in host.clients if each.process.life is not Life.DEAD]
        running = {(each.place.pool, each.tenant) for each in host.clients}
        kind = MooncakeProgram if self.plan.pool == "mooncake" else FleetClient
        for pool, tenant in wanted:
            place = Place(host.name, pool, self.model)
            self._places.add(place)
            self.contract.open_pool(place)
            if (pool, tenant) not in running:
                host.clients.append(kind(self, host, place, tenant))
