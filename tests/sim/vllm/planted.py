"""Bugs that the simulation must find. Each replaces one function of the connector, and gets the original as first argument."""

import re
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple
from unittest import mock

import msgspec

from kvferry.common.prefixes import prompt_keys
from kvferry.transfer.exchange.serving.deliveries import Deliveries
from kvferry.workers.vllm import scheduler_side
from kvferry.workers.vllm.compat import first_token
from kvferry.workers.vllm.first_token import scheduler as token_scheduler
from kvferry.workers.vllm.groups import Group, Groups
from kvferry.workers.vllm.handoff import prefills
from kvferry.workers.vllm.handoff.chunks import StagingPlanner
from kvferry.workers.vllm.handoff.offers import Offers
from kvferry.workers.vllm.handoff.step_writes import StepWrites, Written
from kvferry.workers.vllm.identity.timeline import ModelTimeline
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from kvferry.workers.vllm.resume.model_check import ModelCheck
from kvferry.workers.vllm.scheduler_side import SchedulerSide
from kvferry.workers.vllm.store import index
from kvferry.workers.vllm.store.blocks import EngineBlocks
from kvferry.workers.vllm.store.chains import Chains
from kvferry.workers.vllm.store.planner import StorePlanner
from kvferry.workers.vllm.store.rank import RankStore
from kvferry.workers.vllm.store.scheduler import StoreScheduler
from kvferry.workers.vllm.store.tails import Tails

_WRONG_KV = "reads wrong KV"
_LEAK = "does not end"
_MISS = "hits [0-9]+ tokens instead"


class Planted(NamedTuple):
    target: object
    attribute: str
    replacement: Callable
    symptom: re.Pattern


PLANTED = {}
EXPOSED_BY = {
    "keys_omit_lookahead": "branches_keep_their_own_draft_kv",
    "shortened_prefill_samples_freely": "draft_kv_of_a_shortened_prefill_follows_the_prompt",
    "provisional_draft_kv_is_kept": "provisional_draft_kv_is_recomputed",
    "prefix_ignores_the_same_step": "prefix_waits_only_for_the_steps_that_write_it",
    "prefix_ignores_the_previous_step": "prefix_waits_only_for_the_steps_that_write_it",
    "sleeping_prefill_stays_offered": "reader_arrives_while_an_unfinished_prefill_sleeps",
    "preempted_prefill_keeps_its_promises": "promised_prefix_is_evicted_before_its_reader_arrives",
    "preempted_offer_is_reported_as_sent": "preempted_prefill_is_aborted_while_it_reloads",
}
"""The bugs that few seeds find, each with the scenario that must find it whenever the scenarios run."""


def plant(name):
    """Return a context in which the product has this bug."""
    target, attribute, replacement, _ = PLANTED[name]
    original = getattr(target, attribute)
    return mock.patch.object(target, attribute, lambda *arguments, **named: replacement(original, *arguments, **named))


def _replaces(target, attribute, symptom):
    def register(replacement):
        PLANTED[replacement.__name__] = Planted(target, attribute, replacement, re.compile(symptom))
        return replacement

    return register


@_replaces(WeightWatcher, "start", _WRONG_KV)
def new_baseline_after_waking(original, watcher):
    watcher._baseline = None
    return original(watcher)


@_replaces(SchedulerSide, "_isolate_stale_kv", _WRONG_KV)
def prefix_cache_survives_update(_, scheduler):
    scheduler.store.reset()


@_replaces(prefills.PrefillPlanner, "_list_checksums", "instead of receiving them")
def checksums_are_not_sent(*_):
    return ()


@_replaces(StoreScheduler, "follow_prompt", _WRONG_KV)
def lookup_ignores_shortened_prompt(*_):
    pass


@_replaces(StagingPlanner, "_take_abandoned", "dies of AssertionError")
def preempted_offer_is_reported_as_sent(original, planner, prefills):
    offered = {name for name, attempt in planner._started.items() if attempt.is_offered}
    return tuple(name for name in original(planner, prefills) if name not in offered)


@_replaces(StepWrites, "count_written", _WRONG_KV)
def prefix_ignores_the_same_step(original, writes, request):
    return Written(original(writes, request).before_previous, request.num_computed_tokens)


@_replaces(StepWrites, "count_written", _WRONG_KV)
def prefix_ignores_the_previous_step(original, writes, request):
    num_tokens = original(writes, request).before_current
    return Written(num_tokens, num_tokens)


@_replaces(StepWrites, "count_written", "nothing of a prefix")
def prefix_waits_for_the_last_kernel(*_):
    return Written()


@_replaces(Offers, "abandon_unfinished", "a copy accesses the KV cache of a sleeping engine")
def sleeping_prefill_stays_offered(*_):
    pass


