"""Finds how a prompt relates to recent ones, whose hashes the native core keeps (``prompts/index.hpp``). Pure."""

from __future__ import annotations

import hashlib
import math
from array import array
from collections.abc import Hashable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from kvferry.router import native
from kvferry.router.misses.causes import Cause
from kvferry.router.misses.prompts import FIRST_MESSAGE, TOOLS, Options, name_part

if TYPE_CHECKING:
    from kvferry.router.misses.prompts import Prompt

_MAX_HASHES = 400_000
_JOURNAL_HEAD_WORDS = 5  # The last is the number of parts.


def digest(value: object) -> int:
    """Return a hash of a value's ``repr`` that is the same in every router, unlike that of ``hash``."""
    return int.from_bytes(hashlib.blake2b(repr(value).encode(), digest_size=8).digest())


digest_small = lru_cache(maxsize=4096)(digest)
"""The same for values that recur, and whose size no client decides."""


def read_part_hashes(journal: bytes) -> array[int]:
    """Return the hashes of a prompt's parts from a journal that :meth:`PromptMemory.replay` has accepted."""
    words = array("Q", journal)
    num_parts = words[_JOURNAL_HEAD_WORDS - 1]
    return words[_JOURNAL_HEAD_WORDS : _JOURNAL_HEAD_WORDS + num_parts]


class Variant(msgspec.Struct, frozen=True, gc=False):
    """What, besides its tenant and its parts, decides a prompt's KV. ``adapter`` is empty for the base model."""

    model: str
    adapter: str
    options: Options

    def find_change(self, earlier: Variant) -> tuple[Cause, str] | None:
        if self == earlier:
            return None
        if self.model != earlier.model:
            return Cause.MODEL_CHANGED, ""
        if self.adapter != earlier.adapter:
            return Cause.ADAPTER_CHANGED, ""
        names = sorted({name for name, _ in {*self.options} ^ {*earlier.options}})
        return (Cause.OPTIONS_CHANGED, ", ".join(names)) if names else None


class Visit(msgspec.Struct, gc=False):
    """A dispatched request, as later ones with the same prefix see it. The counts are 0 until the engine has reported them.

    Attributes:
        instance: The label of the instance that computed the prompt, on ``rank`` if that is known.
        decode: That of the instance that received its KV.
        ready_at: When its prefill was seen to be done.
        used_at: When it last used its blocks.
        weights: Identifies the instance's weights, if they are known.
        num_computed: The tokens that the instance had computed for the routers by then.
    """

    variant: Variant
    num_parts: int
    num_bytes: int
    instance: str = ""
    rank: int | None = None
    decode: str = ""
    ready_at: float = math.inf
    used_at: float = math.inf
    weights: Any = None
    num_computed: int = 0
    num_tokens: int = 0
    num_cached: int = 0
    num_output: int = 0
    is_finished: bool = False

    def count_computed(self) -> int:
        """Return the tokens that ``instance`` has computed for this request."""
        return self.num_tokens - self.num_cached + self.num_output * (self.instance == self.decode)


class Change(NamedTuple):
    """Content that the tenant has sent before, but that now follows a difference."""

    cause: Cause
    detail: str
    num_bytes: int


class Match(msgspec.Struct):
    """How the request ``visit`` relates to earlier ones. It has nothing of the prompt's text.

    Attributes:
        base: The tenant's last request with the longest common prefix, which has ``num_parts`` whole parts and ``num_bytes``.
        extends: That prefix is the whole prompt of ``base``.
        foreign_bytes: The prefix that another tenant has sent, if it is longer.
        output_bytes: The response to ``base`` with which the new parts start. This and the next two are set only if it extends.
        new_system: The name of the first new part that is a system message.
        old_reasoning: The name and offset of the first message whose reasoning a template may omit, because a user's turn is new.
    """

    visit: Visit
    base: Visit | None
    num_parts: int
    num_bytes: int
    extends: bool
    foreign_bytes: int
    output_bytes: int
    new_system: str = ""
    old_reasoning: tuple[str, int] | None = None
    change: Change | None = None


def name_change(prompt: Prompt, index: int, *, is_truncated: bool) -> tuple[Cause, str]:
    """Return the cause and the detail for a prompt whose first difference is in the part at ``index``."""
    if index < FIRST_MESSAGE:
        return Cause.TOOLS_CHANGED if index == TOOLS else Cause.SYSTEM_CHANGED, ""
    return Cause.HISTORY_TRUNCATED if is_truncated else Cause.MESSAGE_CHANGED, name_part(prompt, index)


class PromptMemory:
    """Recent prompts. They must all have been split with the same seed."""

    def __init__(self, max_hashes: int = _MAX_HASHES) -> None:
        self._index = native.prompts.PromptIndex(max_hashes)
        self._visits: dict[int, Visit] = {}  # The index reuses the IDs of those that it has forgotten.

    def add(self, namespace: Hashable, prompt: Prompt, variant: Variant, instance: str = "") -> Match:
        """Compare a prompt that goes to ``instance`` with the earlier ones, and remember it."""
        tenant = 0 if namespace == "" else digest(namespace)
        found = self._index.add(prompt, tenant, digest_small(variant), digest_small(instance))
        visit_id, num_parts, num_bytes, base_id, relation, change, system, reasoning = found
        visit = self._visits[visit_id] = Visit(variant, num_parts, num_bytes, instance)
        match = Match(visit, self._visits.get(base_id), *relation)
        if change:
            changed_bytes, is_truncated = change
            match.change = Change(*name_change(prompt, match.num_parts, is_truncated=is_truncated), changed_bytes)
        if system:
            match.new_system = name_part(prompt, system)
        if reasoning:
            index, offset = reasoning
            match.old_reasoning = name_part(prompt, index), offset
        return match

    def pack_journal(self) -> bytes:
        """Return the hashes with which another router can remember the last prompt that was added."""
        return self._index.pack_journal()

    def replay(self, journal: bytes, visit: Visit) -> None:
        """Remember another router's prompt. Raises ValueError if the journal is malformed."""
        self._visits[self._index.replay(journal)] = visit
