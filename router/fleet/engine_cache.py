"""What the router knows about the KV cache of an engine that allocates its own blocks. Backends fill it in. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from kvferry.common.prefixes.prefix_hashes import shorten_hash
from kvferry.common.protocol.cache_runs import HASH_BYTES, UNKNOWN_SALT, Run
from kvferry.keys import Namespace
from kvferry.kvstore.pool.block_map import CellState, Columns, build_map
from kvferry.router.fleet.cached_runs import CachedRuns, find_salt, list_hashes, remember_salt
from kvferry.stored import MapBlocks, TierMap
from kvferry.types import PoolCounts


@dataclass(frozen=True, slots=True)
class PromptTotals:
    """The prompt tokens that an engine has prefilled or found in caches since it started.

    Attributes:
        reporter: The engine's URL.
        saved: The tokens that it did not compute, by "engine" and :data:`kvferry.stored.STORE_SOURCES`.
        token_seconds: Its prefill time per token, or 0 if unknown.
        num_stored_tokens: Further tokens that it did not compute, which came from some tier of the store.
        read_at: When the router read these, on its clock.
    """

    reporter: str
    num_tokens: int
    saved: Mapping[str, int]
    token_seconds: float
    num_stored_tokens: int = 0
    read_at: float | None = None


class EngineCache:
    """The cached blocks by their :func:`hash_blocks` hash. Engines do not publish block IDs, so slots number the runs' blocks.

    Attributes:
        runs: The blocks, unless there are several data-parallel ``ranks``, which then have their own.
        models: The names of the base model, the primary one first.
        num_blocks: The capacity, or 0 if unknown.
        usage: The fraction of the capacity that running requests hold.
        has_events: Whether the engine reports the blocks that it caches.
        totals: The engine's counters, once they have been read.
        lacks_totals: How to make the engine report them, if it does not.
        wants_totals: Set this to have the next health check read them.
    """

    def __init__(self) -> None:
        self.models: tuple[str, ...] = ()
        self.num_blocks = 0
        self._block_tokens = 0
        self.usage = 0.0
        self.has_events = False
        self.totals: PromptTotals | None = None
        self.lacks_totals = ""
        self.wants_totals = False
        self.withdrawal_salt = ""
        self.runs = CachedRuns()
        self.ranks: list[EngineCache] = []
        self._by_engine_hash: dict[int, int] = {}  # Maps the engine's hashes to the router's, for blocks from `add`.
        self._num_aliases = Counter[int]()  # How many additional engine hashes map to each block.

    @property
    def block_tokens(self) -> int:
        """The tokens per block of the engine, or 0 if unknown."""
        reported = (each.block_tokens for each in self.ranks)
        return next(filter(None, reported), self._block_tokens)

    @block_tokens.setter
    def block_tokens(self, value: int) -> None:
        self._block_tokens = value

    def __len__(self) -> int:
        return sum(len(runs) * self._get_stride(runs) for runs in self._list_runs())

    def __contains__(self, block: int) -> bool:
        return self._find_run(block) is not None

    def clear(self) -> None:
        self.runs.clear()
        self._by_engine_hash.clear()
        self._num_aliases.clear()

    def translate(self, engine_hash: int | bytes) -> int | None:
        """Return the router's hash of a block that was added singly or that starts a run, given the engine's."""
        block = self._by_engine_hash.get(shorten_hash(engine_hash))
        return next(iter(self.translate_prefix([engine_hash])), None) if block is None else block

    def translate_prefix(self, engine_hashes: Sequence[int | bytes]) -> list[int]:
        """Return the router's hashes of the cached blocks of a prompt, given the engine's."""
        longest: list[int] = []
        for runs in self._list_runs() if engine_hashes else ():
            by_name = {run.engine_hash: run for run in runs.by_key.values()}
            found: list[int] = []
            while len(found) < len(engine_hashes) and (run := by_name.get(shorten_hash(engine_hashes[len(found)]))):
                found += list_hashes(run)
            longest = max(longest, found, key=len)
        return longest[: len(engine_hashes)]

    def get_namespace(self, block: int) -> Namespace | None:
        run = self._find_run(block)
        return None if run is None else find_salt(run.salt_digest)

    def add(self, engine_hashes: Sequence[int | bytes], blocks: Sequence[int], namespace: Namespace | None, now: float) -> None:
        """Add blocks whose order is unknown. Each becomes a run of its own."""
        salt_digest = UNKNOWN_SALT if namespace is None else remember_salt(namespace)
        for name, block in zip(map(shorten_hash, engine_hashes), blocks, strict=True):
            if name not in self._by_engine_hash and block in self.runs.by_key:
                self._num_aliases[block] += 1
            self._by_engine_hash[name] = block
            self.runs.update({block: Run(block.to_bytes(HASH_BYTES, "little", signed=block < 0), name, salt_digest, now)})

    def remove(self, engine_hashes: Iterable[int | bytes]) -> None:
        """Remove blocks that :meth:`add` has added."""
        for each in engine_hashes:
            block = self._by_engine_hash.pop(shorten_hash(each), None)
            if block is None:
                continue
            num_aliases = self._num_aliases.pop(block, 0)
            if num_aliases > 1:
                self._num_aliases[block] = num_aliases - 1
            elif not num_aliases:
                self.runs.update({block: None})

    def find_slots(self, blocks: Iterable[int]) -> list[int]:
        """Return the slots of the leading blocks that are cached, on the rank that has the most."""
        hashes = list(blocks)
        longest: list[int] = []
        first_slot = 0
        for runs in self._list_runs():
            stride = self._get_stride(runs)
            if path := list(runs.walk(hashes[stride - 1 :: stride])):
                starts = dict(zip(runs.by_key, accumulate(self._list_sizes(runs), initial=first_slot), strict=False))
                slots: list[int] = []
                for key, num_blocks in path:
                    slots += range(starts[key], starts[key] + num_blocks * stride)
                longest = max(longest, slots, key=len)
            first_slot += len(runs) * stride
        return longest

    def count_blocks(self) -> PoolCounts:
        num_cached = len(self)
        total = max(self.num_blocks, num_cached)
        owned = round(min(self.usage, 1) * total)
        return PoolCounts(total - owned, owned, 0, 0, min(num_cached, total - owned))

    def build_map(self, wanted: MapBlocks, now: float) -> TierMap:
        """Map the cached blocks or, without events, draw the blocks of running requests as one range."""
        counts = self.count_blocks()

        def describe(slots: Sequence[int]) -> Columns:
            if not self.has_events:
                return Columns([CellState.OWNED * (slot < counts.owned) for slot in slots], [None] * len(slots))
            return self._describe_cached(slots, now)

        return build_map("engine", range(counts.total), describe, wanted)

    def _describe_cached(self, slots: Sequence[int], now: float) -> Columns:
        """Return the block map's columns, such as namespace and age, for ``slots``, which must be in ascending order."""
        namespaces: list[Namespace | None] = []
        ages: list[float] = []
        first_slot = 0
        for runs in self._list_runs():
            ends = first_slot + np.cumsum(self._list_sizes(runs))
            indices = np.searchsorted(ends, slots[len(ages) :], side="right")
            in_order = list(runs.by_key.values())
            found = [in_order[index] for index in indices[indices < len(ends)].tolist()]
            namespaces += [find_salt(run.salt_digest) for run in found]
            ages += [now - runs.clock_offset - run.stored_at for run in found]
            first_slot += len(runs) * self._get_stride(runs)
        num_empty = len(slots) - len(ages)
        states = [CellState.CACHED] * len(ages) + [CellState.EMPTY] * num_empty
        return Columns(states, namespaces + [None] * num_empty, ages + [0.0] * num_empty)

    def _list_runs(self) -> list[CachedRuns]:
        return [each.runs for each in self.ranks or [self]]

    def _find_run(self, block: int) -> Run | None:
        return next(filter(None, (runs.find_run(block) for runs in self._list_runs())), None)

    def _get_stride(self, runs: CachedRuns) -> int:
        """Return how many of the engine's blocks one hash stands for."""
        return max(runs.block_tokens, 1) if self.block_tokens == 1 else 1

    def _list_sizes(self, runs: CachedRuns) -> list[int]:
        stride = self._get_stride(runs)
        return [len(run.hashes) // HASH_BYTES * stride for run in runs.by_key.values()]
