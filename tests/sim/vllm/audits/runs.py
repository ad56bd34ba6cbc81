"""One seed of the audited simulation, and the search over many."""

import asyncio
import gc
import json
from collections import Counter
from dataclasses import dataclass, replace
from itertools import count

from kvferry.common.protocol.audits import HANDOFF, PARAM, STORE, VERSION, Action, Order, Sketch, join_replies
from kvferry.common.protocol.copies import compare_copy
from kvferry.common.protocol.page_digests import list_replicas
from kvferry.common.protocol.sketches import Outcome
from kvferry.router.audit.auditor import Audit, Auditor, Served
from tests.fakes.sketch_errors import measure_max_error
from tests.sim.data_net import Violation
from tests.sim.vllm.audits.damage import Damage
from tests.sim.vllm.audits.edges import KEY, replace_audit_edges, wrap
from tests.sim.vllm.clients import Clients, Job
from tests.sim.vllm.device import Device
from tests.sim.vllm.model import hash_text
from tests.sim.vllm.plan import draw_full_plan
from tests.sim.vllm.world import World

# The fewest seeds among which each comparison must occur. Only some cache families hand off a first token.
_MIN_SEEDS = {"hand-off right": 8, "store right": 8, "hand-off wrong": 8, "store wrong": 8, "recomputed": 8, "first tokens": 24}


@dataclass
class _Sent:
    engine: object
    name: str
    job: Job
    id: str
    sketch: Sketch | None = None


def _encode(action, id_):
    return {PARAM: Order(action, id_, VERSION).encode(KEY)}


def _draw_plan(seed):
    """The stand-in for NIXL computes what it loads, and vLLM's checksums would turn most damage into a recomputation."""
    plan = draw_full_plan(seed)
    engines = tuple(replace(spec, has_checksums=False) for spec in plan.engines)
    return replace(plan, engines=engines, sibling=plan.sibling.replace("NixlStandIn", ""))


