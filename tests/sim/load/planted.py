"""Bugs that the simulation must find. Each one replaces a piece of the router."""

from __future__ import annotations

import math
from contextlib import ExitStack
from dataclasses import replace

from tests.sim.rollout.planted import patch
from tests.sim.store.planted import Planted

PLANTED = {}
LIKELY_LOADS = {}
"""The load whose seeds a search for each bug tries first."""
_CONTROLLER = "admission.controller.Controller"
_CAPACITY = "admission.capacity.Capacity"


def plant(name):
    """Give the router this bug, and return a context whose end removes it."""
    target, replacement, _ = PLANTED[name]
    patches = ExitStack()
    patches.enter_context(patch(f"router.{target}", replacement))
    return patches


def _replaces(target, symptom, load):
    def register(replacement):
        PLANTED[replacement.__name__] = Planted(target, replacement, symptom)
        LIKELY_LOADS[replacement.__name__] = load
        return replacement

    return register


@_replaces("admission.gate.Gate.configure", "refused flood", "flood")
def bursts_get_no_queue(original, gate, options):
    original(gate, replace(options, max_queue=0))


@_replaces(f"{_CONTROLLER}._is_at_limit", "late model", "flood")
def models_share_one_limit(_, controller, entry):
    return len(controller.running) >= 128


@_replaces(f"{_CONTROLLER}.find_progress", "refused (long_streams|backlog)", "long_streams")
def queue_times_out_behind_working_instances(*_):
    return -math.inf


@_replaces("backends.proxy.priorities.PriorityRule.rank", "late priority", "backlog")
def priorities_are_ignored(*_):
    return 0


@_replaces("backends.proxy.priorities.PriorityRule.rank", "late priority", "backlog")
def sglang_priorities_are_read_as_vllms(original, rule, headers, body):
    return original(rule._replace(is_low_first=True), headers, body)


@_replaces(f"{_CONTROLLER}.submit", "late tenant", "backlog")
def tenants_share_one_queue(original, controller, entry, now):
    entry.tenant = ""
    return original(controller, entry, now)


@_replaces("admission.gate.Gate.configure", "unfair", "rivals")
def weights_are_ignored(original, gate, options):
    original(gate, replace(options, tenant_weight=()))


@_replaces(f"{_CAPACITY}._can_decode", "late tenant", "long_streams")
def requests_queue_at_a_full_decode_batch(*_):
    return True


@_replaces(f"{_CAPACITY}._can_prefill", "late tenant", "backlog")
def requests_queue_at_a_busy_prefill_instance(*_):
    return True


@_replaces("admission.capacity.exceeds_slow_start", "late tenant", "backlog")
def new_router_trusts_its_first_predictions(*_):
    return False


@_replaces("admission.shedding.would_displace", "refused (tenant|model|priority)", "flood")
def newest_request_is_shed_for_memory(*_):
    return False


@_replaces("backends.vllm.monitor.parse_batch_status", "late tenant|refused", "long_streams")
def batch_is_unknown_without_metrics(original, _):
    return original("")


@_replaces("fleet.registry.Registry.is_absent", "not retryable", "burst")
def model_without_pods_is_forgotten(*_):
    return False


@_replaces("estimates.batch.Batch.update", "idle|slow", "workers")
def half_of_the_batch_stays_empty(original, batch, report, now):
    original(batch, report._replace(max_size=max(1, report.max_size / 2)), now)


@_replaces("scheduling.shortlists.Shortlists._select", "unused", "shared_prompt")
def shared_prefix_stays_on_its_instance(original, shortlists, records, *others):
    warm = [each for each in records if shortlists._forecast.get_hit_ratio(each) > 0.5]
    return warm or original(shortlists, records, *others)


@_replaces("admission.gate.Gate.leave", "leak|stuck", "backlog")
def client_that_leaves_stays_in_the_queue(original, gate, entry):
    if entry not in gate.controller.waiting:
        original(gate, entry)


@_replaces("backends.proxy.http.response.Response.close", "abandoned", "long_streams")
def disconnect_does_not_reach_the_engine(*_):
    pass
