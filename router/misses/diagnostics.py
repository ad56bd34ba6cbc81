"""Compares a request with the earlier one that it names, in the terms of OpenAI's and Anthropic's APIs. Pure.

A response is found only by its own tenant, and a comparison uses nothing but the two requests.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import compress, count
from operator import ne
from typing import TYPE_CHECKING, Any, NamedTuple

from kvferry.errors import InvalidRequestError
from kvferry.router.misses.causes import Cause
from kvferry.router.misses.memory import Change, Match, Visit, digest, name_change
from kvferry.router.misses.prompts import FIRST_MESSAGE

if TYPE_CHECKING:
    from kvferry.router.misses.prompts import Prompt

MESSAGES_PATH = "/v1/messages"
RESPONSES_PATH = "/v1/responses"

_MAX_BYTES = 32 << 20
_ENTRY_BYTES = 800
_PART_BYTES = 16
_FIELDS = {
    MESSAGES_PATH: ("diagnostics", "previous_message_id"),
    RESPONSES_PATH: ("prompt_cache_options", "comparison_response_id"),
}
_ANTHROPIC_REASONS = {
    **dict.fromkeys((Cause.MODEL_CHANGED, Cause.ADAPTER_CHANGED), "model_changed"),
    **dict.fromkeys((Cause.MESSAGE_CHANGED, Cause.HISTORY_TRUNCATED), "messages_changed"),
    Cause.TOOLS_CHANGED: "tools_changed",
    Cause.SYSTEM_CHANGED: "system_changed",
}
_OPENAI_REASONS = {
    **dict.fromkeys((Cause.MODEL_CHANGED, Cause.ADAPTER_CHANGED, Cause.WEIGHTS_CHANGED), "model_changed"),
    **dict.fromkeys((Cause.SYSTEM_CHANGED, Cause.MESSAGE_CHANGED, Cause.REASONING_DROPPED), "input_changed"),
    Cause.TOOLS_CHANGED: "tools_changed",
    Cause.HISTORY_TRUNCATED: "context_compacted",
    Cause.SALT_CHANGED: "prompt_cache_key_changed",
}
_OPENAI_OPTIONS = {
    "reasoning": "reasoning_effort_changed",
    "text.format": "text_format_changed",
    "text.verbosity": "verbosity_changed",
    "tool_choice": "tools_changed",
}


@dataclass(slots=True)
class Sent:
    """The prompt of a request that a later one may name. ``scope`` is a hash of its namespace."""

    visit: Visit
    scope: int
    hashes: array[int]
    sizes: array[int]

    @staticmethod
    def from_prompt(prompt: Prompt, visit: Visit, scope: int) -> Sent:
        return Sent(visit, scope, array("Q", prompt.pack_hashes()), array("Q", prompt.pack_sizes()))


class SentPrompts:
    """The prompts of the most recent responses, up to ``max_bytes``, by a hash of the tenant and the response's ID."""

    def __init__(self, max_bytes: int = _MAX_BYTES) -> None:
        self._sent: OrderedDict[int, Sent] = OrderedDict()
        self._num_bytes_left = max_bytes

    def get(self, tenant: str, response_id: str) -> Sent | None:
        return self._sent.get(digest((tenant, response_id)))

    def add(self, tenant: str, response_id: str, sent: Sent) -> int:
        """Remember a response, and return its key."""
        key = digest((tenant, response_id))
        self.put(key, sent)
        return key

    def put(self, key: int, sent: Sent) -> None:
        if replaced := self._sent.pop(key, None):
            self._num_bytes_left += _measure(replaced)
        self._sent[key] = sent
        self._num_bytes_left -= _measure(sent)
        while self._num_bytes_left < 0:
            self._num_bytes_left += _measure(self._sent.popitem(last=False)[1])


class Comparison(NamedTuple):
    """The first difference from the request ``earlier``, if any. Its size is the part of that request which follows it."""

    earlier: Visit
    change: Change | None

    def count_affected(self) -> int:
        """Estimate the tokens of the earlier prompt that the difference makes unusable."""
        return self.earlier.num_tokens * self.change.num_bytes // max(1, self.earlier.num_bytes) if self.change else 0

    def is_covered_by(self, visit: Visit, block_tokens: int) -> bool:
        """Return whether ``visit`` has hit as many blocks as the earlier prompt had, so that no difference has cost a hit."""
        return 0 < self.earlier.num_tokens // block_tokens <= visit.num_cached // block_tokens

    def discard_change(self, match: Match) -> None:
        """Stop blaming this difference for the misses of ``match``. A change that was inferred elsewhere in the prompt stays."""
        if self.change and match.change and (self.change.cause, self.change.detail) == (match.change.cause, match.change.detail):
            match.change = match.change._replace(num_bytes=0)


