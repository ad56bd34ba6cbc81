"""Builds each collective's buffers, and the result that it must produce."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
import torch.distributed as dist

from kvferry.bench.collective.config import BenchCollectiveConfig, Collective
from kvferry.bench.collective.group import Group

Integers = npt.NDArray[np.int64]

# Buffers repeat a random pattern. Its length is prime, so that a misplaced chunk does not match.
_PERIOD = 4093
# bfloat16 represents all integers up to 256, so a sum of 64 values from 1 to 4 is exact in any order.
_MAX_VALUE = 256
_MAX_TERMS = 64


@dataclass(frozen=True, slots=True)
class Case:
    """One collective at one size. ``run`` turns ``output`` from ``initial`` into ``expected``. ``count`` is as in nccl-tests."""

    run: Callable[[], object]
    output: torch.Tensor
    initial: torch.Tensor | int
    expected: torch.Tensor
    count: int
    imbalance: float = 1.0

    def count_wrong(self) -> int:
        """Run the collective once, and return the number of wrong elements on this rank."""
        self.output[:] = self.initial
        self.run()
        return int(torch.count_nonzero(self.output != self.expected))


class CaseBuilder:
    def __init__(self, config: BenchCollectiveConfig, group: Group) -> None:
        self._config = config
        self._group = group
        self._dtype: torch.dtype = getattr(torch, config.dtype)

    def list_sizes(self, collective: Collective) -> list[int]:
        """Return the distinct sizes in bytes, after rounding to whole elements per peer or whole tokens."""
        config = self._config
        size = self._group.size
        units = {Collective.ALL_REDUCE: 1, Collective.ALL_GATHER: size, Collective.ALL_TO_ALL: size}
        unit = units.get(collective, config.top_k * config.hidden_size) * self._dtype.itemsize
        return sorted({max(1, nbytes // unit) * unit for nbytes in config.sizes})

    def build(self, collective: Collective, nbytes: int) -> Case:
        """Build the case for one of :meth:`list_sizes`. All ranks must call this together."""
        config = self._config
        group = self._group
        count = nbytes // self._dtype.itemsize
        match collective:
            case Collective.ALL_REDUCE:
                return self._build_all_reduce(count)
            case Collective.ALL_GATHER:
                return self._build_all_gather(count // group.size)
            case Collective.ALL_TO_ALL:
                return self._build_all_to_all(np.full((group.size, group.size), count // group.size))
            case Collective.MOE_DISPATCH | Collective.MOE_COMBINE:
                tokens = np.array(group.gather(self._route_tokens(count // (config.top_k * config.hidden_size))))
                return self._build_all_to_all(
                    config.hidden_size * (tokens if collective is Collective.MOE_DISPATCH else tokens.T)
                )

    def _build_all_reduce(self, count: int) -> Case:
        stride = math.ceil(self._group.size / _MAX_TERMS)
        terms = [
            (_draw(rank) % (_MAX_VALUE // _MAX_TERMS) + 1) * (np.arange(_PERIOD) % stride == rank % stride)
            for rank in range(self._group.size)
        ]
        initial = self._repeat(terms[self._group.rank], count)
        output = torch.zeros_like(initial)  # Repeated in-place sums of zeros do not overflow.
        return Case(partial(dist.all_reduce, output), output, initial, self._repeat(np.sum(terms, axis=0), count), count)

    def _build_all_gather(self, count: int) -> Case:
        parts = [self._repeat(_draw(rank), count) for rank in range(self._group.size)]
        expected = torch.cat(parts)
        output = torch.empty_like(expected)
        all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # its name in older releases
        return Case(partial(all_gather, output, parts[self._group.rank]), output, -1, expected, count)

    def _build_all_to_all(self, counts: Integers) -> Case:
        """``counts[i, j]`` is the number of elements that rank i sends to rank j."""
        rank = self._group.rank
        sent = counts[rank].tolist()
        received = counts[:, rank].tolist()
        source = torch.cat([self._repeat(_draw(rank, peer), count) for peer, count in enumerate(sent)])
        expected = torch.cat([self._repeat(_draw(peer, rank), count) for peer, count in enumerate(received)])
        output = torch.empty_like(expected)
        imbalance = float(max(counts.sum(0).max(), counts.sum(1).max()) / counts.sum(0).mean())
        run = partial(dist.all_to_all_single, output, source, received, sent)
        return Case(run, output, -1, expected, int(counts.mean()), imbalance)

    def _route_tokens(self, num_tokens: int) -> list[int]:
        """Choose distinct experts for each of this rank's tokens, and return the number of copies that go to each rank."""
        config = self._config
        group = self._group
        logits = -config.skew * np.log(np.random.default_rng(0).permutation(config.experts) + 1)
        rng = np.random.default_rng(group.rank + 1)
        counts = np.zeros(group.size, np.int64)
        for first in range(0, num_tokens, _PERIOD):  # in chunks, to bound the memory
            scores = logits + rng.gumbel(size=(min(_PERIOD, num_tokens - first), config.experts))
            experts = np.argpartition(scores, -config.top_k)[:, -config.top_k :]
            counts += np.bincount(experts.ravel() * group.size // config.experts, minlength=group.size)
        return list(map(int, counts))

    def _repeat(self, pattern: Integers, count: int) -> torch.Tensor:
        return torch.from_numpy(pattern).to(self._group.device, self._dtype).repeat(math.ceil(count / _PERIOD))[:count]


def _draw(*seed: int) -> Integers:
    return np.random.default_rng(seed).integers(_MAX_VALUE, size=_PERIOD)
