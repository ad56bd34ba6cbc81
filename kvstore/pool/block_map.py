"""Builds the dashboard's block map of a storage tier: a grid in which each cell summarizes a range of block slots.

The encoding is that of BlockMap in admin.proto. Pure (no I/O).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from itertools import repeat
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from kvferry.keys import BlockKey, Namespace, get_tenant
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.holds import Block
from kvferry.stored import MapBlocks, TierMap
from kvferry.types import BlockState

S = TypeVar("S")

MAX_CELLS = 8192
"""The maximum number of cells in the dashboard's block map, and of slots that it samples.

Its cost is thus independent of the tier's size.
"""

DEFAULT_CELLS = 256
_SAMPLES_PER_CELL = 8
_UNKNOWN = 255


class CellState(IntEnum):
    """The state of a block slot in the dashboard's block map. A cell that covers several slots shows their highest state."""

    EMPTY = 0
    CACHED = 1
    PINNED = 2
    LEASED = 3
    OWNED = 4
    QUARANTINED = 5


_HELD_STATES: dict[BlockState, int] = {state: CellState[state.name] for state in BlockState if state is not BlockState.FREE}


@dataclass(frozen=True, slots=True)
class Columns:
    """The properties of the block slots that the dashboard's block map samples, as one sequence per property.

    A sequence is empty if the storage tier does not record that property.
    """

    states: Sequence[int]
    namespaces: Sequence[Namespace | None]
    idle_seconds: Sequence[float] = ()
    hits: Sequence[int] = ()
    keys: Iterable[BlockKey | None] = ()


def describe_blocks(blocks: Sequence[Block], now: float) -> Columns:
    """Return the state, namespace, idle time, hits and key of blocks in host memory, for the dashboard's block map."""
    read = partial(blocks[0].read_column if blocks else Block.read_column, blocks)
    keys = read("key")
    states = read("state")
    free = BlockState.FREE
    pinned = CellState.PINNED
    cached = CellState.CACHED
    if_free = [pinned if pin else cached if key else 0 for pin, key in zip(read("pin"), keys, strict=True)]
    return Columns(
        [cell if state is free else _HELD_STATES[state] for state, cell in zip(states, if_free, strict=True)],
        read("namespace"),
        [now - used_at if state is free else 0.0 for state, used_at in zip(states, read("used_at"), strict=True)],
        read("hits"),
        keys,
    )


def describe_records(records: Sequence[Record | None], tenants: Mapping[int, Namespace]) -> Columns:
    """Return the state, tenant and key of disk slots, for the dashboard's block map. ``tenants`` maps tenant IDs to names."""
    return Columns(
        [CellState.CACHED if each else CellState.EMPTY for each in records],
        [tenants.get(each.tenant) if each else None for each in records],
        keys=(each.key if each else None for each in records),
    )


def build_map(tier: str, slots: Sequence[S], describe: Callable[[Sequence[S]], Columns], wanted: MapBlocks) -> TierMap:
    """Summarize a tier's block ``slots`` as the cells of the dashboard's block map.

    ``wanted`` gives the range of slots, which is clipped to those that exist, and the maximum number of cells.
    """
    end = min(wanted.end or len(slots), len(slots))
    start = min(wanted.start, end)
    if start == end:
        return TierMap(tier, len(slots), start, end, 1)
    max_cells = min(wanted.max_cells or DEFAULT_CELLS, MAX_CELLS)
    per_cell = math.ceil((end - start) / max_cells)
    # Each cell of the dashboard's map summarizes per_cell block slots, of which only a sample is examined. The sampling stride
    # never exceeds per_cell, so every full cell gets a sample.
    stride = math.ceil((end - start) / min(_SAMPLES_PER_CELL * max_cells, MAX_CELLS))
    start_of_last = start + (end - start - 1) // per_cell * per_cell
    positions = np.arange(start, end, stride)
    sample = slots[start:end:stride]
    # Each cell of the dashboard's map of the pool summarizes a range of blocks by sampling them. The last range can be so short
    # that the sampling missed it. In that case, sample its first block.
    if positions[-1] < start_of_last:
        positions = np.append(positions, start_of_last)
        sample = [*sample, slots[start_of_last]]
    columns = describe(sample)
    cells = (positions - start) // per_cell
    firsts = np.flatnonzero(np.diff(cells, prepend=-1))
    states = np.frombuffer(bytes(columns.states), np.uint8)
    is_used = states > CellState.EMPTY

    def reduce_on_log_scale(values: Sequence[float], combine: np.ufunc) -> bytes:
        combined = combine.reduceat(np.where(is_used, np.array(values or np.nan, float), np.nan), firsts)
        scaled = np.round(8 * np.log2(1 + combined.clip(0))).clip(max=_UNKNOWN - 1)
        return bytes(np.nan_to_num(scaled, nan=_UNKNOWN).astype(np.uint8))

    tenants, tenant_index = _find_dominant_tenants(columns.namespaces, cells, is_used)
    return TierMap(
        tier=tier,
        num_blocks=len(slots),
        start=start,
        end=end,
        blocks_per_cell=per_cell,
        fill=np.ceil(255 * np.bincount(cells, is_used) / np.bincount(cells)).astype(np.uint8).tobytes(),
        state=np.maximum.reduceat(states, firsts).tobytes(),
        tenant_index=tenant_index,
        age=reduce_on_log_scale(columns.idle_seconds, np.fmin),
        heat=reduce_on_log_scale(columns.hits, np.fmax),
        tenants=tenants,
        keys=tuple(key.hex() if key else "" for key in columns.keys) if wanted.with_keys and per_cell == 1 else (),
    )


def merge_slots(slots: Iterable[int]) -> list[range]:
    """Return the fewest ranges that cover exactly ``slots``, in ascending order."""
    ranges: list[range] = []
    for slot in sorted(set(slots)):
        ranges.append(range(ranges.pop().start if ranges and ranges[-1].stop == slot else slot, slot + 1))
    return ranges


def _find_dominant_tenants(
    namespaces: Sequence[Namespace | None], cells: npt.NDArray[np.intp], is_used: npt.NDArray[np.bool_]
) -> tuple[tuple[str, ...], bytes]:
    """Return the tenants that own the most slots in some cell of the block map, and each cell's index into that list."""
    tenant_of = {each: get_tenant(each) for each in set(namespaces) if each is not None}
    names = sorted(set(tenant_of.values()))[:_UNKNOWN]
    index_of = {name: index for index, name in enumerate(names)}
    codes: dict[Namespace | None, int] = {each: index_of.get(tenant, _UNKNOWN) for each, tenant in tenant_of.items()}
    indices = np.frombuffer(bytes(map(codes.get, namespaces, repeat(_UNKNOWN))), np.uint8)
    is_known = is_used & (indices != _UNKNOWN)
    width = len(names) + 1
    votes = np.bincount((cells * width + indices)[is_known], minlength=(cells[-1] + 1) * width).reshape(-1, width)
    has_tenant = votes.any(axis=1)
    winners = votes.argmax(axis=1)
    shown = np.unique(winners[has_tenant])
    renumbered = np.where(has_tenant, np.searchsorted(shown, winners), _UNKNOWN)
    return tuple(names[index] for index in shown), renumbered.astype(np.uint8).tobytes()
