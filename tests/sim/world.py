"""One simulated cluster from its start to its end: what a seed draws, what goes wrong, and what must hold whatever happens.

Clients send HTTP requests to real routers, which proxy them to real reference workers. Those hand off and store their KV through
real sidecars. Only the model (``model``), the hosts (``machine``) and the event loop (``cluster_loop``) are simulated.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import re
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from unittest import mock

from kvferry.common.waiting import move_on_after
from kvferry.config import PathPolicy, Placement, RouterConfig
from kvferry.control import Drain
from kvferry.errors import KvferryError
from kvferry.kvstore.daemon.membership.announcer import CHECK_SECONDS, TTL_SECONDS
from kvferry.kvstore.directory.anchors import is_anchor, is_start
from kvferry.proto.codec import api, rpc
from kvferry.router.fleet.records import PairState
from kvferry.types import Role
from tests.sim.clients import Clients, Request
from tests.sim.cluster_loop import ClusterLoop
from tests.sim.data_net import Violation
from tests.sim.faults import NONE, Faults, drawn
from tests.sim.loop import Life, StuckError, current
from tests.sim.machine import ClusterMachine
from tests.sim.model import CONTEXT
from tests.sim.nodes import FINGERPRINTS, DirectoryNode, Host, Place, RouterNode, list_worker_patches

_LATE_SECONDS = 1.0
_SETTLE_SECONDS = 60.0
_START_SECONDS = 30.0
_SEEN_SECONDS = TTL_SECONDS + 1.0
_MAX_LINES = 100_000
_MAX_OUTPUT_TOKENS = 16
_BURST_REQUESTS = 8
_MAX_TRIES = 2
_RESPONSE_ID = re.compile(r"(?:chat)?cmpl-[0-9a-f]{24}")
_HANDOFF_SUFFIX = re.compile(r"#s?\d+")  # Its number depends on the earlier runs in this process.
_ROLES = (
    (Role.PREFILL, Role.DECODE),
    (Role.PREFILL, Role.DECODE, Role.DECODE),
    (Role.PREFILL, Role.PREFILL, Role.DECODE),
    (Role.PREFILL, Role.BOTH),
    (Role.BOTH, Role.BOTH),
)


@dataclass(frozen=True, slots=True)
class Plan:
    """All that a seed draws before its run begins."""

    seed: int
    faults: Faults
    places: tuple[Place, ...]
    requests: int
    routers: tuple[RouterConfig, ...] = (RouterConfig(request_timeout=30.0),)


@dataclass(frozen=True, slots=True)
class Result:
    """``violations`` is empty if everything held. ``trace`` has a line for each thing that happened."""

    plan: Plan
    violations: tuple[str, ...]
    trace: tuple[str, ...]
    answered: int
    failed: int


def plan_of(seed: int) -> Plan:
    random = Random(f"plan {seed}")
    paths = random.choice((PathPolicy.AUTO, PathPolicy.TCP))
    roles = random.choice(_ROLES)
    doubled = [number for number, role in enumerate(roles) if len(roles) > 2 and roles.count(role) > 1]
    stranger = random.choice(doubled) if doubled and random.random() < 0.2 else None  # It has other weights.
    block_tokens = random.choice((4, 5, 16))
    places = []
    for number, role in enumerate(roles):
        place = Place(
            f"{role.value}-{number}",
            role,
            paths,
            machine=random.choice(("here", "here", "there")),
            store_tokens=random.choice((random.randint(96, 160), 600)),
            block_tokens=random.choice((block_tokens, block_tokens, 8)),
            chunk_tokens=random.choice((8, 16, 64)),
            max_sequences=random.choice((1, 2, 8)),
            fingerprint=FINGERPRINTS[number == stranger],
        )
        places.append(place)
    placement = random.choice((Placement.PREFIX, Placement.LOAD))
    routers = []
    for _ in range(random.randint(1, 2)):
        seconds = random.choice((3.0, 10.0, 30.0))
        routers.append(RouterConfig(placement=placement, request_timeout=seconds, max_requests=random.choice((None, None, 4))))
    return Plan(seed, drawn(random), tuple(places), random.randint(4, 14), tuple(routers))


def run(plan: Plan, make: Callable[[Plan], World] | None = None) -> Result:
    """Simulate ``plan``, in a world that ``make`` creates. The same plan gives the same trace."""
    world = (make or World)(plan)
    violations = tuple(dict.fromkeys(world.run()))
    return Result(plan, violations, tuple(world.trace), world.clients.num_answered, world.clients.num_failed)


class World:
    """One run.

    Attributes:
        services: Every program, by its name.
        request_names: The client's name for each response ID.
        handoff_paths: The path by which KV has last arrived for each of those names.
        num_computations: How often an instance has been told to compute the prompt of each.
        decoders: The host that has last been told to decode each.
    """

    is_traced = True

    def __init__(self, plan):
        self.plan = plan
        self.trace = []
        self.request_names = {}
        self.loop = ClusterLoop(self.make_random("threads"))
        self.handoff_paths = {}
        self.num_computations = Counter()
        self.decoders = {}
        self.calm_since = 0.0  # When the last fault ended.
        self._is_over = False
        self._targets = self.make_random("targets")
        self._ambushes = []  # The faults that wait for a bad moment.

    def make_random(self, purpose):
        """Return a generator for one purpose, so that leaving out a fault changes as little else as possible."""
        return Random(f"{self.plan.seed} {purpose}")

    def log(self, line):
        if self.is_traced and not self._is_over and len(self.trace) < _MAX_LINES:
            line = _RESPONSE_ID.sub(lambda match: self.request_names.get(match[0], match[0]), line)
            line = _HANDOFF_SUFFIX.sub("", line)
            actor = f"{current().name}: " if current() else ""
            self.note(actor + line.replace(str(self.machine.root), ""))

    def note(self, line):
        self.trace.append(f"{self.loop.true.time():9.4f} {line}")

    def run(self):
        """Return what has been violated."""
        Violation.found.clear()
        with ExitStack() as stack:
            stack.enter_context(_without_collections())
            root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sim-")))
            machine = self.machine = ClusterMachine(self.plan.seed, self.loop, self.make_random, root, self._note_arrival)
            stack.callback(machine.close)
            stack.enter_context(machine.installed())
            for patch in (*list_worker_patches(machine.net), *self._list_log_patches()):
                stack.enter_context(mock.patch.object(*patch))
            stack.callback(self._end_processes)
            try:
                self.loop.run_until_complete(self._live())
            except (Violation, StuckError) as error:
                Violation.found.append(str(error))
            return [*Violation.found, *self.loop.errors, *self.loop.unheard()]

    def note_first_token(self, request):
        self._offer_moment(self.decoders[request.name])

    def restart(self, service):
        if not self._is_over:
            service.start()

    def set_faults(self, faults):
        self.machine.net.faults = faults
        self.machine.data.faults = faults

    def freeze(self, process):
        process.stop()
        self.machine.net.stopped(process)

    async def start(self):
        """Start every program, and wait until all can serve."""
        for service in self.services.values():
            service.start()
        await self._require(self._list_unready, _START_SECONDS, "the cluster is ready")

    async def serve(self):
        """Send the plan's requests while its faults strike."""
        self.set_faults(self.plan.faults)
        tasks = [asyncio.create_task(self._inject(*each)) for each in self._list_faults()]
        random = self.make_random("clients")
        for _ in range(self.plan.requests):
            await asyncio.sleep(random.expovariate(4.0))
            tasks.append(asyncio.create_task(self._ask(random)))
        await asyncio.gather(*tasks)
        self.set_faults(NONE)

    async def _live(self):
        self._create_services()
        watching = asyncio.create_task(self._watch_deadlines())
        await self.start()
        await self.serve()
        # An instance counts as ready until its router has seen that it died.
        await asyncio.sleep(max(0.0, self.calm_since + _SEEN_SECONDS - self.loop.time()))
        await self._require(self._list_leaks, _SETTLE_SECONDS, "nothing is held")
        await self._require(self._list_unready, _SETTLE_SECONDS, "the cluster is ready again")
        await self._check_usefulness()
        await self._require(self._list_leaks, _SETTLE_SECONDS, "nothing is held at the end")
        await self._require(self._list_misreported, CHECK_SECONDS + 2.0, "the directory knows what each store has")
        watching.cancel()

    def _note_arrival(self, name, path, *, is_handoff):
        if is_handoff:
            request = self.clients.requests[self.request_names[_RESPONSE_ID.match(name)[0]]]
            self.handoff_paths[request.name] = path.value
            self._offer_moment(self._draw_host(self._targets) if self._targets.random() < 0.5 else self.decoders[request.name])
            if request.leaves_in_transfer:
                self.machine.net.later(None, self.clients.leave, request)
            self.log(f"KV of {name} arrives by {path.value}")
        else:
            self.log(f"stored blocks arrive by {path.value}")

    def _create_services(self):
        self.clients = Clients(self)
        self.directory = DirectoryNode(self, "directory", self._draw_clock("directory"))
        self.services = {self.directory.name: self.directory}
        self.hosts = {}
        self.routers = []
        # These addresses are reserved for documentation.
        for number, place in enumerate(self._draw_places()):
            host = self.hosts[place.name] = Host(self, place, self._draw_clock(place.name), f"192.0.2.{1 + number}")
            self.services |= {host.sidecar.name: host.sidecar, host.worker.name: host.worker}
        for number, config in enumerate(self.plan.routers):
            name = f"router-{number}"
            self.routers.append(RouterNode(self, name, self._draw_clock(name), f"192.0.2.{101 + number}", config))
            self.services[name] = self.routers[-1]

    def _draw_places(self):
        """Return the plan's places. One that the others can do without may have KV of another type."""
        places = self.plan.places
        random = self.make_random("misfit")
        spare = [a for a in places if _has_pair([b for b in places if b is not a and b.fingerprint == a.fingerprint])]
        if not spare or random.random() >= self.plan.faults.misfit:
            return places
        misfit = random.choice(spare)
        return [replace(place, dtype="bfloat16") if place is misfit else place for place in places]

    def _draw_clock(self, name):
        skew = self.plan.faults.skew
        random = self.make_random(f"clock {name}")
        return random.random() * 1e5 if skew else 0.0, 1.0 + skew * (2 * random.random() - 1)

    def _end_processes(self):
        """Leave nothing of this run to the next."""
        self._is_over = True
        self.set_faults(NONE)
        self.loop.afterlife(30.0)

    def _list_log_patches(self):
        """Trace the product's warnings. What it logs as an error is a defect."""

        def emit(record):
            cause = f" {record.exc_info[1]!r}" if record.exc_info else ""
            if record.levelno >= logging.ERROR:
                Violation(f"logged: {record.getMessage()}{cause}")
            self.log(f"{record.levelname}: {handler.format(record)}")

        handler = logging.Handler(logging.WARNING if self.is_traced else logging.ERROR)
        handler.emit = emit
        patches = []
        for logger in map(logging.getLogger, ("kvferry", "aiohttp")):
            patches += [(logger, "handlers", [handler]), (logger, "propagate", False)]
        return patches

    # --- faults -------------------------------------------------------------------------------------------------------

    def _list_faults(self):
        faults = self.plan.faults
        found = []
        for strike, count in (
            (self._kill, faults.kills),
            (self._terminate, faults.sigterms),
            (self._stop, faults.stops),
            (self._drain, faults.drains),
            (self._oversleep, faults.overslept),
            (self._part, faults.partitions),
            (self._reset, faults.resets),
            (self._flood, faults.bursts),
            (self._forget, faults.amnesia),
        ):
            found += [(strike, self.make_random(f"{strike.__name__} {number}")) for number in range(count)]
        return found

    async def _inject(self, strike, random):
        """Strike a host at any time, or in the middle of a transfer or a stream. Those take little of a run's time."""
        await asyncio.sleep(random.random() * (0.5 + self.plan.requests / 4))
        host = self._draw_host(random)
        if random.random() < 0.6:
            moment = self.loop.create_future()
            self._ambushes.append(moment)
            async with move_on_after(2.0):
                host = await moment
        await strike(random, host)
        self.calm_since = self.loop.time()

    def _offer_moment(self, host):
        if moment := next((each for each in self._ambushes if not each.done()), None):
            moment.set_result(host)

    def _draw_host(self, random):
        return random.choice(list(self.hosts.values()))

    def _draw_victim(self, random, host):
        if random.random() < 0.15:
            return random.choice(self.routers)
        return random.choice((host.sidecar, host.worker))

    async def _kill(self, random, host):
        service = self._draw_victim(random, host)
        process = service.process
        process.kill_after(random.randint(1, random.choice((10, 200))))
        await self._wait_until(lambda: process.life is Life.DEAD, 2.0)
        process.kill()
        self.log(f"{service.name} is killed")
        await asyncio.sleep(0.1 + random.random() * 2)
        self.log(f"{service.name} starts")
        service.start()

    async def _terminate(self, random, host):
        process = host.worker.process
        if process.on_sigterm is None:
            return
        self.log(f"{process.name} gets SIGTERM")
        self.loop.call_soon(process.on_sigterm, context=process.context.copy())
        if not await self._wait_until(lambda: process.life is Life.DEAD, _SETTLE_SECONDS):
            Violation(f"{process.name} has not exited after SIGTERM")

    async def _stop(self, random, host):
        process = self._draw_victim(random, host).process
        self.log(f"{process.name} freezes")
        self.freeze(process)
        await asyncio.sleep(random.choice((0.3, 4.0, 12.0)) * random.random())
        self.log(f"{process.name} wakes up")
        process.go_on()

    async def _drain(self, random, host):
        """Do what ``kvferry drain`` does, and start the sidecar again when it has left."""
        service = host.sidecar
        process = service.process
        pool = service.primary
        if pool is None:
            return
        self.log(f"{service.name} is drained")
        request = Drain(random.choice((1.0, 5.0, 20.0)))
        try:
            async for _ in rpc.stream(rpc.connect(pool.control), api.DRAIN, request, 30.0, service.name):
                pass
        except KvferryError as error:  # It was killed, or a message was lost.
            self.log(f"the drain of {service.name} is not confirmed: {error}")
        await self._wait_until(lambda: process.life is not Life.STOPPED, 40.0)
        await asyncio.sleep(1.0)  # It may receive the call only after it has woken up.
        if not pool.lifecycle.takes_work and not await self._wait_until(lambda: process.life is Life.DEAD, 40.0):
            Violation(f"{service.name} has not left after its drain")
        service.start()

    async def _oversleep(self, random, host):
        sidecar = host.sidecar
        router = random.choice(self.routers).process
        self.log(f"{router.name} freezes, and {sidecar.name} is replaced")
        self.freeze(router)
        await asyncio.sleep(random.random() * 0.1)
        sidecar.process.kill()
        sidecar.start()
        await asyncio.sleep(1.0 + random.random() * 3)
        self.log(f"{router.name} wakes up")
        router.go_on()

    async def _part(self, random, host):
        sender = self._draw_victim(random, host).process
        receiver = self._draw_victim(random, self._draw_host(random)).process
        seconds = random.choice((0.5, 5.0, 15.0)) * random.random()
        self.log(f"nothing gets from {sender.name} to {receiver.name} for {seconds:.1f} s")
        self.machine.net.part(sender, receiver, seconds)
        await asyncio.sleep(seconds)

    async def _reset(self, random, host):
        process = host.worker.process
        self.log(f"the connections to {process.name} break")
        for listener, sock in self.loop.connections:
            if listener.process is process:
                sock.shutdown()

    async def _flood(self, random, _):
        await asyncio.gather(*(self._ask(random) for _ in range(_BURST_REQUESTS)))

    async def _forget(self, random, _):
        self.log("the directory is killed")
        self.directory.process.kill()
        await asyncio.sleep(random.random() * 5)
        self.log("the directory starts with nothing")
        self.directory.start()

    # --- clients ------------------------------------------------------------------------------------------------------

    async def _ask(self, random):
        """Send a new prompt, or the next turn after another client's answer. The client may leave early, and retries errors."""
        prompt = "".join(random.choices("abc", k=random.randint(1, 48)))
        tenant = random.choice(("", "tenant"))
        max_length = CONTEXT - _MAX_OUTPUT_TOKENS - 4
        earlier = [each for each in self.clients.requests.values() if each.text and len(each.prompt + each.text) <= max_length]
        if earlier and random.random() < 0.5:
            before = random.choice(earlier)
            prompt = before.prompt + before.text + prompt[:4]
            tenant = before.tenant if random.random() < 0.8 else tenant
        max_tokens = random.randint(1, _MAX_OUTPUT_TOKENS)
        for _ in range(_MAX_TRIES):
            name = f"r{len(self.clients.requests)}"
            request = Request(name, prompt, max_tokens, tenant, streams=random.random() < 0.7, is_chat=random.random() < 0.3)
            request.leaves_in_transfer = random.random() < 0.15
            self.clients.send(request, random.choice(self.routers))
            if random.random() < 0.1:
                self.loop.call_later(random.random() * random.choice((0.05, 0.3)), self.clients.leave, request)
            await self.clients.judge(request)
            if not (request.errors or request.is_cut):
                return
            await asyncio.sleep(1.0 + random.random() * 4)

    # --- what must hold -----------------------------------------------------------------------------------------------

    async def _check_usefulness(self):
        """Without faults, every request succeeds, a split pair hands off, and a prompt that is repeated gets a hit."""
        prompt = "".join(self.make_random("last").choices("xyz", k=20))
        is_split = all(place.role is not Role.BOTH for place in self.plan.places)
        for number in range(len(self.hosts) + 1):  # Some instance then computes it twice.
            request = Request(f"last-{number}", prompt, 2)
            self.clients.send(request, self.routers[number % len(self.routers)])
            await self.clients.judge(request, must_succeed=True)
            if is_split and request.name not in self.handoff_paths:
                Violation(f"{request.name} had no hand-off: {request.summary}")
            if request.summary.get("cached_tokens"):
                return
        Violation("a repeated prompt never gets a hit")

    def _list_unready(self):
        found = [f"{name} is not attached" for name, host in self.hosts.items() if not host.is_attached]
        if found:
            return found
        sources = {host.worker.instance.cache.address for host in self.hosts.values()}
        for node in self.routers:
            if not (node.is_running and node.router):
                return [f"{node.name} does not run"]
            registry = node.router.cluster.registry
            known = {each.health.source for each in node.router.backend.reference.monitors.values()}
            if known != sources or len(registry.records) != len(self.hosts):
                found.append(f"{node.name} does not know every instance")
            found += [f"{node.name} finds {name} not ready" for name, each in registry.records.items() if not each.is_ready]
            found += [f"{node.name} avoids {each.pair}" for each in registry.statuses() if each.state is not PairState.READY]
        return found

    def _list_leaks(self):
        found = []
        for host in self.hosts.values():
            found += host.list_leaks()
        for node in self.routers:
            if node.router._admission.running or any(each.load for each in node.router.cluster.registry.records.values()):
                found.append(f"{node.name} has requests")
        return found

    def _list_misreported(self):
        """The directory has the first keys and the anchors of each store, and no key that the store lacks (I6)."""
        placements = self.directory.content._placements
        found = []
        for host in self.hosts.values():
            for pool in host.sidecar.list_pools():
                events = pool.state.generation.store.changes(-1).events
                holders = placements.locate_each([event.key for event in events])
                listed = {key for holder in holders if holder.address == pool.address for key in holder.keys}
                needed = {event.key for event in events if is_anchor(event.key) or is_start(event.key, event.parent)}
                inventory = placements._inventories.get(pool.address)
                num_others = inventory.num_keys - len(listed) if inventory else 0
                if not needed <= listed or num_others > 1:  # A store also reports a marker key.
                    found.append(f"it lacks {len(needed - listed)} keys of {pool.address}, and has {num_others} others")
        return found

    async def _watch_deadlines(self):
        """A hold ends soon after its deadline (I3)."""
        overdue = {}
        while True:
            await asyncio.sleep(0.25)
            late = []
            for host in self.hosts.values():
                for pool in host.sidecar.list_pools() if host.sidecar.is_running else ():
                    holdings = host.sidecar.process.context.run(pool.state.generation.store.holdings)
                    late += [(pool.address, each.owner) for each in holdings if each.remaining_seconds == 0.0]
            overdue = {key: overdue.get(key, 0.0) + 0.25 for key in late}
            for (address, owner), seconds in overdue.items():
                if seconds > _LATE_SECONDS:
                    Violation(f"{owner} holds blocks of {address} over {_LATE_SECONDS:g} s after its deadline")

    async def _require(self, list_obstacles, seconds, what):
        """Wait until there are no obstacles, and end the run if some remain."""
        if not await self._wait_until(lambda: not list_obstacles(), seconds):
            raise Violation(f"not within {seconds:g} s: {what}; {', '.join(list_obstacles())}")

    async def _wait_until(self, condition, seconds):
        end = self.loop.time() + seconds
        while not condition():
            if self.loop.time() > end:
                return False
            await asyncio.sleep(0.1)
        return True


def _has_pair(places):
    return any(a.role.prefills and b.role.decodes for a in places for b in places if a is not b)


@contextmanager
def _without_collections():
    """When objects are finalized must not depend on what has run before."""
    was_enabled = gc.isenabled()
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
