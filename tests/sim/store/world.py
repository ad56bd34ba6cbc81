"""The host scenario: rounds of concurrent calls to one sidecar under faults, and quiet moments in which it must be useful."""

from __future__ import annotations

import asyncio
import math

from tests.sim.loop import Life
from tests.sim.store.batches import count_extra_values
from tests.sim.store.calls import Calls, Part
from tests.sim.store.hosts import Host, Tenant
from tests.sim.store.machine import MAX_RETRY_SECONDS, POLL_SECONDS
from tests.sim.store.oracle import Chain, Media, Value
from tests.sim.store.run import Run

_SESSION_SECONDS = 7.0  # after which a sidecar ends the session of a frozen client
_WRITE_SECONDS = 1.2  # after which an idle disk has written everything
_JOINT_SECONDS = 10.5  # after which a sidecar discards blocks that only some ranks wrote
_HANG_SECONDS = 37.0  # after which a sidecar has reopened its disk without a drive that hangs
_MAX_OVERTAKING_READS = 30
# Reads may get the old value while a put waits for the drive, which takes at most this many of its operations.
_MAX_IOS_PER_PUT = 10
_LASTING_FAULTS = ("fail", "read_only", "stall", "hang", "slow_open", "fill_up")


class World(Run):
    def __init__(self, plan, *, is_traced=False):
        super().__init__(plan, is_traced=is_traced)
        self._is_disturbed = False  # by a fault other than a dead drive
        self._has_failed_drives = False
        self._stopping = None
        self._parts_linger_until = 0.0
        self._calls = Calls(self)
        self._items = []
        self._frozen = []
        self._all_clients = []

    async def _play(self):
        plan = self.plan
        random = self.random
        self._host = Host("near", plan, self.loop, self.machine, self.violate)
        self._hosts = [self._host, *[Host("far", plan, self.loop, self.machine, self.violate)] * ("peer" in plan.features)]
        owners = [("a", "m"), ("b", "n" if "two_models" in plan.features else "m")]
        for _ in range(plan.num_chains):
            self._items.append(
                self._calls.make_chain(*random.choice(owners), random.randint(1, plan.max_chain_blocks), self._items)
            )
        self._items += [Value(*owners[(plan.seed + number) % 2], f"v{number // 2}") for number in range(plan.num_values)]
        if plan.pool == "values":
            self._items += [Value(*owners[0], f"extra{number}") for number in range(count_extra_values(plan))]
        self._owners = owners
        for host in self._hosts:
            host.start()
            for rank in range(1 if plan.pool == "own" or host is not self._host else 4 if "joint" in plan.features else 2):
                self._add_client(host, *owners[rank % 2], rank)
        await self._recover()
        await self._put_all()
        if self._host.drives and random.random() < 0.6:
            await self._settle()
        for _ in range(plan.num_rounds):
            if self.violations:
                return
            await self._play_round()
        await self._audit()
        if "damage" in plan.faults and not self.violations:
            await self._put_after_damage()
        await self._check_holds()

    async def _play_round(self):
        """Run one or two kinds of traffic, perhaps under faults, and then some of the checks."""
        plan = self.plan
        random = self.random
        faults = random.sample(plan.faults, min(len(plan.faults), random.choice((0, 1, 1, 1, 1, 2))))
        kinds = (
            self._put_all,
            self._put_all,
            self._put_new,
            self._put_new,
            self._mix,
            self._mix,
            self._evict_all,
            self._contend,
            self._audit,
            *[self._put_jointly] * (9 * ("joint" in plan.features)),
        )
        traffic = random.sample(kinds, random.choice((1, 1, 2)))
        self.log(f"round of {[each.__name__ for each in traffic]} with {faults}")
        self.is_calm = not faults
        for fault in faults:
            await self._strike(fault)
        for play in traffic:
            await play()
        if faults == ["hang"]:
            await self._outlast_hang()
        if has_frozen := bool(self._frozen):
            await self._outlast_frozen()
        if has_crashed := bool(faults and random.random() < 0.6 and {"crash", "power_loss"} & {*plan.faults}):
            self._crash(loses_power="power_loss" in plan.faults)
        if faults:
            await self._recover()
        if has_frozen or has_crashed:
            await self._audit()
        if plan.pool == "own" and random.random() < 0.3:
            await self._change_tenant()
        await random.choice((self._restart, self._settle, self._evict_all, self._audit))()

    # Traffic.

    async def _put_all(self):
        await self.run_calls([(each, self._calls.put, item) for item in self._items for each in self._pick_client(item)], 0.02)

    async def _put_new(self):
        """Have each client put something that no pool has yet, and that later rounds read."""
        calls = []
        for tenant in [each for each in self._host.clients if each.process.life is Life.RUNNING]:
            if self.plan.pool == "values":
                self._items.append(Value(tenant.tenant, tenant.model, f"new{len(self._items)}"))
            else:
                self._items.append(self._calls.make_chain(tenant.tenant, tenant.model, self.plan.max_chain_blocks))
            calls.append((tenant, self._calls.put, self._items[-1]))
        await self.run_calls(calls, 0.02)

    async def _put_jointly(self):
        """Have the ranks of one or two engines write a chain in parts. A rank may abort, die, or be late or absent."""
        random = self.random
        calls = self._calls
        memory = self._host.memory
        was_calm = self.is_calm
        if random.random() < 0.6:
            self._items.append(calls.make_chain(*random.choice(self._owners), self.plan.max_chain_blocks, self._items))
        chain = [each for each in self._items if isinstance(each, Chain)][-1]
        if not (ranks := [each for each in self._host.clients if each.owns(chain) and each.process.life is Life.RUNNING]):
            return
        fate = random.choice(("", "", "abort", "die", "late", "absent"))
        num_parts = random.choice((2, 3))
        between = random.choice(
            (None, None, self._evict_all, self._mix, lambda: self.run_calls([(ranks[0], calls.evict, chain)], 0))
        )
        num_engines = random.choice((1, 1, 2))
        is_clean = was_calm and not (fate or between or self.has_quarantine)
        parts = [Part(chain, number, num_parts) for number in range(num_parts) for _ in range(num_engines)]
        writes = [(ranks[part.number % len(ranks)], calls.put_part, part) for part in random.sample(parts, len(parts))]
        self.log(f"{num_engines} engines write {chain} jointly, with the fate {fate or 'none'}")
        victim, _, part = write = random.choice(writes)
        part.aborts = fate == "abort"
        if fate == "absent":
            writes.remove(write)
        if fate in ("abort", "die"):
            self.is_calm = False
            self._is_disturbed = True
        if fate == "die":
            self.interrupt(victim.process, 6, "death", victim.process.kill)
        for _ in range(num_engines):
            memory.begin(chain.tags, writes=True)
        self._parts_linger_until = math.inf
        cut = random.randint(1, len(writes))
        started = [(tenant, tenant.process.start(call(tenant, part))) for tenant, call, part in writes[:cut]]
        await asyncio.sleep(random.choice((9.99, 10.0, 11.0)) if fate == "late" else 0.005 * random.random())
        if between:
            await between()
        await self.run_calls(writes[cut:], 0.005)
        await self.wait(started)
        # A part that finds the chain cached, because the other engine was faster, leaves the rest of its own engine waiting.
        self._parts_linger_until = self.loop.time() + _JOINT_SECONDS * (not is_clean or num_engines > 1)
        if is_clean and all(each.is_acknowledged for each in parts):
            memory.end_write(chain.tags)
        elif is_clean and num_engines == 1:
            self.violate(f"needless error: a part of {chain} was refused")
        await self.run_calls([(each, calls.get, chain) for each in self._pick_client(chain)], 0)
        if was_calm and not self.is_calm:
            await self._recover()

    async def _mix(self):
        calls = self._calls
        random = self.random
        chosen = []
        for item in random.choices(self._items, k=random.randint(2, 6)):
            other = calls.delete if isinstance(item, Value) else calls.pin if "pins" in self.plan.features else calls.get
            chosen += [
                (each, random.choice((calls.put, calls.put, calls.get, calls.get, other)), item)
                for each in self._pick_client(item)
            ]
        await self.run_calls(chosen, random.choice((0.005, 0.05, 1.0)))

    async def _evict_all(self):
        """Push most blocks out of memory with blocks that nothing reads again."""
        tenants = [each for each in self._host.clients if each.process.life is Life.RUNNING]
        for tenant in tenants[-1:]:
            if self.plan.pool == "values":
                fillers = [
                    Value(tenant.tenant, "m", f"filler{self._calls.num_blocks}")
                    for _ in range(min(5, self.plan.pool_blocks // 3))
                ]
            else:
                fillers = [self._calls.make_chain(tenant.tenant, tenant.model, self.plan.pool_blocks // 2) for _ in range(2)]
            await self.run_calls([(tenant, self._calls.put, each) for each in fillers], 0.0)

    async def _contend(self):
        """Replace a value while readers loop on it."""
        values = [(item, each) for item in self._items if isinstance(item, Value) for each in self._pick_client(item)]
        if not values or not self.is_calm:
            return
        (value, writer) = self.random.choice(values)
        is_done = False
        num_hits = 0
        now = asyncio.get_running_loop().time
        deadline = 0.0
        num_old = len(value.versions)

        async def read(tenant, _):
            nonlocal num_hits, deadline
            while not is_done and not self.violations:
                is_hit = bool(await self._calls.get(tenant, value))
                if not num_hits:  # Until a read hits, the put waits for something else, such as a disk tier that is opening.
                    deadline = now() + _MAX_IOS_PER_PUT * self.plan.io_seconds
                num_hits += is_hit
                # Once reads get the new value, the put only waits for the other sidecars.
                is_replaced = is_done or any(each.visible_at < math.inf for each in value.versions[num_old:])
                if num_hits >= _MAX_OVERTAKING_READS and not is_replaced and now() > deadline:
                    self.violate(f"starved put: {num_hits} reads have overtaken the replacement of {value}")
                if not is_hit:
                    await asyncio.sleep(2 * self.plan.io_seconds)

        async def replace(tenant, _):
            nonlocal is_done
            await self._calls.put(tenant, value)
            is_done = True

        readers = [(each, read, value) for _ in range(3) for each in self._pick_client(value)]
        await self.run_calls([*readers, (writer, replace, value)], 0.002)

    def _pick_client(self, item):
        """Return a list with one client that may use ``item``, or with none. A value is replaced on one sidecar only."""
        hosts = self._hosts if isinstance(item, Chain) else [self._host]
        found = [each for host in hosts for each in host.clients if each.owns(item) and each.process.life is Life.RUNNING]
        return found and [self.random.choice(found)]

    # Checks of usefulness and liveness.

    async def _audit(self):
        """Read everything at once. Whatever is intact on a working drive must hit, unless a write can evict it meanwhile."""
        host = self._host
        plan = self.plan
        has_only_dead_drives = (
            host.is_up and not self._is_disturbed and all(each.fault in ("", "fail", "hang") for each in host.drives)
        )
        is_checked = (self.is_calm or has_only_dead_drives) and self._has_roomy_disk and not self.has_quarantine
        media = Media([each for each in host.drives if not each.fault]) if is_checked else Media([])

        async def read(tenant, item):
            tags = item.tags if isinstance(item, Chain) else settled.tags if (settled := item.find_settled()) else []
            num_intact = media.count_intact(tags) if tenant.host is host else 0
            num_hits = await self._calls.get(tenant, item)
            is_readable = isinstance(item, Chain) or num_intact == len(tags)
            if is_readable and num_hits is not None and num_hits < num_intact:
                self.violate(f"needless miss: {item} has {num_intact} intact blocks on disk, but {num_hits} hit")

        items = self._items * self.random.choice((1, 1, 1, 2 if plan.num_chains else 4))
        await self.run_calls([(each, read, item) for item in items for each in self._pick_client(item)], 0.0)

    async def _put_after_damage(self):
        """Damage the drives under a stopped sidecar. Putting everything once more must then repair them."""
        await self._host.stop()
        self._damage()
        await self._recover()
        if self.random.random() < 0.5:
            await self._audit()
        await self._put_all()
        await self._settle()

    async def _settle(self):
        await asyncio.sleep(_WRITE_SECONDS + 30 * self.plan.io_seconds)
        if self.plan.disk_write == "through":
            self._check_written("an idle disk")
        if self.random.random() < 0.8:
            self.machine.files.write_back()

    async def _restart(self):
        self.log("the sidecar is stopped")
        if not await self._host.stop():
            self.violate("stuck: the sidecar did not stop in time")
        self._check_written("a clean stop")
        if "damage" in self.plan.faults and self.random.random() < 0.5:
            self._damage()
        await self._recover()

    def _check_written(self, when):
        memory = self._host.memory
        if not self._has_roomy_disk or memory.is_disk_suspect or not memory.tags:
            return
        media = Media(self._host.drives)
        for item in self._items:
            tags = item.tags if isinstance(item, Chain) else settled.tags if (settled := item.find_settled()) else []
            if (num_intact := media.count_intact(tags)) < (num_put := memory.count_present(tags)):
                self.violate(f"not written: {when} left {num_intact} of the {num_put} blocks of {item} intact on disk")

    async def _check_holds(self):
        for tenant in self._all_clients if "released" in self.plan.features else ():
            tenant.process.kill()  # The sidecar cannot tell apart released clients that attached together.
        await asyncio.sleep(_JOINT_SECONDS if "joint" in self.plan.features else 1.0)
        self.check_pools()

    @property
    def has_quarantine(self):
        """Whether a client that has left, or an unfinished joint write, may still take up room. The final check finds leaks."""
        if self.loop.time() < self._parts_linger_until:
            return True
        return any(store._fences for process, store in self.machine.stores if process.life is Life.RUNNING)

    @property
    def _has_roomy_disk(self):
        return 2 * self._calls.num_blocks < self.plan.drive_blocks and "quota" not in self.plan.features

    # Faults.

    async def _strike(self, fault):
        """Start a fault now, or after a random number of some process's steps."""
        host = self._host
        random = self.random
        self._is_disturbed |= fault != "fail"
        if fault in _LASTING_FAULTS:
            drive = random.choice(host.drives)
            self._has_failed_drives = True
            if fault in ("slow_open", "fill_up") or random.random() < 0.3:  # These matter when the disk opens.
                await host.stop()
                drive.fault = fault
                await self._start_all()
            drive.fault = fault
            self.log(f"{drive.path.name} has the fault {fault}")
            if fault in ("stall", "slow_open") or random.random() < 0.3:
                self.loop.call_later(random.choice((0.05, 3.0, 6.0, 12.0)), drive.repair)
        elif fault == "damage":
            self._damage()
        elif fault in ("freeze", "kill_client"):
            tenant = random.choice([each for each in host.clients if any(map(each.owns, self._items))] or host.clients)
            end = tenant.process.kill if fault == "kill_client" else lambda: self._freeze(tenant)
            self.interrupt(tenant.process, self.random.choice((6, 6, 20)), fault, end)
        elif fault == "freeze_sidecar":
            self.interrupt(host.process, 100, fault, lambda: self.pause(host.process, random.choice((2.0, 9.0))))
        elif fault == "stop":
            self.interrupt(host.process, 100, fault, lambda: setattr(self, "_stopping", self.loop.create_task(host.stop())))
        else:
            self.interrupt(host.process, 150, fault, lambda: self._crash(loses_power=fault == "power_loss"))

    def _freeze(self, tenant):
        tenant.process.stop()
        self.machine.net.stopped(tenant.process)
        self._frozen.append(tenant)

    def _crash(self, *, loses_power):
        self.log("the power fails" if loses_power else "the sidecar is killed")
        self._host.process.kill()
        if loses_power:
            self._host.clear_socket_dir()
            self.machine.files.lose_power(self._host.drives)

    def _damage(self):
        self.log("stored blocks are damaged")
        self._host.memory.is_disk_suspect = True
        self.machine.bucket.damage()
        if self._host.drives:
            self.machine.files.damage(self.random.choice(self._host.drives))

    async def _outlast_frozen(self):
        """Let other tenants use the pool for longer than a frozen client's session lasts."""
        await asyncio.sleep(self.random.choice((1.0, *[_SESSION_SECONDS + 0.5] * 4)))
        if self.plan.pool == "own":
            await self._change_tenant()
        await self.random.choice((self._evict_all, self._put_new, self._put_new))()

    async def _outlast_hang(self):
        """Once a call has hung for long enough, the other drives must serve their blocks and take new ones."""
        await self._audit()
        if any(each.waiting for each in self._host.drives):
            await asyncio.sleep(_HANG_SECONDS)
            self._is_disturbed = False
            await self._audit()
            self._is_disturbed = True
            await self._put_all()

    async def _change_tenant(self):
        """Give a pool that is not shared to a new client. The earlier one closes, unless it is frozen."""
        host = self._host
        before = host.clients.pop()
        if before.process.life is Life.RUNNING:
            await self.close(before)
        owner = self.random.choice(self._owners)
        if owner[1] != before.model:
            host.memory.forget()
        await self.attach([self._add_client(host, *owner, 0)], 3)

    async def _recover(self):
        """End all faults, and wait until every client is attached and the disks are back."""
        self.is_calm = False
        for process in self.loop.processes:
            process.steps_left = None
            process.go_on()
        self._frozen.clear()
        has_failed_drives = self._has_failed_drives
        self._has_failed_drives = False
        for drive in self._host.drives:
            drive.repair()
        for tenant in self._all_clients:
            await self.wait([(tenant, task) for task in tenant.calls])
            tenant.calls.clear()
            if tenant not in tenant.host.clients and tenant.process.life is Life.RUNNING:
                await self.close(tenant)
        if self._stopping is not None:
            await self._stopping
        if not await self._start_all():
            self.violate("stuck: a client cannot attach although no fault is in effect")
        if has_failed_drives:
            await asyncio.sleep(2 * MAX_RETRY_SECONDS + 2 * POLL_SECONDS)
        self.is_calm = True
        self._is_disturbed = False
        self.log("all is calm")

    async def _start_all(self):
        host = self._host
        if not host.is_up:
            host.start()
            host.memory.begin(self._calls.pinned_tags, writes=False)
        for tenant in [each for each in host.clients if each.process.life is Life.DEAD]:
            host.clients.remove(tenant)
            self._add_client(host, tenant.tenant, tenant.model, self.random.randrange(3))
        await asyncio.sleep(0.01)
        return await self.attach([each for host in self._hosts for each in host.clients], 20)

    def _add_client(self, host, tenant, model, rank):
        is_released = "released" in self.plan.features and self.random.random() < 0.7
        host.clients.append(Tenant(host, self.plan, self.loop, tenant, model, rank, is_released=is_released))
        self._all_clients.append(host.clients[-1])
        return host.clients[-1]
