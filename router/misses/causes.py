"""The causes of cache misses. Their names appear in responses, the admin API and metrics, so they must not change. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple, Self

__all__ = ["Cause", "Miss", "hide_other_tenants"]


class Cause(StrEnum):
    """Why tokens were not served from a cache. ``description`` is one line for an operator."""

    description: str

    def __new__(cls, name: str, description: str = "") -> Self:
        member = str.__new__(cls, name)
        member._value_, member.description = name, description
        return member

    NEW_CONTENT = "new_content", "The tenant has not recently sent these tokens."
    PREVIOUS_OUTPUT = "previous_output", "The previous response, which a decode instance generated or the template rewrote."
    TOOLS_CHANGED = "tools_changed", "The tools, or their order, differ from those of an earlier request."
    SYSTEM_CHANGED = "system_changed", "The system prompt differs from that of an earlier request."
    MESSAGE_CHANGED = "message_changed", "A message differs from the one that an earlier request had in its place."
    HISTORY_TRUNCATED = "history_truncated", "Earlier messages were dropped or summarized, which moved the later ones."
    OPTIONS_CHANGED = "options_changed", "A field that the chat template reads, such as the reasoning effort, has changed."
    REASONING_DROPPED = "reasoning_dropped", "After a new user message, the chat template omits the reasoning of earlier turns."
    MODEL_CHANGED = "model_changed", "The prefix was computed for another model."
    ADAPTER_CHANGED = "adapter_changed", "The prefix was computed with another LoRA adapter, or without one."
    WEIGHTS_CHANGED = "weights_changed", "The prefix was computed with other weights."
    SALT_CHANGED = "salt_changed", "The request named for comparison had another cache_salt."
    OTHER_TENANT = "other_tenant", "Only another tenant or cache_salt has sent the prefix. Only admins see this cause."
    ROUTED_ELSEWHERE = "routed_elsewhere", "Another instance or data-parallel rank computed the prefix."
    NOT_READY = "not_ready", "The earlier request with this prefix was still in prefill, or had ended before that was done."
    EVICTED = "evicted", "The prefix was evicted, or has expired."
    CACHE_RESET = "cache_reset", "The instance has restarted or cleared its cache."
    BELOW_BLOCK = "below_block", "The shared tokens do not fill a block, and only whole blocks are cached."
    NO_STATE = "no_state", "The model needs a recurrent state where the shared prefix ends, and none was kept there."
    SLOW_FETCH = "slow_fetch", "A store had the prefix, but fetching it was, or was expected to be, too slow."
    FETCH_FAILED = "fetch_failed", "The peer that had the prefix was unreachable, or dropped it during the read."
    CACHE_OFF = "cache_off", "The instance has no prefix cache, or the request has an option that bypasses it."
    UNEXPLAINED = "unexplained", "The same prefix was sent to the same instance, and nothing shows why it missed."


class Miss(NamedTuple):
    """Prompt tokens that missed for one cause. ``detail`` is short, may be empty, and has nothing of the prompt."""

    cause: Cause
    num_tokens: int
    detail: str = ""


def hide_other_tenants(misses: Sequence[Miss]) -> Sequence[Miss]:
    """Return a request's misses as they would be if no other tenant existed. Use this for everyone but admins.

    Otherwise a tenant could send a guessed prompt, and learn whether another one has sent it.
    """
    if all(each.cause is not Cause.OTHER_TENANT for each in misses):
        return misses
    merged = Cause.OTHER_TENANT, Cause.NEW_CONTENT
    num_new = sum(each.num_tokens for each in misses if each.cause in merged)
    return (*(each for each in misses if each.cause not in merged), Miss(Cause.NEW_CONTENT, num_new))
