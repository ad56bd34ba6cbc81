"""One simulated cluster from its start to its end: what a seed draws, what clients ask, and what must hold whatever happens."""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, cast

from kvferry.common.protocol.generation import SamplingParams
from kvferry.config import PathPolicy, Placement
from kvferry.control import Drain as DrainRequest
from kvferry.errors import KvferryError, Reason, Stage
from kvferry.keys import Fingerprint, Namespace
from kvferry.kvstore.daemon.membership.announcer import CHECK_SECONDS, TTL_SECONDS
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.directory.anchors import is_anchor, is_start
from kvferry.layout import DType
from kvferry.proto.codec import api, rpc
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.reference.jobs import Job
from kvferry.router.fleet.records import PairState
from kvferry.types import Role
from tests.sim.channels import ChannelNet
from tests.sim.control_net import ControlNet
from tests.sim.data_net import DataNet, Violation
from tests.sim.faults import NONE, Faults, drawn
from tests.sim.handoff.sockets import SocketLoop
from tests.sim.loop import Life, Process, SimClock, StuckError, current
from tests.sim.model import answer, layout
from tests.sim.nodes import MODEL, Host, Place, run_directory, run_router, seams

FINGERPRINTS = tuple(Fingerprint("hashes", revision, "float16") for revision in "12")
_LATE_SECONDS = 1.0
_SELF_EVIDENT = (Reason.CANCELLED, Reason.INVALID_REQUEST, Reason.CONTEXT_LENGTH)  # their own words are the cause
_SETTLE_SECONDS = 60.0
_SEEN_SECONDS = TTL_SECONDS + 1.0
_START_SECONDS = 30.0
_MOST_LINES = 100_000
_LONGEST_CHAT = 40  # tokens, so that one more turn fits into the model's context of 64


@dataclass(frozen=True, slots=True)
class Plan:
    """What one run is: all that a seed draws before it begins."""

    seed: int
    faults: Faults
    places: tuple[Place, ...]
    requests: int
    placement: Placement = Placement.LOAD


@dataclass(frozen=True, slots=True)
class Result:
    """``violations``: none where everything held. ``trace``: what was said and done, a line each."""

    plan: Plan
    violations: tuple[str, ...]
    trace: tuple[str, ...]
    answered: int
    failed: int


@dataclass(eq=False)
class Asked:
    """``expected``: the answers of the models that there are; one of them, whole, is right."""

    job: Job
    expected: list[list[int]]
    ends_by: float
    router: Process
    tokens: list[int] = field(default_factory=list)
    cached_tokens: int = 0
    error: KvferryError | None = None
    ended_at: float | None = None
    left: bool = False
    task: asyncio.Task[None] | None = None


