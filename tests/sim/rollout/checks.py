"""Safety and liveness. A violation starts with its kind, followed by a colon."""

from __future__ import annotations

import asyncio
import json
import math
from itertools import pairwise

from kvferry.common.protocol.http_errors import HTTP
from kvferry.errors import UnknownModelError
from tests.sim.rollout import oracle, training_checks, usefulness

# How long a router may count the requests of one that has died.
MIRROR_SECONDS = 8.0
# A health check that has seen a pause can end this long after it.
_CHECK_SECONDS = 0.5
# How long a router may take to tell an operator's abort from a shutdown.
_CANARY_SECONDS = 2.0
# The manual gives about 5 s, and a router may not have checked the instance for another 2 s.
_UNSEEN_SECONDS = 7.0
_MIN_SECONDS_BETWEEN_TRIES = 4.0
_MIN_TOKENS_LEFT = 16


def check_request(world, history):
    """Judge a request that has just ended."""
    check_use = training_checks.check_request if world.trainer else usefulness.check_error
    for violation in (_check_answer(history), _check_names(world, history), _check_error(history), check_use(world, history)):
        if violation:
            world.report(f"{violation} ({history.name})")


def check_blame(world, url, method):
    """Judge a router that holds a failure against an instance. It may do so long after the fault, when the request ends."""
    instance = world.by_url.get(url)
    now = world.now()
    if instance and instance.is_serving and instance.troubled_at < 0 and not instance.was_paused(now - _CHECK_SECONDS, now):
        world.report(f"healthy instance blamed: {instance.name}, by {method}")


def check_arrival(world, instance, job):
    """Judge a job that a scheduler has accepted. One that has a healthy place must not overfill another."""
    owners = job.connection.history.list_owners()
    is_move = job.connection.attempt and any(each.is_open and each.instance.troubled_at < 0 for each in owners)
    scheduler = instance.scheduler
    is_overfull = scheduler.count_used_tokens(job.rank) > instance.settings.capacity
    if is_move and instance.has_proof and any(job.outputs) and is_overfull and len(scheduler.list_arrived(job.rank)) > 1:
        world.report(f"no room: {instance.name} has accepted {job.connection.history.name}")


def check_optional_move(world, connection):
    """Judge an attempt that is about to start, if it is a move off an instance that stays. Such a move must do no harm."""
    history = connection.history
    attempt = connection.attempt
    owners = history.list_owners()
    # Without streaming, a target can generate a token and die before the router learns of it. The source then keeps the request.
    owners = [each for each in owners if each.is_open] or owners
    if not (owners and "move" in connection.headers.get("x-kvferry-features", "")):
        return
    source = owners[-1].instance
    # A drain also moves a failover that has no output yet. And a router may take a replacement for the instance that was leaving.
    holders = [each.instance for each in history.attempts if each.opened_at >= owners[-1].opened_at]
    if any(each.is_leaving or not each.name.endswith("-0") for each in holders):
        return
    if world.corruption.withdrawn_for_weights.intersection(holders):
        return
    attempt.is_optional = True
    previous = history.attempts[-1]
    move = f"{history.name} moves from {source.name} to {attempt.instance.name} by choice"
    if not connection.body.get("kv_transfer_params", {}).get("do_remote_prefill"):
        world.report(f"no KV: {move}, without a hand-off")
    if not source.has_proof or (not attempt.instance.has_proof and attempt.instance.troubled_at < 0):
        world.report(f"no proof: {move}")
    _, _, num_tokens, *_ = json.loads(connection.body["kvferry_trail"].splitlines()[-1])
    if (num_left := owners[-1].job.max_tokens * history.request.num_samples - num_tokens) < _MIN_TOKENS_LEFT:
        world.report(f"needless move: {move}, {num_left} tokens before its limit")
    if previous.is_optional and previous is not owners[-1] and world.now() < previous.closed_at + _MIN_SECONDS_BETWEEN_TRIES:
        world.report(f"no backoff: {move}, just after a try has failed")


def check_expiry(world, instance, job):
    """Judge an offer that has expired. Until then it has kept a request's KV, and may have suspended the request."""
    history = job.connection.history
    is_unused = all(each.closed_at < world.now() - 1 for each in history.attempts if each.job is not job)
    if instance.has_proof and instance.troubled_at < 0 and job in instance.scheduler.jobs and is_unused:
        world.report(f"leak: the offer of {history.name} on {instance.name} was not withdrawn")


