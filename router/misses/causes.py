"""The causes of cache misses. Their names appear in responses, the admin API and metrics, so they must not change. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from operator import attrgetter
from typing import NamedTuple


class Cause(StrEnum):
    """Why tokens were not served from a cache."""

    NEW_CONTENT = "new_content"
    PREVIOUS_OUTPUT = "previous_output"
    TOOLS_CHANGED = "tools_changed"
    SYSTEM_CHANGED = "system_changed"
    MESSAGE_CHANGED = "message_changed"
    HISTORY_TRUNCATED = "history_truncated"
    OPTIONS_CHANGED = "options_changed"
    REASONING_DROPPED = "reasoning_dropped"
    MODEL_CHANGED = "model_changed"
    ADAPTER_CHANGED = "adapter_changed"
    WEIGHTS_CHANGED = "weights_changed"
    SALT_CHANGED = "salt_changed"
    OTHER_TENANT = "other_tenant"
    ROUTED_ELSEWHERE = "routed_elsewhere"
    NOT_READY = "not_ready"
    EVICTED = "evicted"
    CACHE_RESET = "cache_reset"
    BELOW_BLOCK = "below_block"
    NO_STATE = "no_state"
    SLOW_FETCH = "slow_fetch"
    FETCH_FAILED = "fetch_failed"
    HOST_POOL = "host_pool"
    CACHE_OFF = "cache_off"
    UNEXPLAINED = "unexplained"

    @property
    def description(self) -> str:
        """One line for an operator."""
        return _DESCRIPTIONS[self]


_DESCRIPTIONS = {
    Cause.NEW_CONTENT: "The tenant has not recently sent these tokens.",
    Cause.PREVIOUS_OUTPUT: "The previous response, which a decode instance generated or the template rewrote.",
    Cause.TOOLS_CHANGED: "The tools, or their order, differ from those of an earlier request.",
    Cause.SYSTEM_CHANGED: "The system prompt differs from that of an earlier request.",
    Cause.MESSAGE_CHANGED: "A message differs from the one that an earlier request had in its place.",
    Cause.HISTORY_TRUNCATED: "Earlier messages were dropped or summarized, which moved the later ones.",
    Cause.OPTIONS_CHANGED: "A field that the chat template reads, such as the reasoning effort, has changed.",
    Cause.REASONING_DROPPED: "After a new user message, the chat template omits the reasoning of earlier turns.",
    Cause.MODEL_CHANGED: "The prefix was computed for another model.",
    Cause.ADAPTER_CHANGED: "The prefix was computed with another LoRA adapter, or without one.",
    Cause.WEIGHTS_CHANGED: "The prefix was computed with other weights.",
    Cause.SALT_CHANGED: "The request named for comparison had another cache_salt.",
    Cause.OTHER_TENANT: "Only another tenant or cache_salt has sent the prefix. Only admins see this cause.",
    Cause.ROUTED_ELSEWHERE: "Another instance or data-parallel rank computed the prefix.",
    Cause.NOT_READY: "The earlier request with this prefix was still in prefill, or had ended before that was done.",
    Cause.EVICTED: "The prefix was evicted, or has expired.",
    Cause.CACHE_RESET: "The instance that had the prefix has stopped, restarted or cleared its cache.",
    Cause.BELOW_BLOCK: "The shared tokens do not fill a block, and only whole blocks are cached.",
    Cause.NO_STATE: "The model needs a recurrent state where the shared prefix ends, and none was kept there.",
    Cause.SLOW_FETCH: "A store had the prefix, but fetching it was, or was expected to be, too slow.",
    Cause.FETCH_FAILED: "The peer that had the prefix was unreachable, or dropped it during the read.",
    Cause.HOST_POOL: "SGLang's host pool had no room to move the prefix to or from the store. Raise --hicache-ratio.",
    Cause.CACHE_OFF: "The instance has no prefix cache, or the request has an option that bypasses it.",
    Cause.UNEXPLAINED: "The same prefix was sent to the same instance, and nothing shows why it missed.",
}


class Miss(NamedTuple):
    """Prompt tokens that missed for one cause. ``detail`` is short, may be empty, and has nothing of the prompt."""

    cause: Cause
    num_tokens: int
    detail: str = ""


_get_cause = attrgetter("cause")


def hide_other_tenants(misses: Sequence[Miss]) -> Sequence[Miss]:
    """Return a request's misses as they would be if no other tenant existed. Use this for everyone but admins.

    Otherwise a tenant could send a guessed prompt, and learn whether another one has sent it.
    """
    if Cause.OTHER_TENANT not in map(_get_cause, misses):
        return misses
    merged = Cause.OTHER_TENANT, Cause.NEW_CONTENT
    num_new = sum(each.num_tokens for each in misses if each.cause in merged)
    return (*(each for each in misses if each.cause not in merged), Miss(Cause.NEW_CONTENT, num_new))