def read_compared_id(path: str, body: Mapping[str, Any]) -> str | None:
    """Return the ID to compare with, "" if the request only opts in, or None. Raises InvalidRequestError."""
    if path not in _FIELDS or (holder := body.get(_FIELDS[path][0])) is None:
        return None
    outer, inner = _FIELDS[path]
    if not isinstance(holder, dict):
        raise InvalidRequestError(f"{outer}: must be an object", field=outer)
    if not isinstance(given := holder.get(inner), str | None):
        raise InvalidRequestError(f"{outer}.{inner}: must be a string or null", field=f"{outer}.{inner}")
    return given or ("" if path == MESSAGES_PATH else None)


def compare(prompt: Prompt, match: Match, scope: int, sent: Sent) -> Comparison:
    """Find the first difference from ``sent``. It replaces the change that ``match`` has inferred, unless that comes later."""
    earlier = sent.visit
    visit = match.visit
    hashes = array("Q", prompt.pack_hashes())
    if sent.scope != scope:  # Salts isolate users from each other, so the prompts are not compared.
        match.change = Change(Cause.SALT_CHANGED, "", visit.num_bytes - match.num_bytes)
        return Comparison(visit, match.change)
    variation = visit.variant.find_change(earlier.variant)
    index = next(compress(count(), map(ne, hashes, sent.hashes)), None)
    if variation and (index is None or variation[0] is not Cause.OPTIONS_CHANGED):
        return Comparison(earlier, Change(*variation, earlier.num_bytes))
    if index is None:
        return Comparison(earlier, None)
    later = {each: at for at, each in enumerate(sent.hashes) if at > index}
    has_moved_up = any(later.get(each, 0) > at for at, each in enumerate(hashes[index:], index))
    is_truncated = index >= FIRST_MESSAGE and (visit.num_parts < earlier.num_parts or hashes[index] in later)
    is_truncated &= has_moved_up or 2 * visit.num_bytes < earlier.num_bytes or visit.num_parts < earlier.num_parts - 2
    change = Change(*name_change(prompt, index, is_truncated=is_truncated), sum(sent.sizes[index:]))
    if index >= match.num_parts and not match.extends:
        match.change = change._replace(num_bytes=max(0, min(earlier.num_bytes, visit.num_bytes) - match.num_bytes))
    return Comparison(earlier, change)


def describe_for_anthropic(compared_id: str, comparison: Comparison | None) -> dict[str, Any] | None:
    """Return a message's ``diagnostics``. They say how the prompts differ, so a stream can have them in its first event."""
    if comparison is None:
        return {"cache_miss_reason": {"type": "previous_message_not_found"}} if compared_id else None
    if comparison.change is None:
        return None
    if (reason := _ANTHROPIC_REASONS.get(comparison.change.cause)) is None:
        return {"cache_miss_reason": {"type": "unavailable"}}
    return {"cache_miss_reason": {"type": reason, "cache_missed_input_tokens": comparison.count_affected()}}


def describe_for_openai(comparison: Comparison | None, visit: Visit, causes: Mapping[Cause, int] | None) -> dict[str, Any]:
    """Return a response's ``prompt_cache_diagnostics``. ``causes`` has its missed tokens, if the engine has reported them."""
    if comparison is None:
        return {"type": "comparison_response_not_found"}
    earlier, change = comparison
    if causes is None or not earlier.num_tokens:
        return {"type": "unavailable"}
    num_missed = min(earlier.num_tokens, visit.num_tokens) - visit.num_cached
    has_hit_fully = bool(visit.num_cached) and causes.keys() == {Cause.BELOW_BLOCK}
    has_same_parts = change is None or change.cause is Cause.OPTIONS_CHANGED
    if num_missed <= (causes.get(Cause.BELOW_BLOCK, 0) if has_same_parts or has_hit_fully else 0):
        return {"type": "cache_hit"}
    cause = change.cause if change else max(causes, key=causes.__getitem__)
    reason = _OPENAI_REASONS.get(cause)
    if change and cause is Cause.OPTIONS_CHANGED and cause in causes:
        reason = next(filter(None, map(_OPENAI_OPTIONS.get, change.detail.split(", "))), "input_changed")
    if reason is None:  # The API has no reason for a prefix that is the same, but was not there.
        return {"type": "unavailable"}
    found = {"type": "cache_miss", "reason": reason, "cache_missed_tokens": num_missed}
    return found if earlier is visit else found | {"comparison_reusable_tokens": earlier.num_tokens}


def _measure(sent: Sent) -> int:
    return _ENTRY_BYTES + _PART_BYTES * len(sent.hashes)
