"""Compares what clients got with the oracle. Each violation starts with its kind.

Running requests are never displaced, and an instance needs a short queue to stay busy. Bounds on latency therefore allow for one
*turn*, which depends on the size of the other requests but not on their number.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from dataclasses import replace
from itertools import product

from tests.sim.load import oracle
from tests.sim.load.instance import count_sequences
from tests.sim.load.plan import HEAVY_TENANT, LIGHT_TENANT, RIVAL_TENANT

DISCOVERY_SECONDS = 3.0
_RETRYABLE = (429, 500, 502, 503, 504)
_MAX_SLOWDOWN = 1.5
_OVERHEAD_SECONDS = 0.1
_BACKLOG_SECONDS = 2.0  # The default of --max-backlog.
_REPORT_SECONDS = 2.5  # The age that a router's knowledge of an engine's load can have.
_MAX_IDLE_SECONDS = 6
_MIN_BYPASSES = 15
_MIN_CONTESTED_REQUESTS = 20
_MAX_SHARE_ERROR = 1.8
_MAX_REQUEST_BYTES = 64 << 10  # What a short request may cost of --max-inflight-bytes, with its part of the room left free.


async def watch(world):
    """Check every second that no request waits at a router for instances that have room, and none runs without its client."""
    idle_seconds = Counter()
    while True:
        await asyncio.sleep(1)
        held = [each for each in world.requests.values() if each.dispatched_at == each.ended_at == math.inf]
        for model in world.plan.models:
            sizes = [each.client.num_samples for each in held if each.model is model]
            is_idle = bool(sizes) and _has_room(world, model, max(sizes))
            idle_seconds[model.name] = idle_seconds[model.name] + 1 if is_idle else 0
            if idle_seconds[model.name] == _MAX_IDLE_SECONDS:
                world.report(f"idle: requests for {model.name} wait at a router, though instances of both roles have room")
        for instance in world.instances.values():
            for job in instance.jobs:
                if 2 <= world.now() - job.request.ended_at < 3:
                    world.report(f"abandoned: {instance.name} still has {job.request.name}, which has ended")


def check_run(world):
    for model in world.plan.models:
        requests = [each for each in world.requests.values() if each.model is model]
        for request in requests:
            _check_outcome(world, request)
        if model.outage:
            continue
        served = [each for each in requests if each.is_served]
        _check_latencies(world, model, served)
        _check_throughput(world, model, served)
        _check_weights(world, model, requests)
        _check_spares(world, model)
    _check_shedding(world)
    _check_leaks(world)


def _count_usable_slots(model):
    """Return the batch size, less the sixteenth that routers may keep free if the model has several tenants."""
    is_shared = len({each.tenant for each in model.clients}) > 1
    num_reserved = math.ceil(model.max_batch / 16) if is_shared else 0
    return max(1, model.max_batch - num_reserved)


def _has_room(world, model, num_samples):
    num_slots = _count_usable_slots(model)
    if len(world.routers) > 1:  # Each learns late of the slots that the others free.
        num_slots -= num_slots // 16
    prefills = [each for each in world.list_known(model, "prefill") if not each.jobs]
    decodes = [each for each in world.list_known(model, "decode") if count_sequences(each.jobs) + num_samples <= num_slots]
    return any(_can_pair(world, prefill, decode) for prefill, decode in product(prefills, decodes))


def _can_pair(world, prefill, decode):
    """An SGLang server of role both serves only alone."""
    return world.plan.engine == "vllm" or prefill is decode or "both" not in (prefill.pod.role, decode.pod.role)


def _check_outcome(world, request):
    world.totals["requests"] += 1
    world.totals["requests with samples"] += request.client.num_samples > 1
    world.totals["requests in pools"] += request.model.count_pods("both") > 0
    lost_at, back_at = request.model.outage or (math.inf, math.inf)
    if request.has_left:
        world.totals["disconnects"] += 1
    elif request.ended_at >= lost_at and request.sent_at <= back_at + DISCOVERY_SECONDS:
        world.totals["requests in outages"] += 1
        is_cut = request.dispatched_at < math.inf and b'data: {"error"' in request.response
        if not (request.is_served or is_cut or request.status in _RETRYABLE):
            world.report(f"not retryable: {request.describe_outcome()}")
    elif _is_shed(world, request) and _name_victim(request) == "flood":
        world.totals["requests shed for memory"] += 1
    elif not request.is_served:
        world.report(f"refused {_name_victim(request)}: {request.describe_outcome()}")
    elif request.num_prefills > request.max_prefills:
        world.report(f"recomputed: the prompt of {request.name} was computed {request.num_prefills} times")


def _is_shed(world, request):
    return world.plan.max_inflight_bytes is not None and request.status == 429 and b"--max-inflight-bytes" in request.response


def _check_shedding(world):
    """A router that sheds requests for memory keeps about as many as fit."""
    num_kept = Counter(each.router for each in world.requests.values() if not _is_shed(world, each))
    for router in sorted({each.router for each in world.requests.values() if _is_shed(world, each)}):
        if num_kept[router] * _MAX_REQUEST_BYTES < world.plan.max_inflight_bytes:
            world.report(f"refused with room: {router} sheds requests, but has kept only {num_kept[router]}")


def _name_victim(request):
    if request.model.load == "quiet":
        return "model"
    if request.client.tenant == LIGHT_TENANT:
        return "tenant"
    return "priority" if request.client.is_urgent else request.model.load


def _measure_turn(world, model):
    """Return how long the request that is next in line may wait for those that instances already have."""
    num_routers = len(world.routers)
    prefill_seconds = max(each.num_prompt_tokens for each in model.clients) / model.prefill_rate
    # Each router sends its backlog before it hears from the others, and they refill theirs while this router's drains.
    num_backlogs = 2 * num_routers - 1
    seconds = num_backlogs * (_BACKLOG_SECONDS + 2 * prefill_seconds)
    if sum(each.num_samples for each in model.clients) > model.max_batch:
        if not world.plan.announces_batches:  # A router learns the limit only after a first burst has queued at the instance.
            return math.inf
        decode_seconds = max(each.num_output_tokens for each in model.clients) * model.step_seconds
        # One batch runs, and one is on its way. Another router sends as much before it is heard from, and then has its own turn.
        num_batches = 2 + 3 * (num_routers - 1)
        seconds += _REPORT_SECONDS + num_batches * decode_seconds
    return seconds


def _check_latencies(world, model, served):
    turn_seconds = _measure_turn(world, model)
    for request in served:
        victim = _name_victim(request)
        expected = world.expected[model.name][request.key].ttft
        if victim == "tenant":  # One engine knows no tenants, so this compares with an idle one.
            expected = request.client.num_prompt_tokens / model.prefill_rate + model.step_seconds
        if victim not in ("model", "tenant", "priority") or turn_seconds == math.inf:
            continue
        world.totals[f"{victim} latencies"] += 1
        bound = _MAX_SLOWDOWN * expected + (_OVERHEAD_SECONDS if victim == "model" else turn_seconds)
        if request.ttft > bound:
            world.report(f"late {victim}: {request.name} has a TTFT of {request.ttft:.1f} s, beyond {bound:.1f} s")


def _check_throughput(world, model, served):
    """The fleet may serve requests in another order than the oracle, so this compares only when the main load has ended."""
    main = [each for each in served if not each.client.think_seconds]
    if not main:
        return
    timings = oracle.serve(replace(model, max_batch=_count_usable_slots(model)))
    expected = max(each.ended_at for each in timings.values())
    ended_at = max(each.ended_at for each in main)
    longest = max(each.num_output_tokens for each in model.clients) * model.step_seconds
    if ended_at > 1.25 * expected + longest + _REPORT_SECONDS:
        world.report(f"slow: the load of {model.name} ends at {ended_at:.1f} s, and on one engine at {expected:.1f} s")


def _check_weights(world, model, requests):
    """While two tenants both have requests that have not started, each gets prompt tokens in proportion to its weight."""
    if model.load != "rivals":
        return
    tenants = HEAVY_TENANT, RIVAL_TENANT
    since = max(each.sent_at for each in requests if _name_victim(each) == "rivals")
    contested = [each for each in requests if each.client.tenant in tenants and since < each.dispatched_at < math.inf]
    last_dispatches = {}
    for each in sorted(contested, key=lambda each: each.dispatched_at):
        if each.sent_at <= since:  # A tenant's queue may have been empty before a later request.
            last_dispatches[each.router, each.client.tenant] = each.dispatched_at
    if len(last_dispatches) < len(tenants) * len(world.routers):
        return
    # In the same instant in which one tenant's queue empties, the other can take all the room that is left.
    contested = [each for each in contested if each.dispatched_at < min(last_dispatches.values())]
    # A tenant that holds its share of the decode slots is passed over, however few prompt tokens it has had.
    filling = [each for each in requests if each.client.tenant in tenants and _fills_share_of_slots(world, model, each.client)]
    contested = [each for each in contested if not _is_any_running(filling, each.dispatched_at)]
    if len(contested) < _MIN_CONTESTED_REQUESTS:
        return
    world.totals["contests"] += 1
    shares = dict.fromkeys(tenants, 0.0)
    max_cost = 0.0
    for each in contested:
        cost = each.client.num_prompt_tokens / world.plan.weights.get(each.client.tenant, 1)
        shares[each.client.tenant] += cost
        max_cost = max(max_cost, cost)
    if max(shares.values()) > _MAX_SHARE_ERROR * (min(shares.values()) + len(world.routers) * max_cost):
        world.report(f"unfair: the tokens per unit of weight are {shares}")


def _fills_share_of_slots(world, model, client):
    """Return whether the samples of one request take all the decode slots that are due to its tenant beside its rival."""
    weights = {tenant: world.plan.weights.get(tenant, 1) for tenant in (HEAVY_TENANT, RIVAL_TENANT)}
    share = weights[client.tenant] / sum(weights.values())
    num_slots = model.max_batch * (len(model.pods) - model.count_pods("prefill"))
    return client.num_samples > 1 and client.num_samples >= share * num_slots


def _is_any_running(requests, time):
    return any(each.dispatched_at < time < each.ended_at for each in requests)


def _check_spares(world, model):
    """An instance gets work if requests keep queueing elsewhere for longer than their whole prompt would take on it."""
    instances = [each for each in world.instances.values() if each.model is model]
    bypasses = Counter()
    for instance in instances:
        world.totals["requests on added instances"] += len(instance.history) if instance.pod.start else 0
        for job in instance.history:
            cold_seconds = job.client.num_prompt_tokens / model.prefill_rate
            if max(1.0, cold_seconds) < job.started_at - job.ready_at < math.inf:
                bypasses.update(job.spares)
    for spare, count in bypasses.items():
        if count >= max(_MIN_BYPASSES, 2 * len(spare.history)):
            world.report(
                f"unused: {spare.name} got {len(spare.history)} requests, and had room for {count} that queued elsewhere"
            )


def _check_leaks(world):
    held = [f"{each.name} has {len(each.jobs)} requests" for each in world.instances.values() if each.jobs]
    senders = [each.sender for each in world.handoffs.values() if each.is_kept]
    held += [f"{job.instance.name} keeps the KV of {job.request.name}" for job in senders if not job.instance.is_dead]
    for router in world.routers:
        held += router.list_held()
        world.totals["recalls"] += router.count_recalls()
    if held:
        world.report(f"leak: {', '.join(held[:5])}")