def check_exit(world, instance):
    """Judge an instance that exits by itself after SIGTERM."""
    running = [job for job in instance.scheduler.jobs if job.has_run and job.connection.attempt.is_open]
    if running and instance.settings.release == "current":
        world.report(f"early exit: {instance.name} still runs {running[0].connection.history.name}")


def check_outcomes(world, router):
    """Compare ``kvferry_stream_failovers_total`` with what has happened to the router's requests."""
    histories = [each for each in world.histories.values() if each.router is router]
    attempts = [attempt for each in histories for attempt in each.attempts]
    takeovers = [owner for each in histories for owner in each.list_owners() if owner.is_resumed]
    has_departures = any(each.is_leaving for each in world.instances) or bool(world.corruption.withdrawn_for_weights)
    num_aborted = sum(each.was_aborted for each in histories)
    num_restarted = sum(attempt.has_failed for each in histories if not each.request.streams for attempt in each.attempts)
    num_unread = sum(each.has_left and _may_get_error_late(each) for each in histories)
    num_optional_moves = router.count("moved", metric="duty_moves")
    num_other_takeovers = sum(not each.is_optional for each in takeovers)
    has_faults = any(each.troubled_at > 0 for each in world.instances) or world.has_updates
    num_certain_moves = sum(map(_count_certain_moves, histories))
    bounds = {
        # A request that does not stream starts over after a failure, and a client may leave before it reads its error.
        ("failed", "unsupported"): (0, sum(each.error is not None for each in histories) + num_restarted + num_unread),
        ("cancelled",): (0, sum(each.has_left for each in histories) + num_aborted),
        ("moved",): (num_certain_moves - num_optional_moves, (num_other_takeovers + num_aborted) * has_departures),
        ("stayed",): (0, math.inf if has_departures or has_faults else 0),
        ("resumed", "completed"): (0, sum(each.has_failed for each in attempts)),
    }
    for outcomes, (low, high) in bounds.items():
        if not low <= router.count(*outcomes) <= high:
            world.report(f"wrong count: {router.count(*outcomes)} {' or '.join(outcomes)}, instead of {low} to {high}")


async def watch_mirrors(world):
    """Check that no router goes on counting requests that the others do not have."""
    since = {}
    while True:
        await asyncio.sleep(1)
        since = {name: since.get(name, world.now()) for name in list_overcounted(world)}
        for name, at in since.items():
            if world.now() - at > MIRROR_SECONDS:
                world.report(f"leak: {name}")
        for router in world.routers:
            if any(each.num_mirrored for each in router.cluster.registry.records.values()):
                world.totals["runs with mirrored load"] = 1


def list_overcounted(world):
    found = []
    for number, router in enumerate(world.routers):
        for url, record in router.cluster.registry.records.items():
            if record.load > sum(each.cluster.registry.get_load(url) for each in world.routers):
                found.append(f"mirrored load on {url} in router {number}")
    return found


def list_held(world):
    """Return what is still held although all requests have ended."""
    held = {}
    for instance in world.instances:
        if not (instance.is_dead or instance.is_frozen):
            held[f"requests on {instance.name}"] = instance.scheduler.jobs
            # If a response is lost, the router may not know the name of its KV, which then expires.
            # A pause can delay the response of an abandoned prefill until the router has stopped waiting for it.
            is_delayed = instance.pauses and instance.scheduler.unnamed.issuperset(instance.scheduler.kept)
            may_be_lost = not world.plan.is_discovered and (instance.troubled_at > 0 or is_delayed)
            held[f"KV on {instance.name}"] = instance.scheduler.kept and not may_be_lost
        held[f"connections to {instance.name}"] = any(each.history for each in instance.connections)
    for number, router in enumerate(world.routers):
        registry = router.cluster.registry
        registry.check_invariants()
        held[f"load in router {number}"] = any(registry.get_load(url) for url in world.by_url)
        held[f"runs in router {number}"] = router.cluster.stall_listeners
        held[f"suspects in router {number}"] = router.cluster.trials.suspects
        held[f"movable attempts in router {number}"] = router.backend.mover._attempts
    return [name for name, value in held.items() if value]


