"""Chooses RDMA, NIXL or host staging for each KV load, based on earlier transfers from the same prefill ranks.

It also limits how many cache blocks RDMA and NIXL transfers may write at once. Pure (no I/O).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from math import inf
from typing import NamedTuple

from msgspec import Struct

from kvferry.common.backoff import double_delay
from kvferry.types import DevicePath

_MIN_BACKOFF_SECONDS = 5.0
_MAX_BACKOFF_SECONDS = 300.0
_TRIAL_PAUSE_SECONDS = 1800.0
_MAX_PAIRS = 4096
_MAX_HELD_SHARE = 1 / 8
# The largest fraction of the KV cache that concurrent RDMA and NIXL loads may write. It is limited because the blocks of a failed
# load cannot be reused until its transfer is known to have stopped.
_MAX_EXPOSED_SHARE = 1 / 2


class Choice(NamedTuple):
    """The transfer path that a decode rank has chosen for one KV load.

    Attributes:
        path: RDMA, NIXL or staging through host memory, or None if the load is refused.
        tokens: Opaque IDs (not text tokens) of the GPU caches that the prefill ranks have registered. None means that no test
            transfer from those ranks has succeeded on this path yet.
        why: The reason why the load is staged or refused. It is empty if staging is the first choice.
    """

    path: DevicePath | None
    tokens: tuple[int, ...] | None = None
    why: str = ""


class _Pair(Struct):
    allows_offset: bool = False
    tokens: tuple[int, ...] | None = None
    last_tokens: tuple[int, ...] | None = None  # Unlike ``tokens``, they outlast a failure.
    retry_at: float = -inf
    trial_at: float = -inf
    backoff: float = 0.0
    why: str = ""


class PathChooser:
    """Chooses how a decode rank receives each request's KV: by direct RDMA, by NIXL, or staged through host memory.

    It remembers successes and failures separately for each set of prefill ranks, which its methods take as ``sources``.
    ``num_blocks`` is the size of the rank's KV cache.
    """

    def __init__(self, num_blocks: int, *, is_required: bool) -> None:
        self._num_blocks = num_blocks
        self._is_required = is_required
        self._obstacles: Mapping[DevicePath, str] = {}
        self._pairs: dict[tuple[Hashable, DevicePath], _Pair] = {}
        self._num_exposed = 0
        self._held = Counter[Hashable]()

    def reset(self, obstacles: Mapping[DevicePath, str]) -> None:
        """Forget the results of earlier transfers from all peers, and set which transfer paths this rank can use.

        ``obstacles`` has the paths that bypass host staging (RDMA and NIXL), in order of preference. Each maps to the reason why
        this rank cannot use it, or to an empty string if it can.
        """
        self._obstacles = obstacles
        self._pairs = {}

    def choose(self, sources: Hashable, num_blocks: int, now: float, order: Sequence[DevicePath] = ()) -> Choice:
        """Return the first usable path of ``order``, which may include staging. The default is the order of :meth:`reset`."""
        reasons = []
        for path in order or self._obstacles:
            if path is DevicePath.STAGED:
                break
            pair = self._pairs.get((sources, path))
            if self._is_usable(sources, path, now):
                if limit := self._find_limit(sources, num_blocks):
                    return Choice(DevicePath.STAGED, why=limit)
                return Choice(path, pair.tokens if pair else None)
            reasons.append(f"{path.value}: {self._obstacles[path] or (pair and pair.why)}")
        return self.fall_back("; ".join(reasons))

    def list_usable(self, sources: Hashable, num_blocks: int, now: float) -> list[DevicePath]:
        """Return the direct paths whose speed a load could measure now."""
        if self._find_limit(sources, num_blocks):
            return []
        usable = [path for path in self._obstacles if self._is_usable(sources, path, now)]
        return [path for path in usable if self._get_pair(sources, path).trial_at <= now]

    def pause_trials(self, sources: Hashable, path: DevicePath, now: float) -> None:
        """Stop measuring a path whose test has hung, because each such test delays or fails a load. It remains a fallback."""
        self._get_pair(sources, path).trial_at = now + _TRIAL_PAUSE_SECONDS

    def has_restarted(self, sources: Hashable, tokens: tuple[int, ...]) -> bool:
        """Return whether the cache IDs ``tokens`` differ from those that earlier test transfers from ``sources`` found."""
        known = {self._get_pair(sources, path).last_tokens for path in self._obstacles} - {None}
        return bool(known) and tokens not in known

    def fall_back(self, why: str) -> Choice:
        return Choice(None if self._is_required else DevicePath.STAGED, why=why)

    def trust(self, sources: Hashable, path: DevicePath, tokens: tuple[int, ...] | None, *, allows_offset: bool = False) -> None:
        """Record that a test transfer from the prefill ranks ``sources`` has succeeded over ``path`` (RDMA or NIXL).

        ``tokens`` are opaque IDs of the KV caches that those ranks have registered, not model tokens. Pass None instead to
        discard an earlier success, so that the next KV load tests the path again.
        """
        pair = self._get_pair(sources, path)
        pair.tokens = tokens
        pair.last_tokens = tokens or pair.last_tokens
        pair.allows_offset = allows_offset

    def allows_offset(self, sources: Hashable, path: DevicePath) -> bool:
        """Return whether a request for KV to the prefill ranks ``sources`` may omit the prompt's earlier blocks.

        If so, the request gives the index of its first block instead. Otherwise its block table must start at the prompt's first
        block.
        """
        return self._get_pair(sources, path).allows_offset

    def succeed(self, sources: Hashable, path: DevicePath) -> None:
        pair = self._get_pair(sources, path)
        pair.backoff = 0.0
        pair.trial_at = -inf

    def fail(self, sources: Hashable, path: DevicePath, why: str, now: float, max_seconds: float = inf) -> bool:
        """Suspend ``path`` for the prefill ranks ``sources``, with exponential backoff.

        Return False if it already is suspended.
        """
        pair = self._get_pair(sources, path)
        if pair.retry_at > now:
            return False
        # If the configuration requires GPU-to-GPU transfers, KV loads cannot fall back to host memory and fail during the
        # backoff. Keep it short in that case.
        longest = _MIN_BACKOFF_SECONDS if self._is_required else _MAX_BACKOFF_SECONDS
        pair.backoff = double_delay(pair.backoff, _MIN_BACKOFF_SECONDS, min(longest, max_seconds))
        pair.tokens = None
        pair.retry_at = now + pair.backoff
        pair.why = why
        return True

    def count(self, sources: Hashable, *, num_exposed: int = 0, num_held: int = 0) -> None:
        """Add to the two block counts that limit new device-to-device transfers. The arguments may be negative.

        ``num_exposed`` counts blocks that such transfers may write. ``num_held`` counts those among them whose load has failed,
        but which cannot be reused until the transfer stops.
        """
        self._num_exposed += num_exposed
        if num_held:
            self._held[sources] += num_held
            self._held = +self._held

    def _is_usable(self, sources: Hashable, path: DevicePath, now: float) -> bool:
        pair = self._pairs.get((sources, path))
        return not self._obstacles[path] and (pair is None or pair.retry_at <= now)

    def _find_limit(self, sources: Hashable, num_blocks: int) -> str:
        if sources in self._held:
            return "an earlier direct transfer from this peer has not ended"
        if self._held and self._held.total() >= _MAX_HELD_SHARE * self._num_blocks:
            return f"unfinished direct transfers hold {self._held.total()} of {self._num_blocks} blocks"
        if self._num_exposed and self._num_exposed + num_blocks > _MAX_EXPOSED_SHARE * self._num_blocks:
            return f"direct transfers are writing {self._num_exposed} of {self._num_blocks} blocks"
        return ""

    def _get_pair(self, sources: Hashable, path: DevicePath) -> _Pair:
        if (pair := self._pairs.get((sources, path))) is None:
            if len(self._pairs) >= _MAX_PAIRS:
                del self._pairs[next(iter(self._pairs))]
            pair = self._pairs[sources, path] = _Pair()
        return pair
