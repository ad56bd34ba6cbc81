"""Remembers the hashes of recent prompts, and finds how a new one relates to them. Pure.

One bounded map holds all of the following, so that they are forgotten together. Each key includes a secret seed.

- Each prefix of whole parts, for its tenant: the last request that had it. If the tenant uses several models or options, also
  the last request with each of those.
- Within the first parts that were new, prefixes of growing length: likewise.
- Each part on its own, and some excerpts of those first parts, for its tenant: the position at which it last was. Known content
  behind an unknown prefix is what distinguishes a prompt that has changed from a new one.
- Each whole prompt, and its tools with its system prompt, for all tenants: the last tenant. Only ``foreign_bytes`` depends on it.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, repeat, takewhile
from typing import Any, NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from kvferry.router.misses.causes import Cause
from kvferry.router.misses.prompts import FIRST_MESSAGE, SYSTEM, TOOLS, Options, Prompt
from kvferry.router.scheduling.history import hash_prefixes
from kvferry.router.scheduling.recent import RecentHashes

__all__ = ["Change", "Match", "PromptMemory", "Variant", "Visit", "name_change"]

_MAX_HASHES = 400_000
# Shorter messages, such as "Continue.", recur by chance.
_MIN_EVIDENCE_BYTES = 80
_MIN_SEARCHED_BYTES = 128
_NUM_SEARCHED_PARTS = 3  # The tools, the system prompt and a document.
_SEVERAL = "several variants"
# The next turn on the same instance renews only the first and this many last parts, until the map starts a generation.
_NUM_RENEWED_PARTS = 16
_NUM_EXCERPTS, _MIN_EXCERPT_BYTES = 3, 32


class Variant(msgspec.Struct, frozen=True):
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


class Visit(msgspec.Struct):
    """A dispatched request, as later ones with the same prefix see it. The counts are 0 until the engine has reported them.

    Attributes:
        last_hash: The hash of its last part.
        generation: That of the map when it was added.
        instance: The label of the instance that computed the prompt, on ``rank`` if that is known.
        decode: That of the instance that received its KV.
        ready_at: When its prefill was seen to be done.
        used_at: When it last used its blocks.
        weights: Identifies the instance's weights, if they are known.
        num_computed: The tokens that the instance had computed for this router by then.
    """

    variant: Variant
    num_parts: int
    num_bytes: int
    last_hash: int
    generation: int
    instance: str = ""
    rank: int | None = None
    decode: str = ""
    ready_at: float = math.inf
    used_at: float = math.inf
    weights: object = None
    num_computed: int = 0
    num_tokens: int = 0
    num_cached: int = 0
    num_output: int = 0


class Change(NamedTuple):
    """Content that the tenant has sent before, but that now follows a difference."""

    cause: Cause
    detail: str
    num_bytes: int


class Match(msgspec.Struct):
    """How the request ``visit`` relates to earlier ones.

    Attributes:
        base: The tenant's last request with the longest common prefix, which has ``num_parts`` whole parts and ``num_bytes``.
        extends: That prefix is the whole prompt of ``base``.
        foreign_bytes: The prefix that another tenant has sent, if it is longer.
    """

    prompt: Prompt
    visit: Visit
    base: Visit | None = None
    num_parts: int = 0
    num_bytes: int = 0
    extends: bool = False
    change: Change | None = None
    foreign_bytes: int = 0


def name_change(prompt: Prompt, index: int, *, is_truncated: bool) -> tuple[Cause, str]:
    """Return the cause and the detail for a prompt whose first difference is in the part at ``index``."""
    if index < FIRST_MESSAGE:
        return Cause.TOOLS_CHANGED if index == TOOLS else Cause.SYSTEM_CHANGED, ""
    return Cause.HISTORY_TRUNCATED if is_truncated else Cause.MESSAGE_CHANGED, prompt.name_part(index)


class PromptMemory:
    """The recent prompts of one router. Their parts must have been hashed with ``seed``."""

    def __init__(self, seed: int, max_hashes: int = _MAX_HASHES) -> None:
        self.seed = seed
        self._known = RecentHashes[Any](max_hashes)

    def add(self, namespace: str, prompt: Prompt, variant: Variant, instance: str = "") -> Match:
        """Compare a prompt that goes to ``instance`` with the earlier ones, and remember it."""
        known, tenant, scope = self._known, hash((self.seed, namespace)), hash((self.seed, variant))
        get, current, previous = known.get, known.current, known.previous
        chain, sizes = list(accumulate(map(hash, enumerate(prompt.hashes)))), prompt.sizes
        visit = Visit(variant, len(chain), sum(sizes), prompt.hashes[-1], known.generation, instance)
        keys = [each ^ tenant for each in chain]
        depth = bisect_left(keys, True, key=lambda each: each not in current and each not in previous)
        match, num_fresh = Match(prompt, visit, None, depth, visit.num_bytes - sum(sizes[depth:])), 0
        # Most tenants use one variant, which then needs no keys of its own.
        has_variants = get(tenant) not in (None, scope)
        current[tenant] = _SEVERAL if has_variants else scope
        if depth and (last := get(keys[depth - 1])):
            match.base = base = last if last.variant == variant else get(keys[depth - 1] ^ scope) or last
            match.extends = base.num_parts == depth > FIRST_MESSAGE
            if match.extends and last.generation == visit.generation and last.instance == instance and not has_variants:
                num_fresh = max(0, depth - _NUM_RENEWED_PARTS)
        if depth < len(chain) and not match.extends:
            self._find_change(match, [tenant, *keys])
        for index in range(len(chain) - 1, depth - 1, -1):
            if get(chain[index] ^ scope) not in (None, tenant):
                match.foreign_bytes = sum(sizes[: index + 1])
                break
        current[chain[SYSTEM] ^ scope] = current[chain[-1] ^ scope] = tenant
        current[keys[TOOLS]] = current[keys[SYSTEM]] = current[keys[min(FIRST_MESSAGE, len(keys) - 1)]] = visit
        for index in range(num_fresh, len(keys)):
            current[keys[index]], current[prompt.hashes[index] ^ tenant] = visit, index
        if has_variants:
            current.update(zip(map((tenant ^ scope).__xor__, chain), repeat(visit)))
        known.trim()
        return match

    def _search_parts(self, match: Match, roots: Sequence[int]) -> tuple[int, set[int]]:
        """Extend the match into the first unknown part, and remember the hashes within the first few.

        Returns the size of that extension, and the parts that resemble earlier ones behind it.
        """
        prompt, depth, get, current = match.prompt, match.num_parts, self._known.get, self._known.current
        num_shared, similar = 0, set()
        long = [index for index in range(depth, len(prompt.parts)) if prompt.sizes[index] >= _MIN_SEARCHED_BYTES]
        for index in long[:_NUM_SEARCHED_PARTS]:
            part, offset = prompt.get_part(index), 0
            if not part:  # It is in a stored conversation.
                continue
            prefixes = dict(hash_prefixes(roots[index], part))
            if index == depth and (num_known := len(list(takewhile(get, prefixes)))):
                key = list(prefixes)[num_known - 1]
                match.base, offset = get(key), round(prefixes[key] * len(part))
                num_shared = round(prefixes[key] * prompt.sizes[index])
                if prompt.is_text and match.base and (size := match.base.num_bytes - match.num_bytes) >= offset:
                    match.extends = xxh3_64_intdigest(part[:size], self.seed) == match.base.last_hash
                    num_shared = size if match.extends else num_shared
                match.num_bytes += num_shared
            excerpts = _hash_excerpts(roots[0], part, is_tools=index == TOOLS)
            if any(start >= offset and get(key) is not None for key, start in excerpts.items()):
                similar.add(index)
            current.update(zip(prefixes, repeat(match.visit)))
            current.update(zip(excerpts, repeat(index)))
        return num_shared, similar

    def _find_change(self, match: Match, roots: Sequence[int]) -> None:
        """Look for known content from the first unknown part on. ``roots`` has the key of the prefix before each part."""
        prompt, depth, get = match.prompt, match.num_parts, self._known.get
        sizes, (num_shared, similar) = prompt.sizes, self._search_parts(match, roots)
        contents = enumerate(map(get, map(roots[0].__xor__, prompt.hashes[depth:])), depth)
        positions = {index: position for index, position in contents if position is not None}
        evidence = [index for index in positions if sizes[index] >= _MIN_EVIDENCE_BYTES]
        tools = sizes[TOOLS] if depth == SYSTEM else 0  # Many templates put them behind the system prompt.
        if match.extends or not (evidence or similar or tools):
            return
        known = similar.union(positions)
        if sum(sizes[index] for index in known) >= sizes[depth]:  # Otherwise it is new content before a fixed ending.
            known.add(depth)
        num_bytes = tools + sum(sizes[index] for index in known) - num_shared * (depth in known)
        is_truncated = bool(evidence) and positions[evidence[-1]] > evidence[-1]
        match.change = Change(*name_change(prompt, depth, is_truncated=is_truncated), num_bytes)
        match.num_bytes -= tools


def _hash_excerpts(tenant: int, part: bytes | memoryview, *, is_tools: bool) -> dict[int, int]:
    """Return the hashes of a few long excerpts, with their offsets. Their distance from the end survives earlier edits.

    Tools also get a hash of their size, which stays the same if only their order changes.
    """
    size, seed = len(part), tenant % (1 << 64)
    lengths = [(1 << size.bit_length() - 2) >> step for step in range(_NUM_EXCERPTS)]
    found = {xxh3_64_intdigest(part[-2 * each : -each], seed): size - 2 * each for each in lengths if each >= _MIN_EXCERPT_BYTES}
    return found | {hash((tenant, size)): size} if is_tools else found
