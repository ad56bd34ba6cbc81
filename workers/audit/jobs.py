"""Spreads a rank's work for audits over the engine's steps.

A long prompt has gigabytes of KV on each rank. Each step thus launches only a few batches of kernels, and encodes only a few
results that have reached the host. Work is counted in units of roughly 0.2 ms instead of timed, so that all ranks keep pace.

The scheduler holds the blocks until all ranks have read them. A reset of vLLM's prefix cache cancels the audit instead, as does a
lack of memory on an SGLang decode instance. SGLang launches all remaining work in one step before a flush, pause, weight update
or retraction, and with pipeline or context parallelism also when the request ends.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import torch

from kvferry.common.protocol.audits import encode_record
from kvferry.common.protocol.page_digests import Digests
from kvferry.common.protocol.sketches import Part
from kvferry.workers.audit import projection
from kvferry.workers.audit.digests import Rows, Segment, list_segments, split_aligned
from kvferry.workers.device.small_copies import Download

log = logging.getLogger(__name__)

STEP_UNITS = 8.0
_ENCODED_BYTES_PER_UNIT = 16 << 10
_LAYER_UNITS = 0.25  # Describing one layer costs this many units of work.
_SEGMENT_UNITS = 4.0
_CHOSEN_BLOCKS_PER_UNIT = 32


class _Limits(NamedTuple):
    """The bytes that one batch reads, and those that count as a unit of work.

    A batch needs up to four times its size in free memory.
    """

    batch_bytes: int
    unit_bytes: int


_GPU_LIMITS = _Limits(8 << 20, 8 << 20)
_CPU_LIMITS = _Limits(512 << 10, 128 << 10)


@dataclass(frozen=True, slots=True)
class Pages:
    """The ``blocks`` of one layer to sketch, each with ``block_elements`` values. :class:`Part` describes the other attributes.

    Attributes:
        read: Returns the floats ``[blocks, heads, tensors, elements]`` of ``blocks[start:stop]``.
    """

    layer: str
    tensors: tuple[str, ...]
    first_head: int
    block_tokens: int
    blocks: tuple[int, ...]
    block_elements: int
    read: Callable[[int, int], torch.Tensor]


class _Result(NamedTuple):
    download: Download
    describe: Callable[..., Sequence[Part | Digests]]
    units: float


class Job:
    """One rank's work to digest and project one prompt's KV, which must stay unchanged until the job is done.

    Attributes:
        records: The encoded results so far, which the owner removes.
        obstacle: Why it has failed, if it has.
    """

    def __init__(self, rank: int, device: torch.device) -> None:
        self.records: deque[str] = deque()
        self.obstacle = ""
        self._rank = rank
        self._device = torch.device(device)
        self._limits = _CPU_LIMITS if self._device.type == "cpu" else _GPU_LIMITS
        # Each generator does a little work per iteration, and yields what that cost.
        self._work: deque[Iterator[float]] = deque()
        self._results: deque[_Result] = deque()

    @property
    def is_done(self) -> bool:
        return not (self._work or self._results)

    def digest(self, layers: Iterable[Rows]) -> None:
        self._work.append(self._digest(layers))

    def sketch(self, layers: Iterable[Pages]) -> None:
        self._work.append(self._sketch(layers))

    def finish(self) -> None:
        """Do all the work now, and wait for the device."""
        self.run(math.inf, waits=True)

    def launch(self) -> None:
        """Queue all remaining kernels without waiting for them. Later work on the same stream may then overwrite the KV."""
        self.run(math.inf)

    def run(self, units: float, *, waits: bool = False) -> float:
        """Work until the budget of ``units`` is spent or only device results are pending, and return the unspent budget.

        With ``waits``, also wait for those results.
        """
        try:
            with torch.inference_mode():  # Tensors that one step has created in inference mode can be updated only in that mode.
                return self._run(units, waits)
        except Exception as error:  # noqa: BLE001 - An audit must not end the engine, which may have no device memory left.
            self.fail(error)
            return 0

    def fail(self, error: Exception) -> None:
        log.error("could not sketch a prompt's KV", exc_info=error)
        self.abort(f"rank {self._rank} could not sketch the KV: {type(error).__name__}")

    def abort(self, obstacle: str) -> None:
        self.obstacle = obstacle
        self._work.clear()
        self._results.clear()
        self.records.clear()

    def _run(self, units: float, waits: bool) -> float:
        while units > 0 and not self.is_done:
            must_wait = waits and not self._work
            if self._results and (must_wait or self._results[0].download.is_ready):
                if units < min(self._results[0].units, STEP_UNITS):
                    return 0
                result = self._results.popleft()
                self.records.extend(map(encode_record, result.describe(self._rank, *result.download.wait())))
                units -= result.units
            elif not self._work:
                break
            elif (used := next(self._work[0], None)) is None:
                self._work.popleft()
            else:
                units -= used
        return units

    def _digest(self, layers: Iterable[Rows]) -> Iterator[float]:
        groups: dict[object, list[Rows]] = {}
        for layer in layers:
            if layer.rows:
                groups.setdefault(layer.extent, []).append(layer)
            yield _LAYER_UNITS
        for group in groups.values():
            for rows in list_segments(group[0]):
                yield from self._digest_segment(group, rows)

    def _digest_segment(self, layers: Sequence[Rows], rows: range) -> Iterator[float]:
        segment = Segment(layers, rows, self._device)
        yield _SEGMENT_UNITS
        for index, layer in enumerate(layers):
            row_bytes = layer.num_heads * layer.head_bytes
            for batch in split_aligned(rows, self._limits.batch_bytes // row_bytes):
                segment.add(index, batch)
                yield max(1, len(batch) * row_bytes / self._limits.unit_bytes)
        self._results.append(_Result(segment.download(), segment.describe, 1 + segment.nbytes / _ENCODED_BYTES_PER_UNIT))
        yield 1

    def _sketch(self, layers: Iterable[Pages]) -> Iterator[float]:
        blocks: tuple[int, ...] = ()
        for layer in layers:
            if layer.blocks != blocks:  # Sampling a new set of blocks also counts against the step's budget.
                blocks = layer.blocks
                yield len(blocks) / _CHOSEN_BLOCKS_PER_UNIT
            block_bytes = 4 * layer.block_elements
            batches = []
            for batch in split_aligned(range(len(layer.blocks)), self._limits.batch_bytes // block_bytes):
                batches.append(projection.project(layer.read(batch.start, batch.stop)))
                yield max(3, len(batch) * block_bytes / self._limits.unit_bytes)
            if batches:
                values = torch.cat(batches)
                units = len(layer.tensors) / 2 + values.nbytes / _ENCODED_BYTES_PER_UNIT
                self._results.append(_Result(Download(values), partial(_describe_parts, layer), units))


def _describe_parts(layer: Pages, rank: int, values: np.ndarray) -> list[Part]:
    return [
        Part(layer.layer, tensor, rank, layer.first_head, layer.block_tokens, layer.blocks, values[:, :, index])
        for index, tensor in enumerate(layer.tensors)
    ]


def advance(jobs: Iterable[Job]) -> None:
    """Do one step's work, in the order of ``jobs``. Call it on the stream that computes, so that it sees the step's KV."""
    units = STEP_UNITS
    for job in jobs:
        if units > 0 and not job.is_done:
            units = job.run(units)
