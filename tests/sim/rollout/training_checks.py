"""Judges a run with a trainer. ``oracle`` checks the weights that each response names."""

from __future__ import annotations

import asyncio

# Routers that share no directory learn of a call from the instances, each of whose API servers has its own copy.
_NOTICE_SECONDS = 2.5
# By then every router has checked an instance that has had a fault, and its cooldown is over.
_SETTLED_SECONDS = 9.0
# The routers retry a failed update at least once a minute.
CONVERGENCE_SECONDS = 130.0


def check_step(world, instance, history):
    """Judge a step for a client. Once a call has returned, new requests run only on its weights or on later ones."""
    updates = world.trainer.updates
    returned = [each for each in updates if each.has_succeeded and _is_known(world, each, history)]
    if not returned:
        return
    allowed = {each.version for each in updates if each.ended_at >= returned[-1].started_at and each.request}
    allowed |= {each.version for each in updates if each.started_at >= returned[-1].started_at}
    if "" not in allowed and instance.settings.weights not in allowed:
        has = instance.settings.weights
        world.report(f"outdated: {instance.name} runs {history.name} with {has}, after the call for {returned[-1].version}")


def check_request(world, history):
    """Return a violation if a request has failed for a pause or an update, or has not got the weights that it should."""
    since = history.sent_at - _SETTLED_SECONDS
    is_complete = len(world.instances) == len(world.plan.slots) and not world.directory.has_hidden_news
    is_healthy = all(each.is_intact_since(since) for each in world.instances)
    # Clearing an unfinished update can leave SGLang without a pair that has the same weights.
    is_cleared = any(not each.version for each in world.trainer.updates)
    may_lack_pair = world.plan.engine == "sglang" and is_cleared and len({each.weights_name for each in world.instances}) > 1
    if history.error and is_complete and is_healthy and not (history.was_aborted or may_lack_pair):
        return f"lost: no instance had a fault, but {history.error}"
    training = world.plan.training
    waits = not training.calls_engines and all(each.in_flight == "wait" for each in training.steps)
    if waits and _is_calm(world) and len(history.answer.weights or ()) > 1:
        return f"not awaited: the update has interrupted a request, which names {history.answer.weights}"
    return None


def check_call(world, update, error):
    """Judge a call of UpdateWeights that has just returned."""
    if world.plan.training.is_partial(update.version):
        world.totals["calls with partial weights"] += 1
    if not _is_calm(world):
        return
    if error:
        world.report(f"needless error: the call for {update.version!r} has failed: {error}")
    elif update.request.checkpoint or update.request.handle:
        for instance in world.instances:
            loads = instance.control.loads
            if instance.started_at < update.started_at - _NOTICE_SECONDS and loads.count(update.version) != 1:
                world.report(f"wrong loads: {instance.name} has loaded {loads} when the call for {update.version} returns")


def check_routers_call(world, instance, path):
    """Judge a router's control call that reaches an engine."""
    control = instance.control
    if world.plan.training.calls_engines and path not in ("/is_paused", "/check"):
        world.report(f"meddling: a router calls {path} of {instance.name}, which its trainer updates")
    # An operator can put it to sleep between a router's check and its call.
    was_asleep = instance.troubled_at < control.slept_at < world.now() - 0.5
    is_unguarded = control.is_broken and world.plan.engine == "sglang"  # vLLM's plug-in refuses the call.
    if path in ("/resume", "/continue_generation") and _shares_state(world) and (is_unguarded or was_asleep):
        world.report(f"harmful resume: {instance.name} has no usable weights")
    is_rolling = all(each.is_rolling for each in world.plan.training.steps)
    others = [each.name for each in world.instances if each.control.mode and each is not instance]
    if path in ("/pause", "/pause_generation") and is_rolling and others and _is_calm(world):
        world.report(f"no roll: {instance.name} is paused beside {others}")


async def watch_updated(world):
    """Check that an instance which is updated and resumed serves, however long the others take."""
    since = {}
    while not world.totals["router stops"]:
        since = {name: since.get(name, world.now()) for name in _list_held_up(world)}
        for name, at in since.items():
            if world.now() - at > _SETTLED_SECONDS:
                world.report(f"held up: {name} has the wanted weights, but gets no requests")
        await asyncio.sleep(1)


def can_replay(world):
    """Return whether a router knows where to load the wanted weights from."""
    orders = [each.backend.weights.get("m") for each in world.routers if not each.is_stopping]
    return any(each and each.is_replayable for each in orders)


def list_unconverged(world):
    """Return what still differs from a fleet in which every instance serves the wanted weights."""
    routers = [each for each in world.routers if not each.is_stopping]
    orders = [each.backend.weights.get("m") for each in routers]
    versions = {each.version if each else "" for each in orders}
    if len(versions) != 1:
        return [f"the routers want {sorted(versions)}"]
    [wanted] = versions
    found = []
    calls = [each for each in world.trainer.updates if each.request]
    if calls and calls[-1].has_succeeded and wanted != calls[-1].version and not _may_be_overtaken(world, calls):
        found.append(f"the routers want {wanted!r} instead of {calls[-1].version!r}")
    if any(each and not each.is_done for each in orders):
        found.append("the update is not done")
    for instance in world.instances:
        if instance.is_dead or instance.is_leaving:
            continue
        if instance.control.mode:
            found.append(f"{instance.name} is paused")
        if wanted and (instance.weights_name, instance.settings.weights) != (wanted, wanted):
            found.append(f"{instance.name} has {instance.weights_name} instead of {wanted}")
        for router in routers:
            record = router.cluster.registry.records.get(instance.url)
            is_unused = record is None or record.is_paused or not record.is_ready
            if is_unused and not world.plan.training.is_nan(instance.settings.weights):
                found.append(f"router {world.routers.index(router)} does not use {instance.name}")
    return found


def _list_held_up(world):
    found = []
    for router in world.routers if _shares_state(world) else ():
        order = router.backend.weights.get("m")
        outdated = [each for each in world.instances if each.url in router.cluster.registry.outdated]
        found += [each.name for each in outdated if each.is_serving and order and each.weights_name == order.version]
    return found


def _is_known(world, update, history):
    """Return whether a request's router had to know of a call when the request arrived."""
    is_told = history.router is update.router or _shares_state(world)
    return history.sent_at > update.ended_at + (0 if is_told else _NOTICE_SECONDS)


def _may_be_overtaken(world, calls):
    """Of two calls that overlap, either may take effect last."""
    return any(each.ended_at >= calls[-1].started_at for each in calls[:-1])


def _shares_state(world):
    return len(world.routers) == 1 or (world.plan.is_discovered and not world.totals["directory losses"])


def _is_calm(world):
    """Return whether nothing disturbs the updates."""
    plan = world.plan
    training = plan.training
    has_bad_weights = any(each.is_unusable or each.is_partial or each.is_nan for each in training.steps)
    has_overlaps = any(each.echoes or each.patience is not None for each in training.steps)
    has_trouble = training.failures or has_bad_weights or has_overlaps
    has_late_start = any(start for start, _ in plan.slots.values()) or any(plan.routers)
    return not (has_trouble or has_late_start or plan.events or plan.router_stops) and _shares_state(world)
