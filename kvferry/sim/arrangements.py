"""The ways to deploy a number of GPUs, and the search for the highest rate that each kind sustains. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple

from kvferry.sim.balancer import LEAST_REQUESTS
from kvferry.sim.model.spec import ClusterSpec
from kvferry.sim.routing import Routing

CHUNK_SIZES = (256, 384, 512, 1024, 2048, 8192)
# The placements that are tried without disaggregation, and whether the router gets --tpot-objective.
_PLACEMENTS = (("auto", False), ("auto", True), ("prefix", False), ("load", False), (LEAST_REQUESTS, False))
# Rates are searched on a geometric grid with this ratio.
_RATE_STEP = 1.02
_FIRST_STRIDE = 4
_MAX_UPWARD_STRIDE = 16
# The search ends at this multiple or fraction of its first guess.
_MAX_FACTOR = 32


class Kind(Enum):
    AGGREGATED = "aggregated"
    SPLIT = "split"
    POOL = "pool"
    BALANCER = "balancer"


class Split(NamedTuple):
    num_prefills: int
    num_decodes: int


def list_splits(num_gpus: int, num_prefill_gpus: int, num_decode_gpus: int) -> list[Split]:
    """Return the splits into instances of these sizes that leave no room for another instance."""
    splits = []
    for num_prefills in range(1, (num_gpus - num_decode_gpus) // num_prefill_gpus + 1):
        num_decodes, num_unused = divmod(num_gpus - num_prefills * num_prefill_gpus, num_decode_gpus)
        if num_unused < num_prefill_gpus:
            splits.append(Split(num_prefills, num_decodes))
    return splits


@dataclass(frozen=True, slots=True, kw_only=True)
class Arrangement:
    """The instances' roles, with the settings that can be tuned for them.

    Attributes:
        max_batched_tokens: Per data-parallel rank.
        num_prefills: Those of a split. The other instances decode.
        has_objective: The router gets ``--tpot-objective``.
    """

    kind: Kind
    num_instances: int
    max_batched_tokens: int
    num_prefills: int = 0
    placement: str = "auto"
    has_objective: bool = False

    def build_cluster(self, base: ClusterSpec) -> ClusterSpec:
        """Return the cluster. Every instance has a store, whatever its role."""
        num_pooled = self.num_instances if self.kind is Kind.POOL else 0
        max_batched_tokens = base.engine.num_ranks * self.max_batched_tokens
        max_sequences = min(base.engine.max_sequences, max_batched_tokens)
        return replace(
            base,
            engine=replace(base.engine, max_batched_tokens=max_batched_tokens, max_sequences=max_sequences),
            num_prefills=self.num_prefills,
            num_decodes=self.num_instances - self.num_prefills - num_pooled,
            num_pooled=num_pooled,
            has_decode_stores=True,
        )

    def build_routing(self, base: Routing) -> Routing:
        return replace(base, policy=self.placement, has_objective=self.has_objective)

    def resize(self, split: Split) -> Arrangement:
        return replace(self, num_instances=sum(split), num_prefills=split.num_prefills)

    def list_neighbours(self, splits: Sequence[Split] = ()) -> Iterator[Arrangement]:
        """Yield the arrangements of the same kind that differ in one setting. Without ``splits``, instances are of one size."""
        if self.kind is Kind.SPLIT:
            splits = splits or list_splits(self.num_instances, 1, 1)
            index = splits.index(Split(self.num_prefills, self.num_instances - self.num_prefills))
            stride = max(1, (len(splits) + 1) // 16)
            for change in dict.fromkeys((stride, -stride, 1, -1)):
                if 0 <= index + change < len(splits):
                    yield self.resize(splits[index + change])
            yield replace(self, has_objective=not self.has_objective)
        elif self.kind is Kind.AGGREGATED:
            for size in sorted(CHUNK_SIZES, key=lambda each: abs(math.log(each / self.max_batched_tokens))):
                yield replace(self, max_batched_tokens=size)
            for placement, has_objective in _PLACEMENTS:
                yield replace(self, placement=placement, has_objective=has_objective)


def find_best(
    first: Arrangement, sustains: Callable[[Arrangement, float], bool], guess: float, splits: Sequence[Split] = ()
) -> tuple[Arrangement, float]:
    """Return the best arrangement that can be reached from ``first`` by changing one setting at a time, and its highest rate.

    The rate is 0 if even the lowest one that is tried fails.
    """
    max_level = round(math.log(_MAX_FACTOR, _RATE_STEP))

    def passes(arrangement: Arrangement, level: int) -> bool:
        return level <= max_level and sustains(arrangement, guess * _RATE_STEP**level)

    best = first
    level = _find_highest(lambda each: each < -max_level or passes(first, each), 0)
    level = max(level, -max_level - 1)
    tried = {first}
    while neighbour := next((each for each in best.list_neighbours(splits) if each not in tried), None):
        tried.add(neighbour)
        if passes(neighbour, level + 1):
            best = neighbour
            level = _find_highest(lambda each: passes(best, each), level + 1)  # noqa: B023 - it is called at once
    return best, guess * _RATE_STEP**level if level >= -max_level else 0.0


def _find_highest(passes: Callable[[int], bool], start: int) -> int:
    """Return a level that passes while the next one fails, by doubling strides from ``start`` and then bisecting."""
    stride = _FIRST_STRIDE
    if passes(start):
        low = start
        while passes(high := low + stride):
            low = high
            stride = min(2 * stride, _MAX_UPWARD_STRIDE)
    else:
        high = start
        while not passes(low := high - stride):
            high = low
            stride *= 2
    while high - low > 1:
        middle = (low + high) // 2
        if passes(middle):
            low = middle
        else:
            high = middle
    return low
