"""A model of vLLM's scheduler and step loop, which drives the product's ``StagingPlanner`` and each rank's ``TransferAgent``."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partialmethod
from itertools import chain
from types import SimpleNamespace
from unittest import mock

from kvferry.common.protocol.digest import Field, with_field
from kvferry.workers.vllm.groups import Groups, order_blocks
from kvferry.workers.vllm.handoff import agent as agent_module
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.handoff.chunks import StagingPlanner
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.handoff.step_writes import Written
from kvferry.workers.vllm.metadata import Load, Prompt, StepPlan, digest_of
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.topology import Topology
from tests.sim.data_net import Violation
from tests.sim.handoff.plan import NUM_LAYERS
from tests.sim.handoff.ranks import Rank
from tests.sim.loop import Process


class BlockPool:
    """Reference counts, as in vLLM. The blocks that were freed last are reused first."""

    def __init__(self, num_blocks, random):
        self.blocks = range(num_blocks)
        self.counts = Counter()
        self.freed = []
        self._free = random.sample(self.blocks, num_blocks)

    def allocate(self, count):
        blocks = [self._free.pop() for _ in range(count)]
        self.touch(blocks)
        return blocks

    def touch(self, blocks):
        self.counts.update(blocks)

    def free_blocks(self, blocks):
        for block in blocks:
            self.counts[block] -= 1
            if not self.counts[block]:
                del self.counts[block]
                self._free.append(block)
                self.freed.append(block)


@dataclass(eq=False)
class Request:
    """One side of a hand-off. ``done`` resolves to whether the prefill or the load has succeeded."""

    name: str
    request_id: str
    prompt: int
    num_prompt_tokens: int
    num_cached: int
    done: asyncio.Future
    peer: object
    source: object = None
    preempt: float = 0.0
    is_sequential: bool = False
    num_computed_tokens: int = 0
    num_preemptions: int = 0
    version: int | None = None
    tables: list = field(default_factory=list)
    is_aborted: bool = False
    is_offered: bool = False
    has_failed: bool = False
    num_reports: int = 0

    def finish(self, has_succeeded):
        if not self.done.done():
            self.done.set_result(has_succeeded)


class _Cache(DeviceCache):
    def __init__(self, rank):
        self.copier = rank.copier
        self.memory = rank.memory
        self.direct = rank.direct
        self.is_packed = False
        self.packing_obstacle = ""
        self.detail = ""
        self._holds = {}


class Instance:
    """One life of a vLLM engine. Its ranks share a process."""

    def __init__(self, world, spec):
        self.spec = spec
        self.process = Process(spec.name, world.loop)
        self.version = self._version = world.version  # The second is that of the current step.
        self.ranks = []
        self.requests = {}  # until their blocks are free
        self._world = world
        self._random = world.make_random(f"engine {spec.name} {len(world.loop.processes)}")
        self._groups = Groups(spec.block_tokens, world.plan.windows)
        self._pool = BlockPool(world.plan.make_layout(spec, 0).blocks, self._random)
        self._planner = StagingPlanner(
            self._pool, self._groups, spec.num_ranks, is_staged=bool(spec.num_slots), count_written=self._count_written
        )
        self._arrivals = []
        self._prefills = {}
        self._finished = []
        self._unwanted = []
        self._wake = asyncio.Event()
        self.process.at_end(lambda: [request.finish(False) for request in (*self._arrivals, *self.requests.values())])
        self.process.start(self._run())

    def submit(self, request):
        self._arrivals.append(request)
        self._wake.set()

    def abort(self, request):
        request.is_aborted = True
        self._wake.set()

    def list_leaks(self):
        found = {"requests": self.requests or self._arrivals, "holds": self._planner.has_holds, "blocks": self._pool.counts}
        found["prefills"] = any(agent._offers._prefills for agent in self._agents)
        leaks = [f"{self.spec.name} has {what}" for what, left in found.items() if left]
        return leaks + [leak for rank in self.ranks for leak in rank.list_leaks()]

    async def _run(self):
        spec = self.spec
        settings = Settings(None, keep_seconds=self._world.keep_seconds)
        self.ranks = [Rank(self._world, spec, n, self._pool.counts.__contains__, self._wake.set) for n in range(spec.num_ranks)]
        self._caches = [_Cache(rank) if rank.is_staged else None for rank in self.ranks]
        self._agents = []
        for rank, cache in zip(self.ranks, self._caches, strict=True):
            with mock.patch.object(agent_module.Runtime, "__init__", partialmethod(_borrow_runtime, rank)):
                stage, tp_rank = divmod(rank.info.rank, spec.tp_size)
                topology = Topology(tp_rank, spec.tp_size, stage, spec.pp_size)
                groups = [rank.layout.layers] * len(self._groups.members)
                self._agents.append(TransferAgent(settings, rank.worker, groups, topology=topology, device_cache=cache))
        pause = 0.0
        while True:
            self._wake.clear()
            pause = self.spec.pause_seconds if await self._step() else min(0.5, pause * 1.3 + 0.001)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._wake.wait()

    async def _step(self):
        """Run one step, and return whether anything has changed."""
        self._version = self.version
        plan, scheduled = self._schedule()
        finished = self._finished
        self._finished = []
        freed = self._pool.freed
        self._pool.freed = []
        for rank, agent in zip(self.ranks, self._agents, strict=True):
            rank.relocate()
            self._prepare_blocks(rank, plan, freed, scheduled)
            agent.begin(plan)
            if plan.loads:
                agent.load(plan.loads)
        previous = self.ranks[0].copier.record_event()
        seconds = self.spec.step_seconds * (0.5 + self._random.random()) / NUM_LAYERS
        for layer in range(NUM_LAYERS) if scheduled else ():
            if not self.spec.num_slots:
                await asyncio.sleep(seconds)
            for rank, agent in zip(self.ranks, self._agents, strict=True):
                if layer not in rank.layout.held_layers:
                    continue
                local = layer - rank.layout.first_layer
                for request, tokens in scheduled.items():
                    self._compute(rank, request, tokens, slice(local, local + 1), seconds / len(scheduled))
                if not rank.is_staged:
                    agent.layer_written()
        for agent, cache in zip(self._agents, self._caches, strict=True):
            copies = agent.end()
            if plan.hold:
                cache.hold_until(plan.hold, copies)
        if scheduled and self.spec.num_slots:  # With asynchronous scheduling, the next step is planned before this one ends.
            event = self._random.choice((previous, self.ranks[0].copier.record_event()))
            await asyncio.sleep(event.due - self._world.loop.time())
        has_news = self._collect(finished)
        self._update(scheduled)
        return bool(scheduled or plan.loads or finished or has_news)

    def _schedule(self):
        loads = []
        declined = []
        prompts = []
        started = []
        scheduled = {}
        arrivals = self._arrivals
        self._arrivals = []
        for request in arrivals:
            self.requests[request.request_id] = request
            if request.source is None:
                self._prefills[request.request_id] = request.name, request
            elif load := self._plan_load(request):
                loads.append(load)
            else:
                declined.append(request.source)
                self._free(request)
        for request in list(self.requests.values()):
            if request.is_aborted and not request.done.done():
                self._finish(request, has_succeeded=False)
        budget = self.spec.step_tokens
        for _, request in self._prefills.values():
            if request.tables and self._random.random() < request.preempt:
                self._free_blocks(request)
                request.tables = []
                request.num_preemptions = request.num_preemptions + 1
                request.preempt = request.preempt / 4
                request.is_offered = False
            elif budget and (is_new := not request.tables) | (request.num_computed_tokens < request.num_prompt_tokens):
                if is_new:
                    self._allocate(request)
                first = request.num_computed_tokens
                scheduled[request] = tokens = range(first, min(request.num_prompt_tokens, first + budget))
                budget -= len(tokens)
                if tokens.stop == request.num_prompt_tokens:
                    request.is_offered = True
                    prompts.append(self._describe(request, is_last=True))
                elif is_new:
                    started.append(self._describe(request, is_last=False))
        plan = StepPlan(tuple(prompts), tuple(loads), tuple(self._unwanted), tuple(declined), started=tuple(started))
        self._unwanted = []
        step = SimpleNamespace(
            num_scheduled_tokens={request.request_id: len(tokens) for request, tokens in scheduled.items()},
            kv_connector_block_state=SimpleNamespace(get_block_ids=lambda name: self.requests[name].tables),
        )
        return self._planner.extend(plan, step, self._prefills), scheduled

    def _count_written(self, request):
        """The kernel that supplies a cached prefix stands for the previous step."""
        return Written(0, self._random.choice((request.num_cached, self._random.randint(0, request.num_cached))))

    def _free_blocks(self, request):
        blocks = list(chain(*request.tables))
        self._pool.free_blocks(blocks)
        if request.source is None and not request.is_offered:
            for rank in self.ranks:
                rank.abandoned.update(blocks)

    def _allocate(self, request):
        size = self.spec.block_tokens
        request.tables = [self._pool.allocate(-(-request.num_prompt_tokens // size)) for _ in self._groups.members]
        request.num_computed_tokens = request.num_cached = request.num_cached // size * size
        request.version = self._version

    def _plan_load(self, request):
        groups = self._groups
        length = request.num_prompt_tokens
        if request.is_aborted or request.num_cached >= groups.tokens(length):
            return None
        self._allocate(request)
        num_missing = groups.count_missing(length, request.num_cached)
        order = order_blocks(groups.blocks(request.tables, length), num_missing)
        for rank in self.ranks:
            rank.loading[request.request_id] = order.blocks[order.there :]
        cached_tokens = order.there * groups.block_tokens
        digest = self._make_digest(request)
        return Load(request.request_id, request.source, order.blocks, cached_tokens, digest, num_missing=num_missing)

    def _describe(self, request, *, is_last):
        groups = self._groups
        length = request.num_prompt_tokens
        return Prompt(
            request.request_id,
            request.name,
            groups.blocks(request.tables, length) if is_last else (),
            self._make_digest(request),
            has_all_tokens=groups.has_all_tokens,
            num_tokens=length,
            num_blocks=() if is_last else groups.count_blocks(length),
            is_sequential=request.is_sequential,
        )

    def _make_digest(self, request):
        weights = str(self._version) if request.version == self._version else None
        return with_field(digest_of([request.prompt]), Field.WEIGHTS, weights)

    def _prepare_blocks(self, rank, plan, freed, scheduled):
        """Overwrite the freed blocks as another request would, and supply the cached prefixes."""
        if freed:
            rank.reuse(freed)
        for request in (*scheduled, *(self.requests[load.request] for load in plan.loads)):
            if 0 < request.num_cached == request.num_computed_tokens:
                self._compute(rank, request, range(request.num_cached), slice(None), 0.0)

    def _compute(self, rank, request, tokens, layers, seconds):
        for group, table in enumerate(request.tables):
            arguments = (
                table,
                _identify(request.prompt, request.version if request.source else self._version, group),
                tokens,
                layers,
            )
            rank.copier.launch(seconds / len(request.tables), rank.write, *arguments) if rank.is_staged else rank.write(
                *arguments
            )

    def _collect(self, finished):
        has_news = False
        for rank, agent, cache in zip(self.ranks, self._agents, self._caches, strict=True):
            ended = agent.take_finished(finished)
            self._world.check_reports(self.spec, ended.reports)
            self._planner.hold_loads(ended.held)
            rank.loading.update({hold: rank.loading[hold.request] for hold in ended.held})
            self._planner.release(released := cache.take_released() if cache else ())
            for hold in released:
                rank.loading.pop(hold, None)
            for name in sorted(ended.sent | ended.received):
                has_news = True
                if (request := self.requests.get(name)) is None or (request.source and not rank.loading.pop(name, None)):
                    raise Violation(f"{rank.name} has reported {name} twice")
                request.has_failed |= name in ended.failed
                if request.source and not (name in ended.failed or request.is_aborted):
                    self._check_load(rank, request)
                request.num_reports += 1
                if request.num_reports == len(self.ranks):
                    self._free(request, has_succeeded=not (request.has_failed or request.is_aborted))
        return has_news

    def _check_load(self, rank, request):
        groups = self._groups
        size = self.spec.block_tokens
        end = groups.tokens(request.num_prompt_tokens)
        for number, (group, table) in enumerate(zip(groups.members, request.tables, strict=True)):
            tokens = range(max(request.num_cached, group.find_needed(end).start * size), end)
            rank.require_kv(request.request_id, table, _identify(request.prompt, request.version, number), tokens)

    def _update(self, scheduled):
        """Finish the prefills whose last step has run. One that may be preempted stays for another step."""
        for request, tokens in scheduled.items():
            request.num_computed_tokens = tokens.stop
        for _, request in list(self._prefills.values()):
            is_computed = request.tables and request.num_computed_tokens == request.num_prompt_tokens
            if is_computed and not (request.preempt and request in scheduled):
                self._finish(request, has_succeeded=True)

    def _finish(self, request, *, has_succeeded):
        self._finished.append(request.request_id)
        request.finish(has_succeeded)
        if self._prefills.pop(request.request_id, None) is None:
            return
        if not request.is_offered:
            self._free(request)
        elif not has_succeeded:
            self._unwanted.append(request.request_id)

    def _free(self, request, *, has_succeeded=False):
        self._world.log(f"{request.request_id} frees its blocks")
        self._free_blocks(request)
        del self.requests[request.request_id]
        request.finish(has_succeeded)


def _identify(prompt, version, group):
    return prompt << 8 | version << 2 | group


def _borrow_runtime(agent, rank, *_):
    """Give an agent the simulated rank's loop and connection instead of a thread and sockets."""
    for name in ("loop", "tasks", "engine", "endpoint", "connection", "load_seconds", "has_sidecar"):
        setattr(agent, name, getattr(rank, name))
