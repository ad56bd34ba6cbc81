"""Streams that move while they still run on their source, and whose weights or adapter may differ or change on the way.

The oracle is the weights that each kernel has really read, which the engines note for every token.
"""

import asyncio
import copy
from dataclasses import replace

from kvferry.workers.vllm.resume.messages import ModelOrder
from tests.sim.data_net import Violation
from tests.sim.vllm.clients import Job
from tests.sim.vllm.plan import ADAPTERS

# The router's wait for the source's hand-off.
_HANDOFF_SECONDS = 2.0


class Moves:
    def __init__(self, world, clients, operator):
        self._world = world
        self._clients = clients
        self._operator = operator
        self._weights = {}  # what each reported name has stood for

    async def run(self, random):
        """Move a few streams at once, which may fill the source's batch."""
        engines = self._world.engines
        is_symmetric = engines[0].spec.config == engines[-1].spec.config
        if is_symmetric and random.random() < 0.5:
            engines = engines[::-1]
        randoms = [type(random)(random.random()) for _ in range(random.randint(1, 3))]
        await asyncio.gather(*(self._move(f"m{number}", engines[0], engines[-1], each) for number, each in enumerate(randoms)))

    async def _move(self, name, source, target, random):
        world = self._world
        clients = self._clients
        adapter = random.choice((None, *ADAPTERS)) if world.plan.has_adapters else None
        prompt = clients.draw_tokens(random, clients.draw_length(random, 2))
        cut = random.choice((1, 2, 4, min(20, -len(prompt) % world.unit_tokens + 3)))
        job = Job(prompt, cut + 8, adapter=adapter, priority=random.randrange(3), order=ModelOrder())
        original = clients.send(source, f"{name}s", job)
        has_reached_cut = asyncio.Event()
        world.watch(lambda: len(original.tokens) >= cut or original.done.done(), has_reached_cut.set)
        await has_reached_cut.wait()
        if len(original.tokens) >= cut:
            report = original.reports[cut - 1]
            order = ModelOrder(name, report.weights, report.adapter, is_move=cut > 1)
            moving = replace(job, num_tokens=cut + 2, earlier=tuple(original.tokens[:cut]), order=order)
            params = await self._hand_off(f"{name}p", source, moving) if source is not target else None
            if adapter and random.random() < 0.5:
                moving = replace(moving, adapter=random.choice(ADAPTERS))
            resumed = await self._resume(f"{name}t", target, moving, params, random)
            weights = source.token_weights[original.name, len(prompt) + cut - 1]
            self._check_verdict(target, resumed, moving, weights, adapter)
            self._check_reports(target, resumed, moving)
        await original.done
        self._check_reports(source, original, job)

    async def _hand_off(self, name, source, job):
        if self._world.plan.sibling == "NixlStandIn":  # It cannot check that the KV is of the same weights and adapter.
            return None
        prefill = self._clients.send(source, name, replace(job, num_tokens=1), {"do_remote_decode": True})
        await asyncio.wait([prefill.done], timeout=_HANDOFF_SECONDS)
        self._clients._abort(source, prefill)
        return copy.deepcopy(prefill.params)

    async def _resume(self, name, target, job, params, random):
        resumed = self._clients.send(target, name, job, params)
        faults = self._world.faults
        changes = [self._operator.update_weights] * faults.weight_updates + [self._operator.sleep] * faults.sleeps
        if changes and random.random() < 0.7:
            await random.choice(changes)(random)
        return await resumed.done

    def _check_verdict(self, target, resumed, job, weights, adapter):
        faults = self._world.faults
        if resumed.reports:
            own = target.token_weights[resumed.name, len(job.prompt) + len(job.earlier)]
            if (own, job.adapter) != (weights, adapter):
                Violation(f"{resumed.name} continues on another model: {own} and {job.adapter} after {weights} and {adapter}")
            if resumed.difference:
                Violation(f"{resumed.name} is refused after its first token")
        elif resumed.difference == "room" and job.order.is_move:
            return
        elif not (faults.weight_updates or faults.sleeps) and (job.adapter == adapter or resumed.difference != "adapter"):
            Violation(f"{resumed.name} is refused without cause: {resumed.difference}")

    def _check_reports(self, engine, response, job):
        for position, report in enumerate(response.reports, len(job.prompt) + len(job.earlier)):
            weights = engine.token_weights[response.name, position]
            if self._weights.setdefault(report.weights, weights) != weights:
                Violation(f"{response.name} reports the wrong weights for its token at {position}")