def plan_of(seed: int) -> Plan:
    random = Random(f"plan {seed}")
    paths = random.choice((PathPolicy.SHM, PathPolicy.TCP))
    roles = random.choice(
        (
            (Role.PREFILL, Role.DECODE),
            (Role.PREFILL, Role.DECODE, Role.DECODE),
            (Role.PREFILL, Role.PREFILL, Role.DECODE),
            (Role.BOTH, Role.BOTH),
        )
    )
    doubled = [number for number, role in enumerate(roles) if len(roles) > 2 and roles.count(role) > 1]
    stranger = random.choice(doubled) if doubled and random.random() < 0.2 else None  # serves another model
    places = []
    for number, role in enumerate(roles):
        shape = layout(random.choice((2, 4, 5)))
        sized = shape.sized(random.randint(60, 100) * shape.block_bytes // shape.block_tokens)
        places.append(Place(f"{role.value}-{number}", role, sized, FINGERPRINTS[number == stranger], "here", paths))
    placement = Random(f"placement {seed}").choice((Placement.PREFIX, Placement.LOAD))
    return Plan(seed, drawn(random), tuple(places), random.randint(4, 14), placement)


def run(plan: Plan, make: Callable[[Plan], World] | None = None) -> Result:
    """Simulate ``plan``, in a world that ``make`` makes. The same plan gives the same trace."""
    collects = gc.isenabled()
    gc.collect()
    gc.disable()  # when things are collected must not depend on what ran before
    Violation.found.clear()
    world = (make or World)(plan)
    try:
        with seams(world.control, world.channels, world.hosts, world.chance("tokens")), _logged_errors(world):
            try:
                world.loop.run_until_complete(world.live())
            except (Violation, StuckError) as broken:
                world.violate(str(broken))
            finally:
                world.bury()
    finally:
        if collects:
            gc.enable()
    return Result(plan, tuple(dict.fromkeys(world.violations)), tuple(world.trace), world.answered, world.failed)


class World:
    """Everything of one run."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.violations: list[str] = []
        self.trace: list[str] = []
        self.answered = self.failed = 0
        self.loop = SocketLoop(self.chance("threads"))
        self.control = ControlNet(self.loop, self.chance("control"), NONE, self.log)
        self.channels = ChannelNet(self.control)
        self.data = DataNet(self.loop, self.chance("data"), NONE, self.control.latency, self.control.parted, self.control.at)
        self.places = self._drawn_places()
        self.hosts = {place.name: self._host(place) for place in self.places}
        self.routers: dict[str, tuple[Process, ReferenceBackend]] = {}
        self._asked: list[Asked] = []
        self.calm_since = 0.0  # when the last thing had gone wrong
        self._directory: Process | None = None

    def chance(self, purpose: str) -> Random:
        """A generator of its own for each purpose, so that leaving one thing out changes as little as can be."""
        return Random(f"{self.plan.seed} {purpose}")

    def log(self, line: str) -> None:
        if len(self.trace) < _MOST_LINES:
            process = current()
            self.trace.append(f"{self.loop.time():9.4f} {f'{process.name}: ' if process is not None else ''}{line}")

    def violate(self, what: str) -> None:
        self.violations.append(what)
        self.log(f"VIOLATION {what}")

    async def live(self) -> None:
        """Start, :meth:`serve`, then see that nothing is left and all goes on."""
        watching = asyncio.create_task(self._watch_deadlines())
        await self.start()
        await self.serve()
        # A pair counts as ready until its router has seen that a node of it died.
        await asyncio.sleep(max(0.0, self.calm_since + _SEEN_SECONDS - self.loop.time()))
        await self._until(self._quiet, _SETTLE_SECONDS, "every block is free")
        await self._until(self._ready, _SETTLE_SECONDS, "the cluster is ready again")
        last = self.chance("last")
        await asyncio.gather(*(self._client(f"last-{number}", last, must_succeed=True) for number in range(2)))
        await self._until(self._quiet, _SETTLE_SECONDS, "every block is free at the end")
        await self._until(self._located, CHECK_SECONDS + 2.0, "the directory knows what each pool has stored, and nothing else")
        await self._until(lambda: not self._left(), _SETTLE_SECONDS, "")  # a router may have just begun to try a pair again
        for what in self._left():
            self.violate(f"{what} left at the end")
        watching.cancel()

    async def start(self) -> None:
        """Every process, until all pairs are ready."""
        self._start_directory()
        for host in self.hosts.values():
            host.start_daemon()
            host.start_worker()
        for number in range(2):
            self._start_router(f"router-{number}")
        await self._until(self._ready, _START_SECONDS, "the cluster is ready")

    async def serve(self) -> None:
        """What clients ask while things go wrong."""
        self.control.faults = self.data.faults = self.plan.faults
        troubles = [asyncio.create_task(self._trouble(work)) for work in self._troubles()]
        chance = self.chance("clients")
        clients = []
        for number in range(self.plan.requests):
            await asyncio.sleep(chance.expovariate(4.0))
            clients.append(asyncio.create_task(self._client(f"r{number}", chance)))
        await asyncio.gather(*clients, *troubles)
        self.control.faults = self.data.faults = NONE

    async def _trouble(self, work: Coroutine[Any, Any, None]) -> None:
        await work
        self.calm_since = self.loop.time()

    def bury(self) -> None:
        """End whatever is left, so that nothing of this run is there in the next."""
        self.violations += self.loop.errors + self.loop.unheard()
        self.violations += [what for what in Violation.found if what not in self.violations]
        self.control.servers.clear()
        self.loop.afterlife(30.0)
        for host in self.hosts.values():
            for bells in host.bells:
                if bells.descriptors is not None:
                    bells.close()

    def _drawn_places(self) -> tuple[Place, ...]:
        """Those of the plan, one of them perhaps a misfit that the others can do without.

        Two of these are left that serve together: one alone needs each prompt twice, and its pool may be small for that.
        """
        places = self.plan.places
        chance = self.chance("misfit")
        spare = [a for a in places if _is_pair([b for b in places if b is not a and _can_share(a, b)])]
        if not spare or chance.random() >= self.plan.faults.misfit:
            return places
        misfit = chance.choice(spare)
        layout = replace(misfit.layout, dtype=DType.BFLOAT16)
        return tuple(replace(place, layout=layout) if place is misfit else place for place in places)

    def _host(self, place: Place) -> Host:
        chance = self.chance(place.name)
        return Host(place, self.loop, self.control, self.channels, self.data, chance, self._clock(chance))

    def _clock(self, chance: Random) -> SimClock:
        skew = self.plan.faults.skew
        return SimClock(self.loop, chance.random() * 1e5 if skew else 0.0, 1.0 + skew * (2 * chance.random() - 1))

    # --- processes ----------------------------------------------------------------------------------------------------

    def _start_directory(self) -> None:
        process = self._directory = Process("directory", self.loop)
        self._listed = EmbeddedDirectory(self._clock(self.chance("directory")))
        _ = process.start(run_directory(process, self.control, self._listed))

    def _start_router(self, name: str) -> None:
        process = Process(name, self.loop)
        chance = self.chance(name)

        def ready(backend: ReferenceBackend) -> None:
            self.routers[name] = process, backend

        _ = process.start(run_router(self._clock(chance), self.plan.placement, ready))

    def _troubles(self) -> Iterator[Coroutine[Any, Any, None]]:
        faults = self.plan.faults
        for kind, count, work in (
            ("kill", faults.kills, self._kill),
            ("stop", faults.stops, self._stop),
            ("drain", faults.drains, self._drain),
            ("overslept", faults.overslept, self._oversleep),
            ("part", faults.partitions, self._part),
            ("amnesia", faults.amnesia, self._forget),
        ):
            for number in range(count):
                yield work(self.chance(f"{kind} {number}"))

    def program(self, name: str) -> tuple[Process, Callable[[], None]]:
        """The process that runs ``name`` now, or did last, and what starts it again."""
        if name == "directory":
            assert self._directory is not None
            return self._directory, self._start_directory
        if name in self.routers:
            return self.routers[name][0], lambda: self._start_router(name)
        node, _, kind = name.partition("/")
        host = self.hosts[node]
        process = host.daemon if kind == "daemon" else host.worker
        assert process is not None
        return process, host.start_daemon if kind == "daemon" else host.start_worker

    def _victim(self, chance: Random) -> tuple[str, Process, Callable[[], None]]:
        names = [f"{name}/{kind}" for name in self.hosts for kind in ("daemon", "worker")]
        name = chance.choice(sorted(self.routers) if chance.random() < 0.15 else names)
        return name, *self.program(name)

    async def _kill(self, chance: Random) -> None:
        await asyncio.sleep(chance.random() * 4)
        name, process, start = self._victim(chance)
        process.kill_after(chance.randint(1, 400))
        await self._until(lambda: process.life is Life.DEAD, 10.0, "")
        process.kill()
        self.log(f"killed {name}")
        await asyncio.sleep(0.1 + chance.random() * 2)
        self.log(f"starting {name}")
        start()

    async def _stop(self, chance: Random) -> None:
        await asyncio.sleep(chance.random() * 4)
        name, process, _ = self._victim(chance)
        self.log(f"stopped {name}")
        process.stop()
        self.control.stopped(process)
        await asyncio.sleep(chance.choice((0.3, 4.0, 12.0)) * chance.random())
        self.log(f"goes on {name}")
        process.go_on()

    async def _drain(self, chance: Random) -> None:
        """As an operator would, with ``kvferry drain``."""
        await asyncio.sleep(chance.random() * 4)
        name = chance.choice(sorted(self.hosts))
        host = self.hosts[name]
        assert host.node is not None
        assert host.daemon is not None
        self.log(f"{name} is drained")
        channel = self.control.connect(host.node.control)
        request = DrainRequest(chance.choice((1.0, 5.0, 20.0)))
        try:
            async for progress in rpc.stream(cast("Any", channel), api.DRAIN, request, 30.0, name):
                if progress.done:
                    self.log(f"{name} has drained: {progress}")
        except KvferryError as error:  # it was killed, or its words were lost
            self.log(f"{name} drains unheard: {error}")
        process = host.daemon
        await self._until(lambda: process.life is not Life.STOPPED, 40.0, "")  # it may hear of it only when it goes on
        if not host.node.lifecycle.takes_work or process.life is Life.DEAD:  # else it has not heard of it
            await self._until(lambda: process.life is Life.DEAD, 40.0, f"{name} has left")
        host.start_daemon()

    async def _oversleep(self, chance: Random) -> None:
        await asyncio.sleep(chance.random() * 3)
        name = chance.choice(sorted(name for name, host in self.hosts.items() if host.place.role.decodes))
        host = self.hosts[name]
        (router, _) = self.routers[chance.choice(sorted(self.routers))]
        assert host.daemon is not None
        self.log(f"{router.name} stands still, {name}/daemon is replaced")
        router.stop()
        self.control.stopped(router)
        await asyncio.sleep(chance.random() * 0.1)
        host.daemon.kill()
        host.start_daemon()
        await asyncio.sleep(1.0 + chance.random() * 3)
        self.log(f"{router.name} goes on")
        router.go_on()

    async def _part(self, chance: Random) -> None:
        await asyncio.sleep(chance.random() * 4)
        (one, first, _) = self._victim(chance)
        (other, second, _) = self._victim(chance)
        seconds = chance.choice((0.5, 5.0, 15.0)) * chance.random()
        self.log(f"nothing gets from {one} to {other} for {seconds:.1f} s")
        self.control.part(first, second, seconds)
        await asyncio.sleep(seconds)

    async def _forget(self, chance: Random) -> None:
        await asyncio.sleep(chance.random() * 4)
        assert self._directory is not None
        self.log("the directory is killed")
        self._directory.kill()
        await asyncio.sleep(chance.random() * 5)
        self.log("the directory starts with nothing")
        self._start_directory()

    # --- clients ------------------------------------------------------------------------------------------------------

    async def _client(self, name: str, chance: Random, *, must_succeed: bool = False) -> None:
        """Ask one router once: something new, or on from an answer to another client."""
        prompt = tuple(chance.randrange(1, 4) for _ in range(chance.randint(1, 24)))
        seconds = 60.0 if must_succeed else chance.choice((2.0, 10.0, 30.0))
        leaves = None if must_succeed or chance.random() < 0.8 else chance.random() * chance.choice((0.1, 1.0))
        router = chance.choice(sorted(self.routers))
        namespace = Namespace(chance.choice(("", "tenant")))
        answered = [one for one in self._asked if one.tokens and len(one.job.prompt) <= _LONGEST_CHAT]
        if answered and chance.random() < 0.5:
            before = chance.choice(answered)
            prompt = (*before.job.prompt, *before.tokens, *prompt[:4])
            namespace = before.job.namespace
        asked = self.ask(name, router, prompt, chance.randint(1, 10), seconds, namespace, streams=chance.random() < 0.7)
        if leaves is not None:
            self.loop.call_later(leaves, self.leave, asked)
        await self.answered_or_late(asked)
        self.judge(asked, must_succeed=must_succeed)

    def ask(
        self,
        name: str,
        router: str,
        prompt: tuple[int, ...],
        most: int,
        seconds: float,
        namespace: Namespace = Namespace(""),  # noqa: B008 (a string)
        *,
        streams: bool = True,
    ) -> Asked:
        """A request for ``most`` tokens within ``seconds``."""
        process, backend = self.routers[router]
        now = backend.cluster.clock.now()
        job = Job(name, MODEL, namespace, prompt, SamplingParams(max_tokens=most), (), streams, now, now + seconds)
        expected = [answer(one, prompt, most) for one in FINGERPRINTS]
        asked = Asked(job, expected, self.loop.time() + seconds, process)
        self._asked.append(asked)
        asked.task = process.start(self._serve(backend, asked))
        return asked

    def leave(self, asked: Asked) -> None:
        """The client closes its connection."""
        if asked.ended_at is None and asked.task is not None:
            asked.left = True
            self.loop.call_soon(asked.task.cancel, context=asked.router.context.copy())

    async def answered_or_late(self, asked: Asked) -> None:
        router = asked.router
        task = asked.task
        while task is not None and asked.ended_at is None and router.life is not Life.DEAD:
            await asyncio.wait({task}, timeout=0.25)
            if self.loop.time() > max(asked.ends_by, router.woken_at) + _LATE_SECONDS and router.life is Life.RUNNING:
                return

    async def _serve(self, backend: ReferenceBackend, asked: Asked) -> None:
        """The router's HTTP handler."""
        run = backend.create_run(asked.job)
        try:
            async with aclosing(run.pieces()) as pieces:
                async for piece in pieces:
                    asked.tokens.append(piece.token.token_id)
        except KvferryError as error:
            asked.error = error
        finally:
            asked.cached_tokens = (run.stats.cached_tokens or 0) if run.attempts == 1 else 0  # Retries find their own blocks.
            asked.ended_at = self.loop.time()
            whole = "whole" if asked.tokens in asked.expected else "not whole"
            self.log(f"{asked.job.id} has {len(asked.tokens)} of {asked.job.sampling.max_tokens} tokens: {asked.error or whole}")

    def judge(self, asked: Asked, *, must_succeed: bool) -> None:
        name = asked.job.id
        if not any(asked.tokens == right[: len(asked.tokens)] for right in asked.expected):
            self.violate(f"{name} got wrong tokens: {asked.tokens} instead of {asked.expected}")
        self._require_own_prefix(asked)
        if asked.ended_at is None:
            if asked.router.life is Life.RUNNING:
                self.violate(f"{name} had no end {_LATE_SECONDS:g} s after its deadline")
            return
        if asked.left:
            return
        if asked.error is None:
            self.answered += 1
            if asked.tokens not in asked.expected:
                self.violate(f"{name} ended without an error after {len(asked.tokens)} tokens of {asked.expected}")
        else:
            self.failed += 1
            if asked.error.reason is Reason.INTERNAL or must_succeed:
                self.violate(f"{name} failed: {asked.error!r} {asked.error}")
            untold = _untold(asked.error)
            if untold:
                self.violate(f"{name} is not told {', '.join(untold)}: {asked.error!r} {asked.error}")
            in_time = asked.ended_at < asked.ends_by
            alike = len({place.fingerprint for place in self.plan.places}) == 1
            if asked.error.reason is Reason.CHECKSUM_MISMATCH and in_time and alike:
                self.violate(f"{name} was not computed again: {asked.error}")

    def _require_own_prefix(self, asked: Asked) -> None:
        """What was found stored has been computed for the same namespace (I8)."""
        job = asked.job
        before = [
            (*other.job.prompt, *said)
            for other in self._asked
            if other.job.namespace == job.namespace and other is not asked
            for said in other.expected
        ]
        longest = max((_common(job.prompt, tokens) for tokens in before), default=0)
        if asked.cached_tokens > longest:
            self.violate(f"{job.id} found {asked.cached_tokens} tokens of another namespace stored")

    # --- what must hold -----------------------------------------------------------------------------------------------

    def _ready(self) -> bool:
        """Each router has seen every pair that can serve hand over."""
        if len(self.routers) < 2 or any(process.life is not Life.RUNNING for process, _ in self.routers.values()):
            return False
        pairs = [
            (one, other)
            for one in self.places
            for other in self.places
            if one.role.prefills and other.role.decodes and _can_share(one, other)
        ]
        clusters = [backend.cluster for _, backend in self.routers.values()]
        ready = [[status.state for status in cluster.registry.statuses()].count(PairState.READY) for cluster in clusters]
        return all(count == len(pairs) for count in ready)

    def _quiet(self) -> bool:
        """All pools are there, and whole."""
        for host in self.hosts.values():
            life = host.node.state.generation_or_none if host.node is not None else None
            if life is None or life.store.counts().free != life.store.layout.blocks:
                return False
        return True

    def _located(self) -> bool:
        """The directory has the first keys and the anchors of what the nodes store, and nothing that they lack (I6)."""
        stored = {
            host.node.address: host.node.state.store_or_none.changes(-1).events
            for host in self.hosts.values()
            if host.node is not None and host.node.state.store_or_none is not None
        }
        placements = self._listed._placements
        for address, inventory in placements._inventories.items():
            events = stored.get(address, ())
            keys = [event.key for event in events]
            listed = {key for holder in placements.locate_each(keys) if holder.address == address for key in holder.keys}
            needed = {event.key for event in events if is_anchor(event.key) or is_start(event.key, event.parent)}
            if len(listed) != inventory.num_keys or not needed <= listed:
                return False
        return all(address in placements._inventories for address, events in stored.items() if events)

    def _shown(self) -> str:
        """Who holds blocks."""
        lives = {name: host.node.state.generation_or_none for name, host in self.hosts.items() if host.node is not None}
        return "; ".join(
            f"{name}: " + (f"{life.store.counts()} {[h.owner for h in life.store.holdings()]}" if life else "no pool")
            for name, life in lives.items()
        )

    def _left(self) -> list[str]:
        """What the nodes' books have of hand-offs."""
        found = []
        for name, host in self.hosts.items():
            if host.node is None or host.node.state.generation_or_none is None:
                continue  # which was said before
            engine = host.node.state.generation_or_none.engine
            store = host.node.state.generation_or_none.store
            left = {
                "bytes on their way": engine._credit.used,
                "hand-offs": sum(len(link._handoffs) for link in engine._links.values()),
                "pushes": len(host.node.pushes._live),
                "grants": len(store._grants),
                "waiters": len(host.node.incoming._waiters),
                "windows": len(host.node.state.generation_or_none.receiver._windows),  # type: ignore[attr-defined]
            }
            found += [f"{name} has {count} {what}" for what, count in left.items() if count]
        return found

    async def _watch_deadlines(self) -> None:
        """Whatever has a deadline is gone soon after it (I3)."""
        overdue: dict[tuple[str, str], float] = {}
        while True:
            await asyncio.sleep(0.25)
            late = {}
            for name, host in self.hosts.items():
                life = host.node.state.generation_or_none if host.node is not None else None
                if life is None or host.daemon is None or host.daemon.life is not Life.RUNNING:
                    continue
                due = life.store._pool.next_deadline()
                if due is not None and due <= life.store._clock.now():
                    late.update({(name, one.owner): 0.0 for one in life.store.holdings() if one.remaining_seconds == 0.0})
            overdue = {key: overdue.get(key, 0.0) + 0.25 for key in late}
            for (name, owner), seconds in overdue.items():
                if seconds > _LATE_SECONDS:
                    self.violate(f"{owner} holds blocks of {name} {seconds:g} s after its deadline")

    async def _until(self, condition: Callable[[], bool], seconds: float, what: str) -> None:
        end = self.loop.time() + seconds
        while not condition():
            if self.loop.time() > end:
                if what:
                    self.violate(f"not within {seconds:g} s: {what}; {self._shown()}")
                return
            await asyncio.sleep(0.1)


def _is_pair(places: Sequence[Place]) -> bool:
    return any(a.role.prefills and b.role.decodes for a in places for b in places if a is not b)


def _can_share(one: Place, other: Place) -> bool:
    """Whether the pages of one mean the same to the other."""
    return one.fingerprint == other.fingerprint and one.layout.dtype is other.layout.dtype


def _common(one: Sequence[int], other: Sequence[int]) -> int:
    """Length of the prefix that both have."""
    return next((place for place, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))


def _untold(error: KvferryError) -> list[str]:
    """What a client would want to know of why its request failed."""
    where = error.where
    told = {
        "stage": where.stage is not None,
        "peer": where.peer is not None or where.stage is Stage.ADMISSION,
        "elapsed": where.elapsed is not None,
        "why": bool(error.why) or error.reason in _SELF_EVIDENT,
    }
    return [name for name, is_there in told.items() if not is_there]


@contextmanager
def _logged_errors(world: World) -> Iterator[None]:
    """What is logged as an error is a defect."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            world.violate(
                f"logged: {record.getMessage()} {record.exc_info[1]!r}" if record.exc_info else f"logged: {record.getMessage()}"
            )

    logger = logging.getLogger("kvferry")
    handler = Handler(logging.ERROR)
    level = logger.level
    propagate = logger.propagate
    logger.setLevel(logging.ERROR)
    logger.propagate = False
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagate
