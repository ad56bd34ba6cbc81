"""What the router knows about the KV cache of an engine that allocates its own blocks. Backends fill it in. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

from kvferry.keys import Namespace
from kvferry.kvstore.pool.block_map import CellState, Columns, build_map
from kvferry.stored import MapBlocks, TierMap
from kvferry.transfer.prefix_hashes import hash_blocks, shorten_hash
from kvferry.types import PoolCounts

__all__ = ["EngineCache", "PromptTotals", "hash_blocks"]


@dataclass(frozen=True, slots=True)
class PromptTotals:
    """The prompt tokens that an engine has prefilled or found in caches since it started.

    Attributes:
        reporter: The engine's URL.
        saved: The tokens that it did not compute, by "engine" and :data:`kvferry.stored.STORE_SOURCES`.
        token_seconds: Its prefill time per token, or 0 if unknown.
        num_stored_tokens: Further tokens that it did not compute, which came from some tier of the store.
    """

    reporter: str
    num_tokens: int
    saved: Mapping[str, int]
    token_seconds: float
    num_stored_tokens: int = 0


class EngineCache:
    """The cached blocks by their :func:`hash_blocks` hash. Engines do not publish block IDs, so slots are assigned here.

    Attributes:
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
        self.num_blocks = self.block_tokens = 0
        self.usage = 0.0
        self.has_events = False
        self.totals: PromptTotals | None = None
        self.lacks_totals = ""
        self.wants_totals = False
        self.clear()

    def __len__(self) -> int:
        return len(self._slot_of)

    def __contains__(self, block: int) -> bool:
        return block in self._slot_of

    def clear(self) -> None:
        self._by_engine_hash: dict[int, int] = {}
        self._slot_of: dict[int, int] = {}
        self._contents: dict[int, tuple[Namespace | None, float]] = {}  # By slot: the namespace if known, and when it was stored.
        self._free: list[int] = []

    def translate(self, engine_hash: int | bytes) -> int | None:
        """Return the router's hash of a cached block, given the engine's."""
        return self._by_engine_hash.get(shorten_hash(engine_hash))

    def get_namespace(self, block: int) -> Namespace | None:
        return self._contents[self._slot_of[block]][0] if block in self._slot_of else None

    def add(self, engine_hashes: Sequence[int | bytes], blocks: Sequence[int], namespace: Namespace | None, now: float) -> None:
        self._by_engine_hash.update(zip(map(shorten_hash, engine_hashes), blocks, strict=True))
        content = namespace, now
        for block in blocks:
            if block not in self._slot_of:
                self._slot_of[block] = self._free.pop() if self._free else len(self._slot_of)
            self._contents[self._slot_of[block]] = content

    def remove(self, engine_hashes: Iterable[int | bytes]) -> None:
        for each in engine_hashes:
            if (block := self._by_engine_hash.pop(shorten_hash(each), None)) is not None and block in self._slot_of:
                self._free.append(self._slot_of.pop(block))
                del self._contents[self._free[-1]]

    def find_slots(self, blocks: Iterable[int]) -> list[int]:
        """Return the slots of the leading blocks that are cached."""
        return [self._slot_of[block] for block in takewhile(self._slot_of.__contains__, blocks)]

    def count_blocks(self) -> PoolCounts:
        total = max(self.num_blocks, len(self._slot_of) + len(self._free))
        owned = round(min(self.usage, 1) * total)
        return PoolCounts(total - owned, owned, 0, 0, min(len(self), total - owned))

    def build_map(self, wanted: MapBlocks, now: float) -> TierMap:
        """Map the cached blocks or, without events, draw the blocks of running requests as one range."""
        counts = self.count_blocks()

        def describe(slots: Sequence[int]) -> Columns:
            if not self.has_events:
                return Columns([CellState.OWNED * (slot < counts.owned) for slot in slots], [None] * len(slots))
            contents = list(map(self._contents.get, slots))
            return Columns(
                [CellState.CACHED if each else 0 for each in contents],
                [each[0] if each else None for each in contents],
                [now - each[1] if each else 0.0 for each in contents],
            )

        return build_map("engine", range(counts.total), describe, wanted)
