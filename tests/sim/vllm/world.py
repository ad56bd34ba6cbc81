"""Runs a plan, injects its faults, and checks safety, liveness and usefulness."""

import asyncio
import logging
import re
import traceback
from collections import Counter, deque
from functools import partial
from math import lcm
from random import Random

from tests.sim.control_net import ControlNet
from tests.sim.data_net import DataNet, Violation
from tests.sim.faults import NONE
from tests.sim.loop import Life, StuckError, current
from tests.sim.vllm.caches import measure
from tests.sim.vllm.clients import Clients, Job
from tests.sim.vllm.edges import replace_edges
from tests.sim.vllm.engine import Engine
from tests.sim.vllm.moves import Moves
from tests.sim.vllm.operators import Operator
from tests.sim.vllm.plan import Faults, Traffic
from tests.sim.vllm.sidecar import Sidecar
from tests.sim.vllm.threads import Loop
from tests.sim.vllm.turns import run_turn

_MAX_SECONDS = 300.0
_EXPIRY = re.compile(r"no decode instance requested in time: request=(\S+)")
_OWN_MODULES = ("kvferry.workers.vllm", "kvferry.workers.features")


class World:
    """One run. The same plan gives the same result, given the same PYTHONHASHSEED.

    Attributes:
        violations: What did not hold.
        trace: With ``is_traced``, every request, step, call and log record.
        inputs: The hash of each request's adapter and cache salt.
        early_sends: The turns whose KV began to arrive during their prefill, by what then happened to them.
        is_probing: Whether the traffic and the faults have ended, and single requests now check what the docs promise.
    """

    def __init__(self, plan, *, is_traced=False):
        self.plan = plan
        self.is_traced = is_traced
        self.violations = []
        self.warnings = []
        self.trace = []
        self.engines = []
        self.sidecars = {}
        self.inputs = {}
        self.marks = []
        self.faults = plan.faults
        self.is_probing = False
        self.early_sends = Counter()
        self._watchers = []
        self.unit_tokens = lcm(*(measure(spec.config)[0] for spec in plan.engines))
        self.loop = Loop(self.make_random("threads"))
        self.control = control = ControlNet(self.loop, self.make_random("control"), NONE, self.log)
        self.data = DataNet(self.loop, self.make_random("data"), NONE, control.latency, control.parted, control.at)

    def make_random(self, purpose):
        return Random(f"{self.plan.seed} {purpose}")

    def log(self, line):
        if self.is_traced:
            self.trace.append(f"{self.loop.time():9.4f} {current().name if current() else '':10} {line}")

    def watch(self, is_due, callback):
        """Call ``callback`` once, after the first step that makes ``is_due()`` true."""
        self._watchers.append((is_due, callback))

    def note_record(self, record):
        if record.name == "kvferry.workers.features":  # It logs once per process, so a replay would differ.
            return
        self.log(f"{record.levelname}: {record.getMessage()}")
        self.warnings.append(record.getMessage())
        if found := _EXPIRY.search(record.getMessage()):
            self._check_expiry(found[1])
        if record.exc_info or (record.levelno >= logging.ERROR and "until a sidecar serves" not in record.getMessage()):
            Violation(f"logged: {record.getMessage()} {''.join(traceback.format_exception(*record.exc_info or [None]))}")

    def _check_expiry(self, name):
        """No pause lets a lease expire. Unlike a router, these clients leave a prefill queued during an update."""
        has_pauses = self.plan.faults.weight_updates or self.plan.faults.sleeps
        if has_pauses and self.plan.can_end_transfers and not any(name in each.present_at_update for each in self.engines):
            Violation(f"the lease of {name} expires")

    def run(self, script=None):
        """Run random traffic and faults, or else the coroutine function ``script``, which gets the world."""
        Violation.found.clear()
        with replace_edges(self):
            try:
                asyncio._set_running_loop(self.loop)
                self._drive(script or World._live)
            except (Violation, StuckError) as error:
                Violation.found.append(str(error))
            finally:
                asyncio._set_running_loop(None)
                self.violations = list(dict.fromkeys([*Violation.found, *self.loop.errors, *self.loop.unheard()]))
                for engine in self.engines if self.violations else ():
                    self.log(engine.show_blocks())
                self.is_traced = False
                self.loop.afterlife(1.0)
                for marks in self.marks:
                    marks.close()
        return self

    def _drive(self, script):
        for spec in self.plan.engines:
            self.sidecars[spec.name] = Sidecar(self, spec)
            self.engines.append(Engine(self, spec, self.unit_tokens))
        loop = self.loop
        random = self.make_random("turns")
        life = loop.create_task(script(self))
        deadline = loop.time() + _MAX_SECONDS

        def list_ready():
            return [engine for engine in self.engines if engine.next_turn <= loop.time() and engine.has_work]

        while not (life.done() or Violation.found or loop.errors):
            if loop.time() > deadline:
                raise Violation(f"the run does not end: {', '.join(self._list_leaks())}")
            if ready := list_ready():
                random.choice(ready).take_turn()
                for watcher in [each for each in self._watchers if each[0]()]:
                    self._watchers.remove(watcher)
                    watcher[1]()
            loop.call_at(min([engine.next_turn for engine in self.engines if engine.has_work], default=deadline + 1), bool)
            loop._run_once()
        if life.done():
            life.result()

    async def _live(self):
        plan = self.plan
        random = self.make_random("events")
        clients = Clients(self)
        operator = Operator(self)
        events = {
            self._restart_sidecar: plan.faults.sidecar_restarts,
            partial(self._freeze_sidecar, plan.engines[:1], (0.02, 0.1, 0.5)): plan.faults.sidecar_stalls,
            partial(self._freeze_sidecar, plan.engines, (8.0,)): plan.faults.sidecar_freezes,
            operator.reset_cache: plan.faults.cache_resets,
            operator.update_weights: plan.faults.weight_updates,
            operator.sleep: plan.faults.sleeps,
        }

        async def inject(event, random):
            await asyncio.sleep(random.random() * random.choice((0.0, 0.03, 0.1, 0.1, 0.3, 0.3)))
            await event(random)

        await asyncio.gather(
            *(clients.converse(Random(random.random())) for _ in range(plan.num_conversations)),
            *(
                inject(event, Random(random.random()))
                for event, most in events.items()
                for _ in range(random.randint(bool(most), most))
            ),
        )
        if plan.traffic.interrupted:
            await Moves(self, clients, operator).run(self.make_random("moves"))
        self.faults = Faults()
        self.is_probing = True
        self._watchers.clear()
        await operator.unify_weights()
        await self._probe(clients, random)
        if len(self.engines) > 1 and plan.sibling != "NixlStandIn":
            await run_turn(self, clients, operator, self.make_random("agent turn"))
        for engine in self.engines:
            for connector in engine.connectors:
                if path := _find_names(connector, self.inputs.keys()):
                    Violation(f"{engine.spec.name} remembers a finished request in {path}")

    async def _probe(self, clients, random):
        """Check that a hand-off works, or that a prompt and its response are stored."""
        await self.settle()
        if self.plan.faults.can_fail_handoffs:
            await asyncio.sleep(8.0)  # Ranks attach again, and their next step reports it.
            for engine in self.engines:
                await clients.send(engine, f"ping-{engine.spec.name}", Job([1], 1)).done
        prompt = clients.draw_tokens(random, clients.draw_length(random, 3))
        stores = [engine for engine in self.engines if engine.spec.store_blocks >= 100]
        if not stores or random.random() < 0.3:
            await clients.route(Job(prompt, 1), random, Traffic())
        else:
            engine = random.choice(stores)
            await self._probe_store(clients, engine, prompt, random)
            if engine.spec.lookahead:
                await self._probe_branch(clients, engine, prompt)
        await self.settle()

    async def _probe_branch(self, clients, engine, prompt):
        """Leave a stored prompt exactly at a block boundary. The model reports a hit that brings the other branch's draft KV."""
        await self.settle()
        await engine.call(engine.core.reset_prefix_cache)
        num_shared = (len(prompt) - 1) // engine.unit_tokens * engine.unit_tokens
        await clients.send(engine, "branch", Job([*prompt[:num_shared], 2, 3, 4, 5], 1)).done

    async def _probe_store(self, clients, engine, prompt, random):
        unit = engine.unit_tokens
        to_boundary = -len(prompt) % unit
        job = Job(prompt, to_boundary + 3 if to_boundary < 16 else 1, random.choice(("", "token", "string")))
        response = await clients.send(engine, "first", job).done
        await self.settle()
        if await engine.call(engine.core.reset_prefix_cache) is not True:
            Violation("an idle engine cannot reset its prefix cache")
        turn = prompt + response.tokens + [1] if random.random() < 0.7 else [*prompt, 1]
        await clients.send(engine, "second", Job(turn, 1)).done
        promised = (len(turn) - 1 - max(len(turn) > len(prompt) + 1, engine.spec.lookahead)) // unit * unit
        # vLLM allocates a DFlash drafter's blocks only for the window behind the whole prompt, which starts later.
        if engine.spec.config.model == "dflash" and (len(prompt) - 40) // unit > max(0, promised - 39) // unit:
            return
        replayed = max(group.prefix_replay_tokens for group in engine.kv_cache.scheduled.kv_cache_groups)
        if (hit := engine.first_starts["second"]) < promised - replayed:
            Violation(f"the turn after a response with the stop {job.stop!r} hits {hit} tokens instead of {promised}")

    async def settle(self):
        """Wait until the engines are idle and nothing holds a block."""
        pause = 0.005
        while self._list_leaks():  # noqa: ASYNC110 - time is simulated
            await asyncio.sleep(pause := min(1.0, 1.5 * pause))

    def _list_leaks(self):
        return [leak for each in (*self.engines, *self.sidecars.values()) for leak in each.list_leaks()]

    async def _restart_sidecar(self, random):
        spec = random.choice(self.plan.engines)
        if (process := self.sidecars[spec.name].process).life is not Life.DEAD:
            self.log(f"{process.name} is killed")
            process.kill()
            await asyncio.sleep(random.choice((0.01, 0.5)))
            self.sidecars[spec.name] = Sidecar(self, spec)

    async def _freeze_sidecar(self, specs, durations, random):
        process = self.sidecars[random.choice(specs).name].process
        self.log(f"{process.name} freezes")
        process.stop()
        self.control.stopped(process)
        await asyncio.sleep(random.choice(durations))
        self.log(f"{process.name} wakes up")
        process.go_on()


def _find_names(root, names):
    """Return the path to a container in the connector's own objects that still has one of ``names``, or None."""
    pending = deque([(root, "connector")])
    seen = set()
    while pending:
        value, path = pending.popleft()
        if path.endswith("_features._hooks"):
            pending += [(each, type(each).__name__) for each in value]
        elif isinstance(value, dict | set | list):
            if any(isinstance(each, str) and each in names for each in value):
                return path
        elif type(value).__module__.startswith(_OWN_MODULES) and id(value) not in seen:
            seen.add(id(value))
            pending += [(member, f"{path}.{name}") for name, member in getattr(value, "__dict__", {}).items()]
    return None
