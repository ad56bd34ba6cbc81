"""Bugs that the simulation must find. Each one replaces a piece of the product."""

from __future__ import annotations

import pkgutil
from contextlib import ExitStack
from unittest import mock

from msgspec.structs import replace

from kvferry.router.backends.proxy.withdrawal.canaries import Result
from kvferry.router.request import abandonment
from tests.sim.store.planted import Planted

PLANTED = {}
NEED_TRAINER = set()
NEED_PLAIN_SERVERS = set()
_MODEL_CHECKS = "workers.vllm.resume.model_check.find_model_difference workers.sglang.request.tracker.find_model_difference"


def plant(name):
    """Give the product this bug, and return a context whose end removes it. Several targets are separated by spaces."""
    targets, replacement, _ = PLANTED[name]
    patches = ExitStack()
    for target in targets.split():
        patches.enter_context(patch(target, replacement))
    return patches


def patch(target, replacement):
    owner_name, _, attribute = f"kvferry.{target}".rpartition(".")
    owner = pkgutil.resolve_name(owner_name)
    original = getattr(owner, attribute)
    return mock.patch.object(owner, attribute, lambda *arguments, **named: replacement(original, *arguments, **named))


def _replaces(target, symptom, *, needs_trainer=False, needs_plain_servers=False):
    def register(replacement):
        PLANTED[replacement.__name__] = Planted(target, replacement, symptom)
        if needs_trainer:
            NEED_TRAINER.add(replacement.__name__)
        if needs_plain_servers:
            NEED_PLAIN_SERVERS.add(replacement.__name__)
        return replacement

    return register


@_replaces(_MODEL_CHECKS, "wrong tokens")
def weights_are_not_compared(original, earlier, weights, adapter):
    return original(earlier, earlier.weights, adapter)


@_replaces(_MODEL_CHECKS, "wrong tokens")
def adapters_are_not_compared(original, earlier, weights, adapter):
    return original(earlier, weights, earlier.adapter)


@_replaces("workers.sglang.request.tracker.ComputationTracker.check_step", "wrong tokens|no failover")
def trail_keeps_the_first_weights(original, tracker, weights):
    return original(tracker, tracker.report.weights)


@_replaces("workers.resume.computation.find_request_difference", "wrong tokens")
def prompts_are_not_compared(original, earlier, own, *arguments, **named):
    return original(earlier, replace(own, prompt=earlier.prompt), *arguments, **named)


@_replaces("workers.resume.computation.find_request_difference", "wrong tokens")
def parsers_are_not_compared(original, earlier, own, *arguments, **named):
    return original(earlier, replace(own, settings=earlier.settings), *arguments, **named)


@_replaces("workers.resume.computation.find_request_difference", "cut answer")
def context_length_is_not_compared(original, earlier, own, _, **named):
    return original(earlier, own, earlier.max_tokens, **named)


@_replaces("workers.resume.computation.find_request_difference", "no move|no failover")
def other_defaults_are_refused(original, earlier, own, *arguments, **named):
    return original(earlier, own, *arguments, **named) if own.sampling == earlier.sampling else "sampling settings"


@_replaces("workers.resume.room.Room.admit", "no room")
def every_move_is_admitted(*_):
    return True


@_replaces("workers.resume.stream.Stream.refuse", "healthy instance blamed")
def refusal_looks_like_a_failure(_, stream, difference):
    stream.fail(502, difference)


@_replaces("workers.resume.events.EventLog._rename", "wrong event")
def target_keeps_its_own_ids(_, log, match):
    return match[0]


@_replaces("workers.resume.servers.ServerGroup.find", "no move|no KV")
async def queries_reach_one_api_server(*_):
    return None


@_replaces("workers.resume.servers.ServerGroup.call_others", "early exit")
async def shutdown_waits_for_one_api_server(*_, **__):
    return []


@_replaces("router.backends.proxy.resume.trail.Trail.has_stale_kv", "wrong tokens")
def stale_kv_moves(*_):
    return False


@_replaces("router.backends.proxy.resume.backlog.Backlog._add", "wrong tokens|cut answer")
def backlog_keeps_only_the_latest_event(original, backlog, batch):
    backlog._batches.clear()
    original(backlog, batch)


@_replaces("router.backends.proxy.attempt.ProxyAttempt._relay_decode", "lost")
def source_is_closed_before_the_takeover(original, attempt, body):
    attempt._run.take_over()
    return original(attempt, body)


@_replaces("router.backends.proxy.resume.handover.Handover.ask", "leak")
async def offer_is_not_withdrawn(original, handover, attempt, name, action, *arguments):
    return b"" if action == "withdraw" else await original(handover, attempt, name, action, *arguments)


@_replaces("router.backends.vllm.attempt.VllmAttempt._fetch_from", "no KV")
async def move_leaves_its_kv_behind(*_):
    pass