@_replaces(Offers, "_begin", f"{_WRONG_KV}|the failed loads")
def preempted_prefill_keeps_its_promises(original, offers, plan, queued):
    completed = tuple(name for name in plan.abandoned if name in offers._completed)
    original(offers, replace(plan, abandoned=completed), queued)


@_replaces(scheduler_side, "has_failed", _MISS)
def stop_string_is_not_stored(_, request):
    return not prefills.has_succeeded(request)


@_replaces(StoreScheduler, "finish_request", _WRONG_KV)
def last_token_is_stored(original, store, request, tables, weights):
    with mock.patch.object(type(request), "num_tokens", request.num_tokens + 1):
        original(store, request, tables, weights)


@_replaces(EngineBlocks, "claim", _WRONG_KV)
def reused_block_is_stored(original, blocks, noted, first):
    current = [each._replace(hash=each.block.block_hash) if each.hash and each.block else each for each in noted]
    blocks.hold([each.block for each, old in zip(current, noted, strict=True) if each.hash is None and old.hash])
    return original(blocks, current, first)


@_replaces(RankStore, "read", _WRONG_KV)
def every_read_overlaps_the_running_step(original, store, copies, step_start):
    original(store, [replace(copy, overlaps_step=True) for copy in copies], step_start)


@_replaces(RankStore, "_has_succeeded", _WRONG_KV)
def failed_copy_counts(*_):
    return True


@_replaces(index, "hash_prompt", _WRONG_KV)
def keys_omit_cache_salt(original, _, *arguments):
    return original("", *arguments)


@_replaces(index, "shift_prompt", _WRONG_KV)
def keys_omit_lookahead(_, tokens, extra_keys, lookahead):
    return tokens[: len(tokens) - lookahead], extra_keys


@_replaces(prefills, "force_token", _WRONG_KV)
def shortened_prefill_samples_freely(*_):
    pass


@_replaces(scheduler_side, "rewind", _WRONG_KV)
def provisional_draft_kv_is_kept(*_):
    pass


_KEYS_BY_TOKENS = {}


@_replaces(prompt_keys, "_recall_chunk", _WRONG_KV)
def remembered_keys_ignore_their_parent(original, parent, *chunk):
    return _KEYS_BY_TOKENS.setdefault(chunk, original(parent, *chunk))


@_replaces(Chains, "list_chain_ids", _WRONG_KV)
def chain_is_not_interleaved(original, chains, *arguments):
    ids = original(chains, *arguments)
    return ids[::2] + ids[1::2]


@_replaces(Chains, "find_max_hit", _WRONG_KV)
def state_is_read_at_prompt_end(_, chains, num_tokens):
    return num_tokens // chains.unit_tokens


@_replaces(Group, "find_needed", _WRONG_KV)
def window_is_too_short(original, group, num_tokens):
    return original(replace(group, window=group.window - 8) if group.window and not group.is_state else group, num_tokens)


@_replaces(Groups, "count_missing", _WRONG_KV)
def uncached_group_is_not_received(original, groups, *arguments):
    return original(replace(groups, members=tuple(replace(each, is_cached=True) for each in groups.members)), *arguments)


@_replaces(Tails, "forget", _LEAK)
def window_blocks_stay_held(_, tails, name):
    tails._edges.pop(name, None)


@_replaces(StorePlanner, "_forget_waiting", _LEAK)
def cancelled_write_keeps_its_prompt(*_):
    pass


@_replaces(SchedulerSide, "release_sent", "remembers a finished request")
def record_outlives_its_handoff(*_):
    pass


@_replaces(SchedulerSide, "_compute_digest", "instead of receiving them")
def digest_covers_held_back_token(original, scheduler, record, _):
    return original(scheduler, record, record.request.num_prompt_tokens)


@_replaces(ModelCheck, "_check", "continues on another model")
def model_is_checked_only_before_the_wait(original, check, req_id, *, has_run):
    if not has_run:
        original(check, req_id, has_run=False)


@_replaces(ModelTimeline, "advance", "reports the wrong weights|continues on another model")
def running_request_keeps_its_first_report(original, timeline, step):
    original(timeline, step)
    return False


@_replaces(token_scheduler, "digest_settings", "sampled with other settings")
def first_token_ignores_settings(*_):
    return ""


@_replaces(token_scheduler, "find_obstacle", "sampled with other settings")
def first_token_ignores_seed(original, request):
    obstacle = original(request)
    return None if obstacle == "seed" else obstacle


@_replaces(first_token, "_find_final_status", "gets wrong tokens")
def first_token_never_stops(*_):
    return None


@_replaces(ModelCheck, "take_report", "without a report")
def first_token_is_not_in_the_trail(*_):
    return {}


@_replaces(Deliveries, "_confirm", "samples its first token again")
def first_token_is_not_awaited(original, deliveries, send, offer, ticket):
    offer.terms = msgspec.structs.replace(offer.terms, awaits_metadata=bool(offer.metadata))
    original(deliveries, send, offer, ticket)