def _check_answer(history):
    answer = history.answer
    has_failed = any(each.has_failed for each in history.list_owners())
    if not (answer.has_ended or history.error or history.has_left):
        return "cut answer: the stream has no end"
    if answer.is_aborted and not history.was_aborted:
        return "cut answer: it is aborted, but not by an operator"
    if answer.is_complete and history.must_abort and not (has_failed or _may_miss_abort(history)):
        return "abort ignored: the request has run to its end"
    if len(answer.ids) > 1:
        return f"wrong event: the response has the IDs {sorted(answer.ids)}"
    if answer.is_complete and [*answer.finish_reasons.values()] != [["length"]] * history.request.num_samples:
        return f"wrong event: the finish reasons are {dict(answer.finish_reasons)}"
    if not (answer.is_complete or any(answer.deltas.values())):
        return None
    may_recompute = has_failed or history.was_preempted
    return oracle.find_deviation(history.request, answer, history.starts, history.updates, may_recompute=may_recompute)


def _check_names(world, history):
    """A response from instances of this release names its weights. The oracle checks that the names are right."""
    if not history.answer.is_complete:
        return None
    if history.answer.weights:
        world.totals["responses that name several weights"] += len(history.answer.weights) > 1
        return None
    has_proxy = any(each.action == "toggle_proxy" for each in world.plan.events)
    is_current = all(each.has_proof and not each.settings.drops_headers for each in world.instances)
    return "unnamed weights: the response names none" if is_current and not has_proxy else None


def _may_miss_abort(history):
    """Like a fault, a pause can hide an abort until a move has ended. One that is read near an exit looks like part of that."""
    owners = history.list_owners()
    for old, new in pairwise(owners):
        is_read_near_exit = history.request.pause_seconds or old.instance.died_at < old.closed_at + _CANARY_SECONDS
        if is_read_near_exit and old.instance.died_at < new.opened_at:
            return True
        if old.instance.was_paused(old.closed_at, old.closed_at):
            return True
    return any(_lacks_client_id(history, each) for each in owners)


def _lacks_client_id(history, attempt):
    """Without the plug-in, SGLang refuses an ID that it may still have. A second attempt on one instance thus has none."""
    is_revisit = any(each.instance is attempt.instance and each.opened_at < attempt.opened_at for each in history.attempts)
    shows_plugin = attempt.instance.has_proof and not attempt.instance.settings.drops_headers
    return is_revisit and not shows_plugin and attempt.job.id != history.name


def _check_error(history):
    if history.error is None:
        return None
    owners = history.list_owners()
    # During a move, two instances have the request. A fault of either counts until the router has closed the old one.
    has_fault = any(each.has_failed and each.closed_at >= owners[-1].opened_at for each in owners)
    # A failover without a trail can still turn out to be impossible later, when its output reaches a parser.
    continues_text = owners and owners[-1].is_resumed and "kvferry_trail" not in owners[-1].job.connection.body
    if owners and not (has_fault or continues_text or _looked_queued(history, owners[-1])):
        return f"lost: {owners[-1].instance.name} had no fault, but {history.error}"
    lacks_adapter = history.request.uses_adapter and isinstance(history.error, UnknownModelError)
    is_valid = bool(history.answer.ids) or not (history.is_invalid or lacks_adapter)
    if HTTP[history.error.reason].status < 500 and is_valid:
        return f"client blamed: {history.error}"
    return None


def _looked_queued(history, owner):
    """A router cannot see that a request without streaming has begun just before a pause, and starts it over like a new one."""
    pauses = [start for start, end in owner.instance.pauses if start <= owner.closed_at <= end + _CHECK_SECONDS]
    return not history.request.streams and any(start < owner.took_over_at + _UNSEEN_SECONDS for start in pauses)


def _may_get_error_late(history):
    """A router holds back the error of a request that has lost its engine, until the other routers know the request."""
    return bool(history.request.pause_seconds) or any(each.has_failed for each in history.attempts)


def _count_certain_moves(history):
    """Count a complete stream's changes of instance, if it had no fault and no source has finished during its move."""
    owners = history.list_owners()
    if not (history.request.streams and history.answer.is_complete) or any(each.has_failed for each in owners):
        return 0
    return sum(
        old.closed_at < new.closed_at and bool(old.job.list_unfinished()) and old.instance is not new.instance
        for old, new in pairwise(owners)
    )
