"""Checks that requests do move and fail over where they can, so that refusing or recomputing cannot hide a fault."""

from __future__ import annotations

import asyncio
import math

from tests.sim.rollout import fatal, model

# By then every router has checked an instance that has had a fault, and its cooldown is over.
_SETTLED_SECONDS = 9.0
# A router notices SIGTERM at its next health check. Each further instance may cost it a refusal and another check.
_MOVE_SECONDS = 5.0
_SECONDS_PER_REFUSAL = 3.5


def expect_moves(world, source):
    """Watch the requests of an instance that has just begun to leave."""
    owners = [(history, owner) for history in world.histories.values() for owner in history.list_owners()]
    running = [(history, owner) for history, owner in owners if owner.instance is source and owner.is_open]
    for history, owner in running:
        world.spawn(_expect_move(world, history, owner))


def check_error(world, history):
    """Return a violation if a request has failed although the fleet could have served it."""
    if history.error is None or history.was_aborted or world.directory.has_hidden_news:
        return None
    if history.request.fatal or fatal.is_condemned(history):  # ``fatal.check_run`` judges these.
        return None
    # A stream fails over twice, and a request fails on at most three instances. Those that refuse connections count too.
    failed = [each.instance for each in history.attempts if each.has_failed]
    troubled = [each for each in world.instances if (each.troubled_at > 0 or each.is_leaving) and each not in failed]
    num_absent = len(world.plan.slots.keys() - {each.slot for each in world.instances})
    if len(failed) + len(troubled) + num_absent > 2:
        return None
    return (_check_failover if history.answer.ids else _check_retry)(world, history)


def _check_retry(world, history):
    """Judge the failure of a request whose client has no output yet."""
    request = history.request
    # Without Redis, a router does not see another's fatal request, so its own can be the only one that it knows on the engine.
    shares_nothing = len(world.plan.routers) > 1 and (world.plan.directory_losses or not world.plan.is_discovered)
    # A request that may be fatal does not get a model's last instance.
    has_no_spare = sum(start <= request.at for start, _ in world.plan.slots.values()) <= 2
    if (shares_nothing or has_no_spare) and "may have caused the crash" in str(history.error):
        return None
    # SGLang needs a matching pair, and a router has three attempts to find one whose differences are not announced.
    has_differences = len({(each.weights_name, each.settings.template) for each in world.instances}) > 1
    needs_pairs = world.plan.engine == "sglang" and not all(each.is_plain for each in world.instances)
    if history.is_invalid or (needs_pairs and has_differences):
        return None
    able = [each for each in world.instances if _is_settled(each, request.at) and each.knows_weights]
    able = [each for each in able if each.settings.adapter == "x" or not request.uses_adapter]
    target = _find_decode(world, able)
    return target and f"needless error: {target.name} could have served it, but {history.error}"


def _check_failover(world, history):
    owners = history.list_owners()
    owner = owners[-1]
    if not (owner.has_failed and all(map(_has_trail, owners))):
        return None
    # The target checks the weights itself, so a failover need not wait for the router to notice an update.
    able = [each for each in world.instances if _is_settled(each, owner.failed_at, 0) and _can_continue(each, history, owner)]
    able = [each for each in able if _has_same_prompt(each, history, owner) and each.weights_name == owner.weights_name]
    target = _find_decode(world, able)
    return target and f"no failover: {target.name} could have continued, but {history.error}"


def _find_decode(world, able):
    """Return a decode instance that can serve a request with only these instances, or None."""
    for target in able:
        is_standalone = world.plan.engine == "vllm" or target.is_plain
        has_prefill = is_standalone or any(not each.decodes and _can_pair(each, target) for each in able)
        if target.decodes and has_prefill:
            return target
    return None


