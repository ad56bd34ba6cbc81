"""Measures a prompt's hits in the mirrors of a fleet. It is hashed once, and most instances then take one dictionary lookup."""

from __future__ import annotations

from collections.abc import Mapping

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.common.protocol.cache_runs import RUN_BLOCKS
from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.backends.proxy.mirrors.published import PromptWindows
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.request.tokens import Tokens
from kvferry.router.scheduling.policy import MIN_HIT_RATIO

# With more instances, small hits are not measured, because a common system prompt matches all of them.
_MAX_FULL_SEARCHES = 128
_MAX_HOLE_CHECKS = 4


class PromptSearch:
    """The search for one prompt, whose adapter and cache salt are ``root``.

    Attributes:
        chains: The prompt's hashes by block size.
        num_cached: The tokens that each instance caches on its best rank, if any.
        num_inferred: The same as far as orphans show it, which do not prove that the earlier tokens are equal.
    """

    def __init__(self, root: tuple[str, ...], tokens: Tokens) -> None:
        self.chains: dict[int, list[int]] = {}
        self.num_cached: dict[str, int] = {}
        self.num_inferred: dict[str, int] = {}
        self._root = root
        self._tokens = tokens
        self._windows = PromptWindows(tokens)

    def hash_prompt(self, block_tokens: int) -> list[int]:
        if block_tokens not in self.chains:
            self.chains[block_tokens] = hash_blocks(self._root, self._tokens, block_tokens)
        return self.chains[block_tokens]

    def run(self, monitors: Mapping[str, ProxyMonitor]) -> None:
        min_ratio = MIN_HIT_RATIO if len(monitors) > _MAX_FULL_SEARCHES else 0
        required: dict[int, int | None] = {0: None}  # By block size: the key of a run that every measured hit includes.
        num_blocks = 0  # Most instances have the same hit as the previous one.
        for name, monitor in monitors.items():
            for rank in monitor.mirror.ranks if monitor.mirror else ():
                size = rank.block_size
                if size not in required:
                    required[size] = self._find_key(size, min_ratio)
                if required[size] in rank.runs.by_key:
                    num_blocks = rank.runs.estimate_leading(self.chains[size], num_blocks)
                    self.num_cached[name] = max(num_blocks * size, self.num_cached.get(name, 0))
                if not rank.is_complete:
                    self._search_orphans(name, rank)
        self._check_longest(monitors)

    def _find_key(self, block_tokens: int, ratio: float) -> int | None:
        blocks = self.hash_prompt(block_tokens)
        return blocks[int(ratio * len(blocks)) // RUN_BLOCKS * RUN_BLOCKS] if blocks else None

    def _search_orphans(self, name: str, rank: CacheMirror) -> None:
        num_tokens = rank.events.count_through_orphans(self._windows, rank.runs)
        if num_tokens > self.num_inferred.get(name, 0):
            self.num_inferred[name] = num_tokens

    def _check_longest(self, monitors: Mapping[str, ProxyMonitor]) -> None:
        """Shorten the longest hits to their first hole, until one has none."""
        for _ in range(min(_MAX_HOLE_CHECKS, len(self.num_cached))):
            name = max(self.num_cached, key=self.num_cached.__getitem__)
            mirror = monitors[name].mirror
            num_tokens = mirror.count_cached(self.chains[mirror.block_size]) * mirror.block_size if mirror else 0
            if num_tokens >= self.num_cached[name]:
                return
            self.num_cached[name] = num_tokens