class _Run:
    def __init__(self, seed, counts):
        self.world = World(_draw_plan(seed))
        self._counts = counts
        self._random = self.world.make_random("audits")
        self._clients = Clients(self.world)
        self._numbers = count()
        self._sent = []
        self._in_transit = None

    def run(self):
        with replace_audit_edges(self.world), wrap(Clients, "send", self._send), wrap(Device, "start_copy", self._copy):
            return self.world.run(self._live).violations

    def _send(self, send, clients, engine, name, job, params=None):
        if PARAM not in (params or ()):
            self._sent.append(_Sent(engine, name, job, str(next(self._numbers))))
            params = (params or {}) | _encode(Action.SKETCH, self._sent[-1].id)
        return send(clients, engine, name, job, params)

    def _copy(self, start_copy, device, copy, *, to_host):
        if self._in_transit is not None and not to_host:
            for pages in copy.host:
                slots = pages[list(copy.slots)]
                self._in_transit.apply(slots.reshape(-1))
                pages[list(copy.slots)] = slots
        return start_copy(device, copy, to_host=to_host)

    async def _live(self, world):
        await world._live()
        await self._check_traffic()
        if any(engine.connectors[0]._scheduler.side.weights.identity.salt is None for engine in world.engines):
            return  # Without known weights, an engine copies no KV.
        for is_damaged in (False, True, True):
            if len(world.engines) > 1:
                await self._probe_handoff(is_damaged)
            if stores := [engine for engine in world.engines if engine.spec.store_blocks >= 100]:
                await self._probe_store(self._random.choice(stores), is_damaged)
        await world.settle()

    async def _collect(self, engine, id_):
        replies = []
        while not replies or "has_more" in replies[-1]:
            name = f"collect{next(self._numbers)}"
            response = await self._clients.send(engine, name, Job([0], 1), _encode(Action.COLLECT, id_)).done
            replies.append(json.loads(json.dumps(response.params[PARAM])))
            await asyncio.sleep(0.01 * len(replies))
        return join_replies(replies)

    async def _check_traffic(self):
        for sent in self._sent:
            sent.sketch = await self._collect(sent.engine, sent.id)
        reusing = [sent for sent in self._sent if sent.sketch.digests and sent.sketch.num_cached + sent.sketch.num_loaded]
        for sent in reusing:
            if sent.sketch.num_loaded:
                verdict = self._compare(sent.sketch, [each.sketch for each in self._sent if _may_be_source(each, sent)])
                if verdict.outcome is Outcome.WRONG:
                    Violation(f"the healthy {sent.sketch.source} of {sent.name} is blamed: {verdict.reason}")
        for sent in self._random.sample(reusing, min(3, len(reusing))):
            await self._recompute(sent)

    async def _recompute(self, sent):
        name = f"again{sent.id}"
        job = Job(list(sent.sketch.tokens), 1, salt=name, adapter=sent.job.adapter)
        response = self._clients.send(sent.engine, name, job, _encode(Action.RECOMPUTE, name))
        self.world.inputs[name] = hash_text(sent.job.salt, job.adapter)  # Real KV does not depend on the salt.
        await response.done
        again = await self._collect(sent.engine, name)
        if again.weights == sent.sketch.weights and (error := measure_max_error(sent.sketch.parts, again.parts)) is not None:
            self._counts["recomputed"] += 1
            if error > 1e-3:
                Violation(f"the sketch of {sent.name} is off by {error}")

    async def _serve(self, engine, job, params=None, action=Action.SKETCH):
        """Return a request's name and response. It may read wrong KV."""
        name = f"probe{next(self._numbers)}"
        engine.outdated.add(name)
        response = await self._clients.send(engine, name, job, (params or {}) | _encode(action, name)).done
        return name, response

    async def _probe_handoff(self, is_damaged):
        prefill, decode = self.world.engines
        unit = self.world.unit_tokens
        prompt = self._clients.draw_tokens(self._random, 2 * unit + self._clients.draw_length(self._random, 2))
        num_cached = self._random.choice((0, unit))
        if num_cached:  # The decode instance computes this prefix itself, with other noise.
            await self._clients.send(decode, f"prefix{next(self._numbers)}", Job(prompt[: unit + 4], 1), {PARAM: None}).done
        sender, first = await self._serve(prefill, Job(prompt, 1), {"do_remote_decode": True})
        num_held_back = max(1, decode.spec.config.lookahead, 2 * decode.spec.lookahead - 2)
        loaded = range(num_cached, len(prompt) - num_held_back)
        damage = self._in_transit = Damage(self._random, decode, prompt, loaded) if is_damaged else None
        receiver, _ = await self._serve(decode, Job(prompt, 2), first.params)
        self._in_transit = None
        await self._judge(await self._collect(decode, receiver), await self._collect(prefill, sender), damage)

    async def _probe_store(self, engine, is_damaged):
        """Store a prompt or a response that ends behind a boundary, and read it back."""
        end = self._random.randint(2, 4) * engine.unit_tokens
        num_outputs = self._random.choice((1, 9))
        prompt = self._clients.draw_tokens(self._random, end + 6 - num_outputs)
        writer, response = await self._serve(engine, Job(prompt, num_outputs))
        written = await self._collect(engine, writer)
        await self.world.settle()
        prompt += response.tokens
        damage = Damage(self._random, engine, prompt, range(end)) if is_damaged else None
        for name, arena in self.world.sidecars[engine.spec.name].arenas.items():
            if damage and "/store" in name:
                damage.apply(arena)
        reader, _ = await self._serve(engine, Job(prompt, 1), action=Action.RELOAD)
        read = await self._collect(engine, reader)
        if (read.num_cached, read.num_loaded) == (0, end):
            await self._judge(read, written, damage)

    async def _judge(self, copy, source, damage):
        if copy.obstacle or source.obstacle:
            Violation(f"an undisturbed request has no sketch: {copy.obstacle or source.obstacle}")
        if not copy.num_loaded or copy.source not in (HANDOFF, STORE):
            return
        verdict = self._compare(copy, [source])
        if not (damage and damage.is_done):
            if verdict.outcome is not Outcome.RIGHT:
                Violation(f"a healthy {copy.source} is {verdict.outcome}: {verdict.reason}")
        elif verdict.outcome is Outcome.UNTESTED and copy.source == STORE and _replicas_disagree(source, damage):
            self._counts["damage in an ambiguous row"] += 1
        elif verdict.first is None or verdict.first.part.layer != damage.label:
            found = verdict.first and verdict.first.part.layer
            Violation(f"{copy.source}: damage ({damage.kind}) in {damage.label} is {verdict.outcome}: {found} {verdict.reason}")
        else:
            sketches = (source, copy) if copy.source == HANDOFF else (copy,)
            audit = Audit("", [Served(None, each) for each in sketches], earlier=[source])
            await Auditor([], lambda: KEY).check(audit)
            if audit.verdict.outcome is not Outcome.WRONG or audit.finding.source != copy.source:
                Violation(f"the router does not blame the {copy.source} for the damage in {damage.label}")

    def _compare(self, copy, sources):
        verdict = compare_copy(copy, sources)
        self._counts[f"{copy.source} {verdict.outcome}"] += 1
        self._counts["first tokens"] += verdict.has_first_token
        return verdict


def _replicas_disagree(source, damage):
    """Return whether ranks with the same head hold different bytes in the damaged row, so that its source is uncertain.

    The simulated model writes only a few words of a row. The others can be left over from a recurrent state, which is sharded.
    """
    if damage.token is None:
        return False
    for (kind, _), replicas in list_replicas(source.digests).items():
        row = damage.token // kind.row_tokens
        holders = [each for each in replicas if damage.label in dict(each.names)]
        digests = {each.sum_layers(range(row, row + 1))[0].item() for each in holders}
        if len(digests) > 1:
            return True
    return False


def _may_be_source(other, sent):
    if sent.sketch.source == HANDOFF:
        return other.engine is not sent.engine and other.sketch.transfer_id == sent.sketch.transfer_id
    has_same_weights = other.sketch.obstacle or other.sketch.weights == sent.sketch.weights
    return other.engine is sent.engine and other.job.salt == sent.job.salt and has_same_weights


def search(seeds):
    """Run ``seeds``, and return the number that fail."""
    counts = Counter()
    num_broken = 0
    for seed in seeds:
        gc.disable()
        if violations := _Run(seed, counts).run():
            print(f"audited seed {seed} ({draw_full_plan(seed).engines[0].config.model}): {violations[0]}", flush=True)
            num_broken += 1
        gc.collect(0)
    gc.enable()
    print(f"{num_broken} of {len(seeds)} audited seeds fail; comparisons: {dict(sorted(counts.items()))}")
    missing = [name for name, min_seeds in _MIN_SEEDS.items() if len(seeds) >= min_seeds and not counts[name]]
    if missing:
        print(f"these seeds lack some comparisons: {', '.join(missing)}")
    return num_broken + len(missing)
