"""One run. In each round, faults strike while clients write, and every group of sidecars that can talk must then agree."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace

from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase
from tests.sim.loop import Life
from tests.sim.order.fleet import Fleet
from tests.sim.order.oracle import Change, Oracle

_FAULTS = ("kill", "kill_run", "freeze", "partition", "partition", "cut_neighbors", "empty_directory", "fail_directory")
_SPREAD_SECONDS = 3.0  # in which a change must reach everyone while nothing fails
_REPAIR_SECONDS = 12.0  # the same after a fault, which takes timeouts to find
_SMALL_LOG = 256


@dataclass(frozen=True, slots=True)
class Plan:
    """``writing`` is "few" changes, a "steady" turnover of the logs, or "floods" that overflow them during the faults."""

    seed: int
    num_sidecars: int
    num_rounds: int
    writing: str
    kv_only_share: float
    lag_seconds: float
    faults: tuple[str, ...]


def draw_plan(seed):
    random = Random(f"order {seed}")
    writing = random.choice(("few", "few", "steady", "floods", "floods"))
    faults = random.sample(_FAULTS, random.choice((1, 1, 2, 3)))
    if writing == "floods" and random.random() < 0.7:  # Both sides of a partition can forget what the other lacks.
        faults[0] = "partition"
    return Plan(
        seed=seed,
        num_sidecars=random.choice((4, 6, 6, 9, 9, 12, 12, 16, 24, 40)),
        num_rounds=random.choice((1, 2)),
        writing=writing,
        kv_only_share=random.choice((0.0, 0.0, 0.5)),
        lag_seconds=random.choice((0.0, 0.0, 30.0)),
        faults=tuple(faults),
    )


class World:
    def __init__(self, plan):
        self.plan = plan
        self.violations = []
        self._random = Random(f"world {plan.seed}")
        self._fleet = Fleet(self._random, 4096 if plan.writing == "few" else _SMALL_LOG)
        self._oracle = Oracle()
        self._fleet.on_delivery = self._oracle.note_delivery
        self._groups = []  # the names on each side of a partition
        self._floors = {}

    def run(self):
        self._fleet.run(self._play())
        self.violations += self._fleet.loop.errors
        return self

    async def _play(self):
        fleet = self._fleet
        for _ in range(self.plan.num_sidecars):
            fleet.add(**self._draw_life())
            await asyncio.sleep(self._random.choice((0.0, 0.0, 0.3)))
        await self._wait_until_ready(fleet.sidecars)
        await self._write_everywhere()
        await asyncio.sleep(_REPAIR_SECONDS)  # A sidecar that was still loading when it was first called counts as failing.
        self._check("after the start")
        for _ in range(self.plan.num_rounds):
            if not self.violations:
                await self._play_round()

    async def _play_round(self):
        fleet = self._fleet
        fleet.net.callees.clear()
        await self._write(2 * _SMALL_LOG if self.plan.writing == "steady" else 8, 8.0 if self.plan.writing == "steady" else 1.0)
        await asyncio.sleep(_SPREAD_SECONDS)
        self._check("without a fault")
        fleet.directory.lag_seconds = self.plan.lag_seconds
        await self._start([fleet.add(**self._draw_life()) for _ in range(self._random.choice((0, 1, 3)))])
        await self._write(4, 0.3)
        for fault in self.plan.faults:
            getattr(self, f"_{fault}")()
            await self._write(4, self._random.choice((0.1, 1.0)))
        if self._random.random() < 0.5:
            await self._erase()
        await asyncio.sleep(_REPAIR_SECONDS)
        self._check("during the faults")
        if self.plan.writing == "floods":
            await self._flood()
        await self._heal()
        await self._write(4, 0.3)
        await asyncio.sleep(_REPAIR_SECONDS)
        self._check("after the faults")

    def _draw_life(self):
        return {
            "uses_values": self._random.random() >= self.plan.kv_only_share,
        }

    def _list_running(self):
        return [each for each in self._fleet.sidecars if each.is_running]

    def _list_groups(self):
        running = self._list_running()
        return [[each for each in running if each.name in names] for names in self._groups] or [running]

    # Clients.

    def _change(self, sidecar, *, is_delete):
        head = self._random.randbytes(16)
        self._oracle.note_change(Change(head, sidecar.change(head, is_delete=is_delete), is_delete, sidecar.name))

    async def _write_everywhere(self):
        for sidecar in self._list_running():
            if sidecar.uses_values:
                self._change(sidecar, is_delete=False)
                await asyncio.sleep(0.001)

    async def _write(self, num_changes, seconds, sidecars=None):
        writers = [each for each in sidecars or self._list_running() if each.uses_values and each.ready.done()]
        writers = self._random.sample(writers, min(len(writers), self._random.choice((1, 3, 40))))
        deleting = self._random.choice((0.0, 0.3, 1.0))
        for _ in range(num_changes if writers else 0):
            self._change(self._random.choice(writers), is_delete=self._random.random() < deleting)
            await asyncio.sleep(seconds / num_changes)

    async def _flood(self):
        """Let the logs turn over on some sides of the partition. The others make a few changes, which will arrive late."""
        groups = [group for group in self._list_groups() if group]
        for group in groups:
            await self._write(2, 0.1, group)
        sizes = [self._random.choice((0, 0, _SMALL_LOG, 2 * _SMALL_LOG, 2 * _SMALL_LOG)) for _ in groups]
        await asyncio.gather(*(self._write(size, 8.0, group) for size, group in zip(sizes, groups, strict=True)))

    async def _erase(self):
        """Erase a tenant. When the call returns, each sidecar that it reaches and can find in the directory has the floor."""
        issuer = self._random.choice(self._list_running())
        scope = Scope(len(self._floors) + 1)
        started_at = self._fleet.loop.time()
        erasure = await issuer.process.start(issuer.service.erase(Erase(scope), SimpleNamespace(peer="an operator")))
        self._floors[scope] = erasure.stamp
        directory = self._fleet.directory
        if directory.is_empty or directory.is_unreachable:
            return
        for sidecar in self._list_running():
            is_listed = sidecar.listed_at <= started_at
            if is_listed and not self._fleet.net.loses(issuer.process, sidecar.process) and not sidecar.order.floors.get(scope):
                self.violations.append(f"uncovered: the erase on {issuer.name} has returned without {sidecar.name}")

    # Faults.

    def _draw_victims(self, share):
        running = self._list_running()
        return self._random.sample(running, min(len(running) - 1, max(1, round(share * len(running)))))

    def _kill(self):
        for sidecar in self._draw_victims(self._random.choice((0.0, 0.3, 0.7))):
            sidecar.kill()

    def _kill_run(self):
        """Kill sidecars with adjacent addresses, as the loss of a host does."""
        running = sorted(self._list_running(), key=lambda each: each.name)
        for sidecar in running[1 : 1 + min(8, len(running) // 2)]:
            sidecar.kill()

    def _freeze(self):
        for sidecar in self._draw_victims(self._random.choice((0.0, 0.3))):
            sidecar.freeze()

    def _partition(self):
        names = [each.name for each in self._fleet.sidecars]
        self._random.shuffle(names)
        num_cut_off = self._random.choice((1, 2, len(names) // 2))
        self._groups = [set(names[:num_cut_off]), set(names[num_cut_off:])]
        self._fleet.net.cuts = {frozenset((one, other)) for one in self._groups[0] for other in self._groups[1]}

    def _cut_neighbors(self):
        """Cut one sidecar off from every peer that it has called in this round, if that leaves it others."""
        victim = self._random.choice(self._list_running())
        net = self._fleet.net
        connected = net.callees[victim.name]
        # Other faults might take away the peers that are left.
        is_alone = set(self.plan.faults) <= {"cut_neighbors", "empty_directory", "fail_directory"}
        if is_alone and victim.uses_values and len(connected) < self.plan.num_sidecars - 2:
            net.cuts |= {frozenset((victim.name, name)) for name in connected}

    def _empty_directory(self):
        self._fleet.directory.is_empty = True

    def _fail_directory(self):
        self._fleet.directory.is_unreachable = True

    async def _heal(self):
        """End the faults. The directory may still be down when the dead restart, so that they must use their saved peers."""
        fleet = self._fleet
        fleet.net.cuts = set()
        self._groups = []
        for sidecar in fleet.sidecars:
            sidecar.process.go_on()
        dead = [each for each in fleet.sidecars if each.process.life is Life.DEAD]
        for sidecar in dead:
            sidecar.start(uses_values=sidecar.uses_values)
        await self._wait_until_ready(dead)
        fleet.directory.is_empty = fleet.directory.is_unreachable = False
        fleet.directory.lag_seconds = 0.0

    # Checks.

    async def _wait_until_ready(self, sidecars):
        if sidecars and (await asyncio.wait([each.ready for each in sidecars], timeout=_REPAIR_SECONDS))[1]:
            self.violations.append("stuck: a sidecar does not finish its start")

    async def _start(self, started):
        """Wait for new sidecars. From the moment that each serves, it must know what the whole fleet had agreed on."""
        agreed = self._oracle.list_known([each for each in self._list_running() if each not in started])

        async def check(sidecar):
            await self._wait_until_ready([sidecar])
            self._check_floors(sidecar, self._floors, "when it begins to serve")
            is_bound = sidecar.uses_values and self.plan.writing == "few"
            if is_bound and (change := self._oracle.find_unknown(sidecar, agreed)):
                self.violations.append(f"early: {sidecar.name} serves without {change}")
            if sidecar.uses_values:
                self._change(sidecar, is_delete=False)

        await asyncio.gather(*map(check, started))

    def _check(self, when):
        for group in self._list_groups():
            floors = {
                scope: stamp for scope, stamp in self._floors.items() if any(each.order.floors.get(scope) for each in group)
            }
            known = self._oracle.list_known(group)
            authors = {each.name for each in group}
            for sidecar in group:
                self._check_floors(sidecar, floors, when)
                if self.plan.writing == "few" and (change := self._oracle.find_unknown(sidecar, known)):
                    self.violations.append(f"unreached: {sidecar.name} lacks {change} {when}")
                if change := self._oracle.find_unnoticed(sidecar, authors):
                    self.violations.append(f"unnoticed: {sidecar.name} has missed {change} {when}")
                if self.plan.writing != "floods" and self._oracle.has_needless_doubt(sidecar):
                    self.violations.append(f"needless doubt: {sidecar.name} counts changes as missed {when}")

    def _check_floors(self, sidecar, floors, when):
        for scope, stamp in floors.items():
            if (floor := sidecar.order.floors.get(scope)) is None or floor.stamp != stamp:
                self.violations.append(f"unreached: {sidecar.name} lacks the erase of {scope.describe()} {when}")