@_replaces("router.backends.sglang.request._Attempt._accepts_id", "abort ignored")
def later_attempts_lose_the_client_id(_, attempt, name):
    return attempt._run.attempts == 1


@_replaces("router.request.request_failures.RequestFailures.count_failover", "wrong count")
def disconnect_counts_as_failed(original, failures, outcome):
    original(failures, "failed" if outcome == "cancelled" else outcome)


@_replaces("router.fleet.stalled_links.StalledLinks.separates", "stalled link used")
def stalled_link_is_not_avoided(*_):
    return False


@_replaces("router.scheduling.peers.mirror.Mirror.expire", "leak")
def dead_router_stays_mirrored(*_):
    pass


@_replaces("router.fleet.listings.Listings.complete", "needless error|no failover|no move|wrong count|lost")
def empty_directory_means_departure(original, listings, listing, epoch, now):
    return listing


@_replaces("router.backends.vllm.attempt.VllmAttempt._has_moving_kv", "no KV")
def optional_move_recomputes(*_):
    return True


@_replaces("router.request.run.Run.move", "wrong count")
def optional_move_counts_as_a_drain(original, run, target, offer=None, seconds=0.0, **_):
    return original(run, target, offer, seconds)


@_replaces("router.backends.proxy.resume.rebalancing._Backoffs.is_waiting", "no backoff")
def refused_optional_move_is_repeated(*_):
    return False


@_replaces("router.request.moving.Moves.restore_source", "lost|cut answer|stuck")
def failed_optional_move_drops_its_source(original, moves, error):
    if moves._position.move.is_optional:
        moves._tasks.cancel_held()
    return original(moves, error)


@_replaces("router.backends.proxy.monitor._is_local", "plain hand-off", needs_plain_servers=True)
def plain_servers_are_paired(*_):
    return False


@_replaces("workers.withdrawal.state.compute_salt", "corrupt KV")
def withdrawal_spares_the_healthy_caches(*_):
    return ""


@_replaces("router.backends.proxy.withdrawal.nans.run_canaries", "healthy instance withdrawn")
async def reported_nans_count_as_a_failed_canary(_, monitor, prefills):
    return Result.NAN if monitor.kv_status.num_nan_steps else Result.FINITE


@_replaces("router.request.suspicion.has_repeat", "spread")
def second_crash_is_retried(*_):
    return False


@_replaces("router.shared.crash_records.CrashRecords.put", "spread")
def fatal_request_is_forgotten(*_):
    pass


@_replaces("router.request.suspicion.Suspicion.wait_until_recorded", "spread")
async def retry_overtakes_its_record(*_):
    abandonment.SHARING_SECONDS = 0.0  # Otherwise the router that gets the retry waits instead.


@_replaces("router.shared.crash_records.CrashRecords.build_key", "bystander lost")
def tenants_share_their_records(original, records, _, digest):
    return original(records, "", digest)


@_replaces("router.request.suspicion.Suspicion.take_turn", "bystander lost")
async def suspects_fail_over_together(*_):
    return set()


@_replaces("router.request.suspicion.Suspicion._list_crashes", "wrongly refused")
def reset_counts_as_a_crash(_, suspicion, *__):
    return [each.point for each in suspicion._failed]


@_replaces("router.backends.proxy.weights.orders.WeightOrders._explain", "outdated", needs_trainer=True)
def outdated_instance_serves(*_):
    return ""


@_replaces("router.backends.proxy.resume.trail.Trail.list_versions", "wrong weights", needs_trainer=True)
def stream_names_only_its_last_weights(original, trail):
    return original(trail)[-1:]


@_replaces("router.backends.proxy.weights.leases.Leases.is_free", "no convergence|stuck call", needs_trainer=True)
def dead_router_keeps_its_lease(_, leases, order):
    return not order.routers


@_replaces("router.backends.proxy.weights.updater.WeightUpdater._wait_until_idle", "not awaited", needs_trainer=True)
async def update_interrupts_requests(*_):
    pass


@_replaces("workers.sglang.identity.update_lock.UpdateLock.__call__", "engine died", needs_trainer=True)
async def sglang_updates_overlap(_, lock, *arguments):
    await lock._app(*arguments)


@_replaces("workers.wanted_weights._examine_handle", "misnamed", needs_trainer=True)
def handle_is_not_examined(*_):
    return ""


@_replaces("router.shared.saved.SavedTopics.save", "outdated|no convergence", needs_trainer=True)
async def orders_are_not_saved(*_):
    pass


@_replaces("router.backends.proxy.withdrawal.nans.NanWatcher._may_be_cured", "no convergence", needs_trainer=True)
def nan_withdrawal_outlasts_its_weights(*_):
    return False
