"""Interprets the KV events of an engine without a cache feed. Such events can be incomplete and ambiguous. Pure.

A router that starts late gets *orphans*: blocks whose parent it has never seen. It hashes them as if they started a prompt, and
recognizes them in a later prompt by their first tokens. An engine that has them also has all that precedes them.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

import numpy as np
import numpy.typing as npt

from kvferry.common.prefixes.mirror.events import EventReader, KvEvent
from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.common.protocol.cache_runs import RUN_BLOCKS
from kvferry.router.fleet.cached_runs import CachedRuns, remember_salt
from kvferry.router.request.tokens import Tokens

# No adapter or salt is empty, so no prompt has this seed.
_ORPHAN_SEED = ("",)
_WINDOW_TOKENS = 16
_MAX_ANCHORS = 2048
# A shorter match may be a phrase that many prompts have.
_MIN_MATCH_TOKENS = 32
_MAX_CHECKED_POSITIONS = 8


class PromptWindows:
    """Finds windows of a prompt's tokens by their digests. It does no work until it is first used."""

    def __init__(self, tokens: Tokens) -> None:
        self.tokens = tokens
        self._sorted: dict[int, npt.NDArray[np.uint32]] = {}  # By page size.

    def locate(self, digests: npt.NDArray[np.uint32], page_tokens: int) -> list[int]:
        """Return the page borders at which one of these windows starts, in ascending order."""
        own = self._digests[::page_tokens]
        if not len(own):
            return []
        if page_tokens not in self._sorted:
            self._sorted[page_tokens] = np.sort(own)
        ordered = self._sorted[page_tokens]
        found = digests[ordered.take(ordered.searchsorted(digests), mode="clip") == digests]
        if not len(found):
            return []
        positions: list[int] = (np.flatnonzero(np.isin(own, found)) * page_tokens).tolist()
        return positions

    @cached_property
    def _digests(self) -> npt.NDArray[np.uint32]:
        return _digest_windows(self.tokens)


class PublishedEvents(EventReader):
    """Reads the events of one publisher."""

    def __init__(self, *, has_copies: bool) -> None:
        super().__init__(has_copies=has_copies)
        self._anchors = np.empty(0, np.uint32)  # The first window of each recent orphan.
        self._parents: set[object] = set()  # The parent hashes that the current batch of events has named.
        self.clear(is_complete=False)

    def clear(self, *, is_complete: bool) -> None:
        super().clear(is_complete=is_complete)
        self._anchors = self._anchors[:0]

    def apply(self, events: Iterable[KvEvent], now: float) -> None:
        batch = list(events)
        self._parents = {each.get("parent_block_hash") for each in batch}
        super().apply(batch, now)

    def count_through_orphans(self, prompt: PromptWindows, runs: CachedRuns) -> int:
        """Return the tokens of a prompt up to the end of its last cached orphan, or 0."""
        if not len(self._anchors):
            return 0
        size = self.block_tokens
        for start in reversed(prompt.locate(self._anchors, self.page_tokens)[-_MAX_CHECKED_POSITIONS:]):
            rest = prompt.tokens[start:]
            num_blocks = runs.count_leading(hash_blocks(_ORPHAN_SEED, rest[: RUN_BLOCKS * size], size))
            if num_blocks == RUN_BLOCKS:
                num_blocks = runs.count_leading(hash_blocks(_ORPHAN_SEED, rest, size))
            if num_blocks * size >= _MIN_MATCH_TOKENS:
                return start + num_blocks * size
        return 0

    def _digest_salt(self, salt: str) -> int:
        return remember_salt(salt)

    def _seed_orphan(self, tokens: Tokens) -> tuple[str, ...]:
        self._anchors = np.append(self._anchors[-_MAX_ANCHORS:], _digest_windows(tokens[:_WINDOW_TOKENS]))
        return _ORPHAN_SEED

    def _is_copy(self, event: KvEvent) -> bool:
        """With ``kv_cache_report_mode=full``, vLLM repeats a request's hit, and has another event for its new blocks."""
        is_repeated = event["parent_block_hash"] is None and not self._parents.isdisjoint(event["block_hashes"][-1:])
        return super()._is_copy(event) and not is_repeated


def _digest_windows(tokens: Tokens) -> npt.NDArray[np.uint32]:
    """Return a digest of the ``_WINDOW_TOKENS`` that start at each position."""
    digests = tokens
    width = 1
    while width < _WINDOW_TOKENS:
        mixed = digests[:-width] * np.uint32(0x9E3779B1 + 2 * width)
        digests = (mixed ^ mixed >> np.uint32(15)) + digests[width:]
        width *= 2
    return digests
