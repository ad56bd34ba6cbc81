"""Divides the tokens that a request had to compute among their causes. Pure.

The engine reports how many tokens were cached. The rest of the prompt consists of up to four ranges, in this order: a prefix that
was sent before, known content behind a change, the previous response, and new content. The router does not see the rendered
prompt, so the borders between them are estimated from bytes, except at the end of an earlier prompt.

``evicted`` and ``host_pool`` are mostly inferred from the instance's traffic. Messages are compared as JSON, so reordered keys
count as a change although templates ignore them. Unless the request names an earlier response, a change is recognized only if
known content follows it. A prompt that has left the history, of which a new router knows at most 10 minutes, counts as
``new_content`` or ``routed_elsewhere``. Batches of prompts and prompt embeddings get no causes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from kvferry.router.misses.causes import Cause, Miss
from kvferry.router.misses.memory import Match, Visit
from kvferry.stored import LookupPart, MissReason

# A hit this far below an estimated border is taken to be at that border.
_ESTIMATE_ERROR = 0.25
# The most tokens at the end of a prompt that open the response, and that the next turn may render differently.
_OPENING_TOKENS = 16
# Eviction is plausible after this fraction of the free cache has been computed. Other clients add to that unseen, so it is
# also plausible for a prefix that is no longer recent.
_PRESSURE = 0.25
_RECENT_SECONDS = 60.0
# By default, SGLang loads nothing shorter from a store.
_MIN_PREFETCH_TOKENS = 256
_STORE_CAUSES = {
    **dict.fromkeys((MissReason.EVICTED, MissReason.EXPIRED, MissReason.STALE_INDEX), Cause.EVICTED),
    **dict.fromkeys((MissReason.LEASE_LOST, MissReason.PEER_UNREACHABLE), Cause.FETCH_FAILED),
    MissReason.LAYOUT: Cause.CACHE_RESET,
}


class Circumstances(msgspec.Struct):
    """What is known about the instance that computed a prompt, which was dispatched at ``now``.

    Attributes:
        block_tokens: The granularity of its hits.
        free_tokens: The room for cached prefixes on one of its ranks, or 0 if that is unknown.
        has_states: Its model has recurrent layers.
        is_shared: It has requests that did not come through this router.
        bypass: Why it did not look for a cached prefix, if it did not.
        reset_at: When it was last seen to restart or clear its cache.
        has_base_stopped: The instance that computed the earlier prompt is another one, and has since stopped or restarted.
        removed_at: When it last evicted a block, or infinity unless its KV events tell.
        num_stored: The longest prefix that the directory listed in a store, in tokens.
        may_fetch: The placement allowed it to read from other instances' stores.
        lookup: The result of the lookup in its own store, if the router has asked for that.
        lacks_history: It has continued a stored conversation that the router does not know.
        num_elsewhere: The longer prefix that the prefill instance ``holder`` cached, in tokens.
        store_tokens: The size of its own store, or 0 if it has none.
        short_host_pool: The setting that sizes SGLang's host pool, if that could not hold the prompts that were in prefill.
    """

    now: float
    block_tokens: int
    free_tokens: float = 0
    has_states: bool = False
    bypass: str = ""
    reset_at: float = -math.inf
    num_ranks: int = 1
    is_shared: bool = False
    removed_at: float = math.inf
    num_stored: int = 0
    may_fetch: bool = True
    lookup: Sequence[LookupPart] = ()
    lacks_history: bool = False
    num_elsewhere: int = 0
    holder: str = ""
    store_tokens: float = 0
    short_host_pool: str = ""
    has_base_stopped: bool = False


def estimate_reusable(match: Match) -> int:
    """Return the tokens that the prompt shares with the start of an earlier one of its tenant."""
    visit = match.visit
    base = match.base
    if base and match.extends and base.num_tokens and match.num_bytes < visit.num_bytes:
        return min(base.num_tokens, visit.num_tokens)
    return _to_tokens(visit, match.num_bytes)


def attribute(match: Match, seen: Circumstances) -> tuple[Miss, ...]:
    """Return misses that add up to the uncached tokens of ``match.visit``, whose counts must have been filled in."""
    visit = match.visit
    block = seen.block_tokens
    misses = []
    position = visit.num_cached
    total = visit.num_tokens
    if seen.lacks_history:
        return (Miss(Cause.UNEXPLAINED, total - position, "this router has not seen the stored conversation"),)

    def add(end: int, cause: Cause, detail: str = "") -> None:
        nonlocal position
        if (num_tokens := min(end, total) - position) > 0:
            misses.append(Miss(cause, num_tokens, detail))
            position += num_tokens

    reusable = estimate_reusable(match)
    whole = min(reusable, total - 1) // block * block  # The last token is always computed.
    stored = min(seen.num_stored, total - 1) // block * block
    if stored > max(position, whole) and not (seen.has_states or seen.bypass):  # This router has forgotten it, or never saw it.
        add(stored, *_explain_store(seen, position) or (Cause.SLOW_FETCH, ""))
    elif seen.num_elsewhere and _is_unknown_prefix(match, seen, max(position, reusable)):
        add(min(seen.num_elsewhere, total - 1) // block * block, Cause.ROUTED_ELSEWHERE, f"cached on {seen.holder}")
    elif match.base and position < whole:
        cause, detail = _explain_loss(match, match.base, seen, reusable)
        if cause is not Cause.BELOW_BLOCK:
            add(whole, cause, detail)
        elif not _is_exact(match):
            reusable = position + block - 1
    if position < reusable:
        add(reusable, Cause.BELOW_BLOCK, f"blocks of {block} tokens")
    if match.change and visit.num_cached > reusable and total - visit.num_cached <= block:
        add(total, Cause.BELOW_BLOCK, f"blocks of {block} tokens")  # Every block hit, so the template may ignore the change.
    elif change := match.change:
        add(max(reusable, _to_tokens(visit, match.num_bytes + change.num_bytes)), change.cause, change.detail)
    elif match.base and match.output_bytes:
        num_output = (total - reusable) * match.output_bytes // (visit.num_bytes - match.num_bytes)
        add(reusable + min(num_output, match.base.num_output or num_output), Cause.PREVIOUS_OUTPUT)
    if match.foreign_bytes:
        add(_to_tokens(visit, match.foreign_bytes) // block * block, Cause.OTHER_TENANT)
    add(total, Cause.NEW_CONTENT)
    return tuple(misses)


def _is_unknown_prefix(match: Match, seen: Circumstances, num_known: int) -> bool:
    """Return whether another instance cached more than any known request explains, such as a turn through an older router."""
    num_explained = num_known + (match.base.num_output if match.base else 0)
    return not (seen.has_states or seen.bypass or _is_near(num_explained, seen.num_elsewhere, seen))


def _explain_loss(match: Match, base: Visit, seen: Circumstances, reusable: int) -> tuple[Cause, str]:
    """Return why whole blocks missed that ``base`` had sent. Facts come first, and then what is most plausible."""
    visit = match.visit
    change = match.visit.variant.find_change(base.variant)
    is_same_instance = base.instance == visit.instance
    if seen.bypass:
        return Cause.CACHE_OFF, seen.bypass
    if not _is_exact(match) and _is_near(visit.num_cached, reusable, seen) and (visit.num_cached or not change):
        return Cause.BELOW_BLOCK, ""
    if change and change[0] is not Cause.OPTIONS_CHANGED:
        return change
    if is_same_instance and base.weights and visit.weights and base.weights != visit.weights:
        return Cause.WEIGHTS_CHANGED, ""
    if (seen.num_stored or seen.lookup) and (found := _explain_store(seen, visit.num_cached)):
        return found
    if seen.has_base_stopped:
        return Cause.CACHE_RESET, f"{base.instance} has stopped or restarted"
    if visit.instance not in (base.instance, base.decode):
        return Cause.ROUTED_ELSEWHERE, f"last on {base.instance}"
    if is_same_instance and None not in (base.rank, visit.rank) and base.rank != visit.rank:
        return Cause.ROUTED_ELSEWHERE, f"last on rank {base.rank}"
    if seen.reset_at > base.used_at:
        return Cause.CACHE_RESET, f"{_format_age(seen, seen.reset_at)} before"
    if change:
        return change
    if base.ready_at > seen.now:
        return Cause.NOT_READY, ""
    return _infer_loss(match, base, seen, reusable)


def _infer_loss(match: Match, base: Visit, seen: Circumstances, reusable: int) -> tuple[Cause, str]:
    """Explain a loss on the instance that has computed the prefix, and that shows no event which accounts for it."""
    visit = match.visit
    block = seen.block_tokens
    is_exact = _is_exact(match)
    may_have_evicted = seen.removed_at > base.ready_at
    has_pressure = base.instance != visit.instance or visit.num_computed - base.num_computed > _PRESSURE * seen.free_tokens
    if (
        match.extends
        and (visit.num_cached or not has_pressure)
        and (found := _blame_template(match, seen, reusable, has_pressure))
    ):
        return found
    if seen.has_states and not match.extends:
        return Cause.NO_STATE, "the prompt branches off inside an earlier one"
    if may_have_evicted and has_pressure:
        return _blame_eviction(visit, base, seen, reusable)
    if seen.has_states and (reusable - 1) % block < _OPENING_TOKENS < block:
        return Cause.NO_STATE, "the state is among the earlier prompt's last tokens"
    # With speculative decoding, engines also compute the last whole block again.
    lacks_one_block = reusable - visit.num_cached < 2 * block + _OPENING_TOKENS
    if visit.num_cached and (lacks_one_block or not is_exact):
        return Cause.BELOW_BLOCK, ""
    if seen.num_ranks > 1 and None in (base.rank, visit.rank):
        return Cause.ROUTED_ELSEWHERE, "the engine chose the data-parallel rank"
    if may_have_evicted and (seen.is_shared or seen.now - base.used_at > _RECENT_SECONDS):
        return _blame_eviction(visit, base, seen, reusable)
    if lacks_one_block:
        return Cause.BELOW_BLOCK, ""
    return Cause.NO_STATE if seen.has_states and visit.num_cached else Cause.UNEXPLAINED, ""


def _blame_eviction(visit: Visit, base: Visit, seen: Circumstances, reusable: int) -> tuple[Cause, str]:
    """Explain a prefix that the engine has evicted. If the store had room for it, that was not the cause of the miss."""
    store_had_room = base.instance == visit.instance and visit.num_computed - base.num_computed < seen.store_tokens
    if seen.short_host_pool and store_had_room and reusable - visit.num_cached >= _MIN_PREFETCH_TOKENS:
        return Cause.HOST_POOL, f"raise {seen.short_host_pool}"
    return Cause.EVICTED, f"last used {_format_age(seen, base.used_at)} before"


def _blame_template(match: Match, seen: Circumstances, reusable: int, has_pressure: bool) -> tuple[Cause, str] | None:
    """Return how the new messages can have made the chat template render the earlier ones differently, if they can."""
    visit = match.visit
    if match.new_system and not (has_pressure or _is_near(visit.num_cached, reusable, seen)):
        return Cause.SYSTEM_CHANGED, f"{match.new_system} is a system message, which the template moves to the start"
    if match.old_reasoning is None:
        return None
    name, offset = match.old_reasoning
    is_there = _is_near(visit.num_cached, _to_tokens(visit, offset), seen)
    return (Cause.REASONING_DROPPED, name) if is_there or (seen.has_states and not has_pressure) else None


def explain_lookup(parts: Sequence[LookupPart], *, is_listed: bool = False) -> tuple[Cause, str] | None:
    """Return the cause of a store's first miss. An eviction explains nothing if the block ``is_listed`` in the directory."""
    part = next((each for each in parts if each.missed), None)
    if part is None or part.missed is None or (cause := _STORE_CAUSES.get(part.missed)) is None:
        return None
    if part.missed not in (MissReason.EVICTED, MissReason.EXPIRED):
        return cause, part.missed.value.replace("_", " ")
    return (
        None
        if is_listed
        else (cause, f"{part.missed.value} from the store {part.seconds_before or 0:.0f} s before: {part.detail}")
    )


def _explain_store(seen: Circumstances, num_cached: int) -> tuple[Cause, str] | None:
    """Return why no store delivered the block after the first ``num_cached`` tokens, if the directory or the sidecar knows."""
    is_listed = seen.num_stored >= num_cached + seen.block_tokens
    if is_listed and not seen.may_fetch:
        return Cause.SLOW_FETCH, "the placement chose to recompute it"
    if found := explain_lookup(seen.lookup, is_listed=is_listed):
        return found
    return (Cause.SLOW_FETCH, "the sidecar did not restore it") if is_listed and not seen.has_states else None


def _is_exact(match: Match) -> bool:
    """Return whether the length of the common prefix is known in tokens."""
    return match.num_bytes == match.visit.num_bytes or bool(match.extends and match.base and match.base.num_tokens)


def _is_near(num_cached: int, estimate: int, seen: Circumstances) -> bool:
    return num_cached + seen.block_tokens > (1 - _ESTIMATE_ERROR) * estimate


def _to_tokens(visit: Visit, num_bytes: int) -> int:
    return visit.num_tokens * num_bytes // max(1, visit.num_bytes)


def _format_age(seen: Circumstances, moment: float) -> str:
    return f"{max(0, seen.now - moment):.0f} s"
