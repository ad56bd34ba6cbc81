"""Runs a plan: routes its requests, injects its faults, and checks what must hold."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from random import Random
from types import SimpleNamespace
from unittest import mock

import msgspec

from kvferry.errors import DeadlineExceededError, KvferryError
from kvferry.kvstore.daemon.blocks import store
from kvferry.kvstore.daemon.handoff import callers, peers, ranks
from kvferry.proto.codec import api, rpc
from kvferry.transfer import engine as transfer_engine
from kvferry.transfer.exchange import rates, turns
from kvferry.transfer.exchange.fills import FillProgress
from kvferry.transfer.exchange.marks import Marks
from kvferry.transfer.exchange.messages import Hello, PageState
from kvferry.transfer.exchange.offers import OfferTable
from kvferry.transfer.exchange.sends import SendState, StartPush
from kvferry.transfer.send import scheduler
from kvferry.types import DevicePath
from kvferry.workers.handoff import link
from kvferry.workers.handoff import receiver as staged_receiver
from kvferry.workers.handoff.direct import paths, speeds
from kvferry.workers.handoff.direct.transfers import DirectTransfers
from kvferry.workers.vllm.handoff import loads
from kvferry.workers.vllm.messages.params import Source
from tests.sim import data_net
from tests.sim.checked_store import WatchedGrants, WatchedPool
from tests.sim.control_net import ControlNet
from tests.sim.data_net import MOST_BYTES_OF_LINK, MOST_BYTES_ON_WAY, DataNet, SimLink, Violation, flip_bit
from tests.sim.faults import NONE
from tests.sim.handoff.clients import ClientEngine
from tests.sim.handoff.direct import check_holds, check_path, expect_report, may_fail
from tests.sim.handoff.full_link import FullLink
from tests.sim.handoff.nixl import NixlReader
from tests.sim.handoff.plan import Direct, Outages
from tests.sim.handoff.rdma import DirectPlane, Export
from tests.sim.handoff.scheduler import Instance, Request
from tests.sim.handoff.sidecar import Sidecar
from tests.sim.handoff.sockets import Socket, SocketLoop
from tests.sim.loop import Life, StuckError, current

# A healthy run ends before any timeout could, although a failed load may pause for 2 s.
_HEALTHY_SECONDS = 9.0
_FAULTY_SECONDS = 90.0
_NAP_SECONDS = 3.0


class World:
    """One run. The same plan gives the same result.

    Attributes:
        violations: What did not hold.
        outcomes: Whether each request's load has succeeded.
        num_damaged: How many writes over TCP had a bit flipped.
        trace: With ``is_traced``, every event of the sidecars' machines and every log record.
    """

    load_seconds = 10.0
    keep_seconds = 12.0

    def __init__(self, plan, *, is_traced=False):
        self.plan = plan
        self.violations = []
        self.warnings = []
        self.trace = []
        self.outcomes = {}
        self.engines = {}
        self.sidecars = {}
        self.ports = []
        self.readers = []
        # by session and by grant
        self.exports = {}
        self.windows = {}
        self.version = 0
        self.outages = Outages()
        self.loop = SocketLoop(self.make_random("threads"))
        self.control = control = ControlNet(self.loop, self.make_random("control"), NONE, self.log)
        self.data = DataNet(self.loop, self.make_random("data"), NONE, control.latency, control.parted, control.at)
        self.data.draw_damage = self._draw_damage
        self.num_damaged = 0
        self.full_link = FullLink(self) if plan.prompts else None
        self._is_traced = is_traced
        self._disturbances = self.make_random("disturbances")
        self._damage = self.make_random("damage")
        self._tasks = []
        self._marks = []
        self._connections = []

    def make_random(self, purpose):
        return Random(f"{self.plan.seed} {purpose}")

    def draw_delay(self):
        """Return how long one leg of a direct transfer takes."""
        chance = self.data.chance
        faults = self.data.faults
        longest = 15.0 if chance.random() < faults.stall / 2 else 2.0 if chance.random() < faults.late / 2 else 0.0
        return self.control.latency() + chance.random() * longest

    def time_transfer(self, path, source, target, num_bytes):
        """Return how long the bytes of a direct transfer between two ranks take. Only modelled ``hosts`` have rates."""
        return 0.0

    def time_copy(self, rank, num_blocks, random):
        return random.random() * random.choice((0.001, 0.001, 0.005))

    def is_copy_instant(self, random):
        return random.random() < 0.3

    def draw_cut(self):
        return self.data.chance.random() < self.data.faults.cut

    def _draw_damage(self):
        is_damaged = self._damage.random() < self.outages.damage
        self.num_damaged += is_damaged
        return is_damaged

    def _damage_message(self, data):
        sent = bytearray(data)
        if sent and self._draw_damage():
            self.log("a message is damaged")
            flip_bit(sent, self._damage)
        return bytes(sent)

    def log(self, line):
        if self._is_traced:
            self.trace.append(f"{self.loop.time():9.4f} {current().name if current() else 'world':16} {line}")

    def note_error(self, error):
        self.log(f"error: {error}")
        if self.plan.is_healthy and isinstance(error, DeadlineExceededError):
            Violation(f"a timeout without a fault: {error}")

    def observe(self, table, event, commands):
        """Check a sidecar's machine after a step."""
        if self._is_traced and (commands or type(event).__name__ != "Tick"):
            self.log(f"{getattr(table, '_address', '')} {_show(event)} -> {', '.join(map(_show, commands))}")
        table.check_invariants()
        if not isinstance(table, OfferTable):
            return
        spec = self._find_spec(table._address)
        plan = self.plan
        for command in commands:
            if (
                isinstance(command, StartPush)
                and command.path is not DevicePath.STAGED
                and (not command.is_probe or self.outages.mid_transfer)
            ):
                self._disturb(spec, self._find_spec(command.ticket.target))
        if table._device_failures.by_peer and spec.direct is Direct.ON and plan.only_delays:
            Violation("GPUDirect is suspended although no link has failed")
        if plan.is_healthy:
            for send in table._requests.by_call.values():
                has_lease = send.ticket and send.request.num_segments and send.request.path is DevicePath.STAGED
                if send.request.early and has_lease and _needs_prefill_step(send):
                    Violation("a receive lease waits for a prefill step")

    def check_reports(self, spec, reports):
        if self.full_link:
            self.full_link.note_reports(reports)
        for report in reports:
            check_path(self.plan, self._find_spec(report.source), spec, report)
            if report.bytes and self._find_spec(report.source).direct is Direct.BROKEN and "GPUDirect" not in report.detail:
                Violation(f"the slow path from {report.source} was not reported")

    def _find_spec(self, address):
        return self.sidecars[address.node.partition(".")[0]].spec

    def run(self):
        Violation.found.clear()
        with self._replace_edges():
            try:
                self.loop.run_until_complete(self._live())
            except (Violation, StuckError) as error:
                Violation.found.append(str(error))
            finally:
                self.violations = list(dict.fromkeys([*Violation.found, *self.loop.errors, *self.loop.unheard()]))
                self._is_traced = False
                self.loop.afterlife(1.0)
                for marks in self._marks:
                    marks.close()
        return self

    async def _live(self):
        plan = self.plan
        random = self.make_random("outages")
        for spec in plan.engines:
            self._start(spec, is_sidecar=True)
            self._start(spec, is_sidecar=False)
        await self._wait_until(self._list_detached, _FAULTY_SECONDS)
        await asyncio.sleep(0.01)
        self.control.faults = self.data.faults = plan.network
        self.outages = outages = plan.outages
        events = [self._kill] * outages.kills + [self._freeze] * outages.freezes + [self._cut] * outages.cuts
        self._tasks = tasks = [asyncio.create_task(self._route(number)) for number in range(plan.num_requests)]
        tasks += [asyncio.create_task(self._inject(event, Random(random.random()))) for event in events]

        def list_unfinished():
            return ["a request has not ended"] * (not all(task.done() for task in tasks)) or self._list_detached()

        seconds = _HEALTHY_SECONDS if plan.is_healthy else _FAULTY_SECONDS
        await self._wait_until(lambda: list_unfinished() or self._list_leaks(), seconds)
        if self.full_link and all(self.outcomes.values()):
            self.full_link.check()
        if not plan.is_healthy:
            await self._check_recovery()

    async def _wait_until(self, list_obstacles, seconds):
        end = self.loop.time() + seconds
        pause = 0.02
        while obstacles := list_obstacles():
            if Violation.found or self.loop.time() > end:
                raise Violation(f"still waiting after {seconds:g} s: {', '.join(obstacles)}")
            await asyncio.sleep(pause := min(0.5, pause * 1.2))

    def _list_detached(self):
        pairs = [(engine.ranks, self.sidecars[name]) for name, engine in self.engines.items()]
        is_attached = all(
            members
            and all(rank.has_sidecar() for rank in members)
            and sum(each.takes_offers for each in sidecar.connector._ranks.values()) == len(members)
            for members, sidecar in pairs
        )
        return [] if is_attached else ["a rank is not attached"]

    def _list_leaks(self):
        return [leak for each in (*self.engines.values(), *self.sidecars.values()) for leak in each.list_leaks()]

    async def _check_recovery(self):
        """Once the faults have ended, a hand-off succeeds again."""
        self.control.faults = self.data.faults = NONE
        self.outages = Outages()
        for number in range(self.plan.num_requests, self.plan.num_requests + 4):
            task = asyncio.create_task(self._route(number, is_probe=True))
            await self._wait_until(lambda task=task: [] if task.done() else ["a request has not ended"], _FAULTY_SECONDS)
            del self.outcomes[number]
            if task.result():
                return
            await asyncio.sleep(5.0)
        Violation("hand-offs do not recover after the faults")

    # --- the router ---------------------------------------------------------------------------------------------------

    async def _route(self, number, *, is_probe=False):
        plan = self.plan
        random = self.make_random(f"request {number}")
        name = f"r{number}"
        mishaps = {kind for kind, rate in vars(plan.mishaps).items() if random.random() < rate and not is_probe}
        prompt = plan.prompts[number] if plan.prompts else None
        await asyncio.sleep(prompt.arrival if prompt else random.random() * plan.arrival_seconds)
        source, target = (plan.engines[index] for index in (prompt.pair if prompt else random.choice(plan.pairs)))
        length = prompt.num_tokens if prompt else random.randint(*plan.prompt_tokens)
        is_early = plan.uses_client or random.random() < plan.early
        prefill, load = (
            Request(name, f"{name}-{side}", number + 1, length, cached, self.loop.create_future(), peer)
            for side, peer in (("prefill", target), ("decode", source))
            for cached in [random.randrange(length - 1) if random.random() < plan.cached else 0]
        )
        load.source = Source(source.name, (f"{source.name}:1",) * source.num_ranks, name, is_early, pp_size=source.pp_size)
        prefill.is_sequential = not is_early
        prefill.preempt = 0.5 * ("preempt" in mishaps)
        load.num_cached = length if "decline" in mishaps else load.num_cached
        load.prompt += 100 * ("other_tokens" in mishaps and not plan.uses_client)
        sides = {prefill: self.engines[source.name], load: self.engines[target.name]}

        def abort():
            self.log(f"{name} is aborted")
            for request, engine in sides.items():
                self.control.later(None, engine.abort, request)

        async def send(request, delay):
            await asyncio.sleep(delay)
            if self.full_link:
                self.full_link.note_ready(number)
            if sides[request].process.life is Life.DEAD:
                request.finish(False)
            else:
                sides[request].submit(request)
            if not await request.done and request is prefill and is_early and not plan.uses_client:
                abort()

        if "abort" in mishaps:
            self.loop.call_later(random.random() * random.choice((0.02, 0.2)), abort)
        if "weight_change" in mishaps:
            self.loop.call_later(random.random() * 0.05, self._change_weights, random)
        if is_early:
            await asyncio.gather(*(send(request, random.random() * random.choice((0, 0.05))) for request in sides))
        else:
            await send(prefill, 0)
            await send(load, self.control.latency()) if prefill.done.result() else load.finish(False)
        self.outcomes[number] = load.done.result()
        is_as_planned = self.outcomes[number] or may_fail(source, target)
        if load.is_aborted and not plan.uses_client:
            with suppress(KvferryError):
                await rpc.call(rpc.connect(load.source.addresses[0]), api.DECLINE, name, self.load_seconds, source.name)
        if plan.is_healthy and not (is_as_planned or mishaps or plan.mishaps.weight_change):
            Violation(f"{name} failed without a fault")
        return is_as_planned

    # --- faults -------------------------------------------------------------------------------------------------------

    def _change_weights(self, random):
        self.version += 1
        for name in self.engines:
            self.loop.call_later(random.random() * 0.05, lambda name=name: setattr(self.engines[name], "version", self.version))

    async def _inject(self, event, random):
        await asyncio.sleep(random.random() * (self.plan.arrival_seconds + random.choice((0.05, 0.3))))
        await event(random, random.choice(self.plan.engines), random.random() < 0.7)

    def _disturb(self, source, target):
        random = self._disturbances
        process = self.sidecars[source.name].process
        if random.random() < self.outages.sender_naps:
            self.control.at(self.loop.time(), None, process.stop)
            self.control.at(self.loop.time() + _NAP_SECONDS, None, process.go_on)
        elif random.random() < self.outages.mid_transfer:
            event = random.choice((self._freeze, self._freeze, self._freeze, self._kill))
            spec = random.choice((source, target))
            work = event(random, spec, random.random() < 0.6)
            self.control.at(self.loop.time(), None, lambda: self._tasks.append(self.loop.create_task(work)))

    def _start(self, spec, *, is_sidecar):
        if is_sidecar:
            self.sidecars[spec.name] = Sidecar(self, spec)
        else:
            self.engines[spec.name] = (ClientEngine if self.plan.uses_client else Instance)(self, spec)

    async def _kill(self, random, spec, is_sidecar):
        process = (self.sidecars if is_sidecar else self.engines)[spec.name].process
        if process.life is not Life.DEAD:
            self.log(f"{process.name} is killed")
            process.kill()
            await asyncio.sleep(random.choice((0.01, 1.0)))
            self._start(spec, is_sidecar=is_sidecar)

    async def _freeze(self, random, spec, is_sidecar):
        process = (self.sidecars if is_sidecar else self.engines)[spec.name].process
        self.log(f"{process.name} freezes")
        process.stop()
        self.control.stopped(process)
        await asyncio.sleep(random.choice((0.1, 1.0, 7.5, 13.0)))
        self.log(f"{process.name} wakes up")
        process.go_on()

    async def _cut(self, random, *_):
        if self._connections:
            self.log("a channel is cut")
            random.choice(self._connections).shutdown()

    # --- sockets ------------------------------------------------------------------------------------------------------

    def _connect_peer(self, located):
        target, _, name = located.partition("@")
        sidecar = self.sidecars[name]
        serve = sidecar.data_port.services.get(target)
        if serve is None or sidecar.process.life is Life.DEAD:
            raise ConnectionRefusedError
        self._connections.append(sock := Socket(self.control, current(), is_local=False, transform=self._damage_message))
        self.control.later(sidecar.process, serve, sock.pair(sidecar.process), lambda _: None)
        return sock, None

    def _create_rank_socket(self, *_):
        sock = Socket(self.control, current(), is_local=True)
        sock.connect = lambda path: setattr(sock, "pool", os.path.dirname(path))  # noqa: PTH120
        return sock

    def _send_hello(self, sock, frames, fds):
        name, number = sock.pool.split(".")
        sidecar = self.sidecars[name]
        hello = msgspec.msgpack.decode(frames[0][4:], type=Hello)
        theirs = sock.pair(sidecar.process)
        marks = self._open_marks(os.dup(fds[0]))

        def accept():
            pool = sidecar.pools[int(number)]
            if pool.state.worker_or_none and pool.state.session.number == hello.attachment:
                sidecar.connector.open_channel(pool, theirs, marks, hello.max_staged)
            else:
                theirs.close()

        self.control.at(self.loop.time(), sidecar.process, accept)

    def _open_marks(self, fd=None):
        self._marks.append(Marks(fd))
        return self._marks[-1]

    def _list_scaled_limits(self):
        """Return the replacements that let the tiny loads of a plan take turns."""
        limits = []
        if part_bytes := self.plan.part_bytes:
            limits += [(turns, "_MIN_PART_BYTES", part_bytes), (rates, "_INITIAL_BYTES_PER_SECOND", 25 * part_bytes)]
            limits.append((staged_receiver, "_CONTENTION_SECONDS", float("inf")))  # The fleet is already busy.
        if self.full_link:  # As in the product, several parts fit into the bytes that may be in flight.
            limits += [
                (self.loop._chance, "random", lambda: 0.5),  # No connection takes a second to open.
                (SimLink, "_send", lambda _, write: self.full_link.send(write)),
                (scheduler, "_MAX_BYTES_IN_FLIGHT", 4 * part_bytes),
                (data_net, "MOST_BYTES_OF_LINK", 4 * part_bytes),
                (transfer_engine, "_MAX_BYTES_IN_FLIGHT", 16 * part_bytes),
                (data_net, "MOST_BYTES_ON_WAY", 16 * part_bytes),
            ]
        return limits

    @contextmanager
    def _replace_edges(self):
        def observed(handle):
            def call(table, event, *now):
                commands = handle(table, event, *now)
                self.observe(table, event, commands if isinstance(commands, list) else list(filter(None, [commands])))
                return commands

            return call

        def abort(receiver, load, error, original=DirectTransfers.abort):
            if load in receiver._attempts and load.error is None:
                expect_report(receiver._paths.copier.rank, load)
            original(receiver, load, error)

        def post_holds(receiver, original=DirectTransfers._post_holds):
            original(receiver)
            check_holds(receiver._paths.copier.rank, receiver._outbox._messages[-1])

        def emit(record):
            if record.name == "kvferry.workers.features":  # It logs once per process, so a replay would differ.
                return
            self.log(f"{record.levelname}: {record.getMessage()}")
            self.warnings.append(record.getMessage())
            is_error = record.levelno >= logging.ERROR and "so hand-offs are refused" not in record.getMessage()
            if is_error or record.exc_info or "invalid message" in record.getMessage():
                Violation(f"logged: {record.getMessage()} {record.exc_info and record.exc_info[1]!r}")

        logger = logging.getLogger("kvferry")
        handler = logging.Handler(logging.WARNING)
        handler.emit = emit
        sockets = SimpleNamespace(
            socket=self._create_rank_socket, send_fds=self._send_hello, AF_UNIX=0, SOCK_STREAM=0, SOCK_NONBLOCK=0
        )
        with ExitStack() as stack:
            for target, name, replacement in (
                (rpc, "connect", self.control.connect),
                (link, "socket", sockets),
                (link, "Marks", self._open_marks),
                (peers, "_open_socket", self._connect_peer),
                (callers.Callers, "_shake_hands", lambda *_: asyncio.get_running_loop().run_in_executor(None, lambda: None)),
                (store, "BlockPool", WatchedPool),
                (store, "GrantTable", WatchedGrants),
                (transfer_engine, "_MAX_BYTES_IN_FLIGHT", MOST_BYTES_ON_WAY),
                (scheduler, "_MAX_BYTES_IN_FLIGHT", MOST_BYTES_OF_LINK),
                (loads, "CONCURRENT_SECONDS", 2 * self.load_seconds),
                (OfferTable, "handle", observed(OfferTable.handle)),
                (FillProgress, "handle", observed(FillProgress.handle)),
                (speeds, "_MIN_TRIAL_BYTES", 1),
                (speeds, "_SIZE_CLASSES", self.plan.size_classes or speeds._SIZE_CLASSES),
                (paths, "Export", Export),
                (paths, "NixlReader", NixlReader),
                (ranks, "PoolPlane", partial(DirectPlane, self)),
                (DirectTransfers, "abort", abort),
                (DirectTransfers, "_post_holds", post_holds),
                (logger, "handlers", [handler]),
                (logger, "propagate", False),
                *self._list_scaled_limits(),
            ):
                stack.enter_context(mock.patch.object(target, name, replacement))
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.WARNING)
            if gc.isenabled():  # A collection would end the tasks of dead processes at an arbitrary moment.
                gc.disable()
                stack.callback(gc.enable)
            yield


def _needs_prefill_step(send):
    """Return whether a request for KV asks for pages that have not been promised."""
    if send.state is SendState.WAITING:
        return True
    pages = send.offer.pages
    grant = send.ticket.grant
    base = send.request.first_block * send.ticket.layout.block_tokens
    return PageState.UNKNOWN in pages.get_states(pages.cover(send.reading.find_runs(base + send.cursor, base + grant.tokens)))


def _show(value):
    if hasattr(value, "_fields"):
        shown = [_show(each) for each in value if type(each).__name__ not in ("Ticket", "HandoffReport")]
        return f"{type(value).__name__}({', '.join(shown)})"
    if isinstance(value, msgspec.Struct):
        fields = [(field.name, getattr(value, field.name)) for field in msgspec.structs.fields(value)]
        shown = [f"{name}={_show(each)}" for name, each in fields if each and name not in ("digest", "reports")]
        return f"{type(value).__name__}({', '.join(shown)})"
    return f"[{', '.join(map(_show, value))}]" if isinstance(value, tuple | list) else getattr(value, "name", None) or str(value)