async def _expect_move(world, history, owner):
    source = owner.instance
    since = world.now()
    others = [each for each in world.instances if each.decodes and each is not source]
    num_refusals = sum(_describe_computation(each) != _describe_computation(source) for each in others)
    deadline = since + _MOVE_SECONDS + _SECONDS_PER_REFUSAL * num_refusals
    while owner.is_open and world.now() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    if world.directory.has_hidden_news or not _is_movable(world, history, owner, since):
        return
    targets = [each for each in others if _can_take(world, each, history, owner)]
    successor = next((each for each in history.list_owners() if each.took_over_at > owner.took_over_at), None)
    if targets and (owner.is_open or owner.has_failed):
        world.report(f"no move: {targets[0].name} could have taken {history.name} from {source.name}")
    elif successor and successor.instance in targets and (source.is_plain or successor.instance.is_plain):
        world.totals["checked moves of plain servers"] += 1
    elif successor and successor.instance in targets:
        has_kv = all(kv and kv.holder is source and kv.was_cached for kv in successor.job.received.values())
        world.totals["checked for KV"] += 1
        if not has_kv:
            world.report(f"no KV: {history.name} has moved to {successor.instance.name}, but was computed again")


def _is_movable(world, history, owner, since):
    """Return whether nothing but a departure has happened to the decode instances, and the request has tokens left."""
    source = owner.instance
    others = [each for each in world.instances if each.decodes and each is not source]
    if not all(_is_settled(each, since) for each in others) or source.changed_at > since - _SETTLED_SECONDS or source.is_stalled:
        return False
    if source.num_sidecar_losses:
        return False
    if history.has_left or history.was_aborted or history.request.pause_seconds:  # A slow client's trail is far behind.
        return False
    if history.request.num_samples > 1 and not all(map(_is_current, others)):  # Only a fleet with the plug-in splits samples.
        return False
    return _has_trail(owner) and not owner.job.has_stale_kv and bool(owner.job.list_unfinished())


def _can_take(world, target, history, owner):
    if not _can_continue(target, history, owner) or target.weights_name != owner.job.weights_name:
        return False
    if target.settings.capacity < 2 * owner.job.count_tokens() * len(world.histories):  # Others may have taken its room.
        return False
    if target.announced_weights != owner.instance.announced_weights:  # A router does not pause a stream for such a try.
        return False
    if not _can_get_kv(world, target, history, owner):
        return False
    return not history.request.image or _has_same_prompt(target, history, owner)  # A prompt with media cannot be adopted.


def _can_get_kv(world, target, history, owner):
    """An SGLang decode instance computes no prompt. Its KV comes from the source, unless that is a plain server."""
    if world.plan.engine == "vllm" or target.is_plain:
        return True
    if not owner.instance.is_plain:
        return target.settings.block_size == owner.instance.settings.block_size
    prefills = [each for each in world.instances if not each.decodes and _is_settled(each, owner.instance.left_at)]
    able = [each for each in prefills if _can_continue(each, history, owner) and _has_same_prompt(each, history, owner)]
    return any(_can_pair(each, target) and each.weights_name == target.weights_name for each in able)


def _can_continue(instance, history, owner):
    settings = instance.settings
    job = owner.job
    own_prompt = model.render(history.request.text, settings.template)
    has_room = settings.context >= len(job.prompt) + job.max_tokens and settings.context > len(own_prompt)
    has_parser = settings.has_parser == owner.instance.settings.has_parser
    return _is_current(instance) and has_room and has_parser and job.adapter in ("", settings.adapter)


def _has_same_prompt(instance, history, owner):
    return model.render(history.request.text, instance.settings.template) == owner.job.prompt


def _can_pair(prefill, decode):
    return (prefill.settings.block_size, prefill.announced_weights) == (decode.settings.block_size, decode.announced_weights)


def _describe_computation(instance):
    settings = instance.settings
    context = settings.context if settings.context < 1000 else math.inf
    return instance.weights_name, settings.adapter, settings.template, settings.has_parser, settings.block_size, context


def _has_trail(attempt):
    return _is_current(attempt.instance) and "x-kvferry-trail" in attempt.job.connection.headers


def _is_current(instance):
    return instance.settings.release == "current" and not instance.settings.drops_headers


def _is_settled(instance, since, notice_seconds=3.0):
    """Return whether an instance has been usable since then. Routers notice an update at their next health check."""
    is_unchanged = instance.changed_at < since - notice_seconds
    return instance.is_serving and is_unchanged and instance.troubled_at < since - _SETTLED_SECONDS
