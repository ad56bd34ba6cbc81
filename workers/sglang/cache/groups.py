"""Describes SGLang's buffers as *cache groups*, sets of arrays that share a block table: one for KV, one per kind of state.

A buffer whose sharding is not known here is handed off only between equal tensor-parallel sizes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import Any, NamedTuple, TypeVar

import numpy as np

from kvferry.errors import ConfigError
from kvferry.workers.client import CacheArray, CacheGroup
from kvferry.workers.device.pages import Indices
from kvferry.workers.sglang.cache.buffers import Buffer, Entry
from kvferry.workers.sglang.compat.disaggregation import MHATokenToKVPool, list_tail_slots

H = TypeVar("H", bound=Hashable)


class State(Enum):
    """How a kind of SGLang buffer is indexed and sharded. ``PAGES`` is the ordinary case, which is treated like KV pages."""

    PAGES = auto()
    WINDOW = auto()
    """Sliding-window KV. The prefill side may send more leading pages than the decode side keeps."""
    RECURRENT = auto()
    """A recurrent state, such as Mamba's. SGLang reports how it is sharded across ranks."""
    TAIL = auto()
    """A circular buffer in which sparse attention (DSA) keeps a request's latest tokens. Its size can vary by instance."""
    REPLICATED = auto()


STATES = {
    "mamba": State.RECURRENT,
    "swa": State.WINDOW,
    "block_scale_swa": State.WINDOW,
    "dsa_tail": State.TAIL,
    **dict.fromkeys(("kv", "dsa", "block_scale", "minimax_dense_kv", "swa_ring", "c128_state", "dsv4_c128"), State.PAGES),
    **dict.fromkeys(("qsa_pending", "qsa_compressed", "minimax_index_k"), State.REPLICATED),
    **dict.fromkeys(("draft_ring", "corrector_ring", "request_row"), State.REPLICATED),
}
"""How each kind of buffer is indexed and sharded, by the name of SGLang's ``StateType``."""

_WITH_PREFIX = {"qsa_compressed", "minimax_dense_kv"}


class Geometry(NamedTuple):
    """Model geometry that cannot be inferred from the KV buffers. The head counts are those of the whole target model."""

    page_size: int
    tp_size: int
    is_latent: bool
    num_heads: int
    num_window_heads: int
    has_paged_ring: bool = False


class Groups:
    """Arranges SGLang's buffers (``entries``) for hand-offs into cache groups, which are sets of arrays with one block table.

    ``gather`` is an all-gather over the pipeline stages.

    Groups and arrays are sorted by names that do not depend on the stage, so they have the same order at every pipeline size.

    Attributes:
        num_shards: The largest number of tensor-parallel shards, such as KV heads, in any array. It is 0 if the sharding of any
            array is unknown.
        rewrites_prefix: Whether a hand-off also writes blocks of the prefix that the decode side has already cached.
        has_only_attention: Whether all groups are plain K and V, of full attention or a sliding window.
        dtypes: A string that lists the buffers' dtypes on all stages. Peers compare it, because the arrays are raw bytes.

    Raises:
        ConfigError: A state type is unknown, or a buffer's layer is unknown under pipeline parallelism.
    """

    def __init__(self, entries: Sequence[Entry], geometry: Geometry, gather: Callable[[Any], list[Any]]) -> None:
        self._names = list(_number(entry.kind for entry in entries))
        held = {name: _name_arrays(entry, geometry) for name, entry in zip(self._names, entries, strict=True)}
        stages = gather({name: {key: _empty(each) for key, each in arrays.items()} for name, arrays in held.items()})
        if len(stages) > 1 and any(each.layer is None and not each.origin.is_draft for e in entries for each in e.buffers):
            raise ConfigError("the kvferry transfer backend does not support pipeline parallelism with this KV pool")
        merged: dict[tuple[str, int], dict[Any, CacheArray]] = {}
        for stage in (*stages, held):
            for name, arrays in stage.items():
                merged.setdefault(name, {}).update(arrays)
        self._order = sorted(merged, key=lambda name: (name[0] != "kv", name))
        self.groups = [
            CacheGroup([each for _, each in sorted(merged[name].items())], is_window=STATES[name[0]] is State.WINDOW)
            for name in self._order
        ]
        self.rewrites_prefix = any(kind in _WITH_PREFIX for kind, _ in self._order)
        self.has_only_attention = all(
            entry.kind in ("kv", "swa") and isinstance(each.origin.pool, MHATokenToKVPool)
            for entry in entries
            for each in entry.buffers
        )
        sharded = [each.tp_sizes for group in self.groups for each in group.arrays if not each.is_replicated]
        self.num_shards = max(map(max, sharded), default=1) if all(sharded) else 0
        dtypes = gather({_name_dtype(entry.kind, each) for entry in entries for each in entry.buffers})
        self.dtypes = ", ".join(sorted(set().union(*dtypes)))

    def list_state_blocks(self, state_indices: Sequence[Any] | None) -> list[Indices]:
        """Return a request's block table for each extra cache group, such as sliding-window KV or recurrent state.

        ``state_indices`` is SGLang's list of the request's positions in those caches.
        """
        payloads = dict(zip(self._names[1:], state_indices or (), strict=False))
        tables = []
        for name in self._order[1:]:
            payload = payloads.get(name)
            parts = () if payload is None else payload if isinstance(payload, list) else [payload]
            table = np.concatenate([np.empty(0, np.int64), *(np.asarray(part, np.int64).ravel() for part in parts)])
            tables.append(list_tail_slots(table.tolist()) if STATES[name[0]] is State.TAIL else table)
        return tables


def describe_arrays(entry: Entry, geometry: Geometry) -> list[CacheArray]:
    """Return a byte view and the TP sharding of each buffer in ``entry``, a group of SGLang's KV or state buffers.

    Raises ConfigError if kvferry does not support the group's SGLang ``StateType``.
    """
    if (state := STATES.get(entry.kind)) is None:
        raise ConfigError(f"the kvferry transfer backend does not support {entry.kind} state", hint="Upgrade kvferry.")
    if state is State.RECURRENT:
        has_sections = any(each.slicing.sections for each in entry.buffers)
        return [_shard_recurrent(each, geometry.tp_size, has_sections) for each in entry.buffers]
    # If SGLang keeps the draft model's circular KV buffer in pages, each TP rank holds only its own heads. The buffer must then
    # not be described as identical on all ranks.
    if entry.kind == "draft_ring" and geometry.has_paged_ring:
        return [CacheArray(each.items) for each in entry.buffers]
    return [_shard(state, each, geometry) for each in entry.buffers]


def _shard_recurrent(buffer: Buffer, tp_size: int, has_sections: bool) -> CacheArray:
    """Describe how a recurrent state is sharded.

    The sharding is unknown unless SGLang lists the sections of the convolution's channels, which it does not do for Mamba-2.
    """
    items = buffer.items
    (size, num_rows, sections) = buffer.slicing
    if size and has_sections and sum(sizes := sections or [size * tp_size]) == size * tp_size:
        return CacheArray(items.view(len(items), num_rows or 1, size, -1), tp_axis=2, tp_sizes=sizes)
    return CacheArray(items, is_replicated=size == 0)


def _shard(state: State, buffer: Buffer, geometry: Geometry) -> CacheArray:
    items = buffer.items
    tensor = buffer.origin.tensor
    pool = buffer.origin.pool
    if state is State.TAIL:
        items = items.view(len(items) * tensor.shape[1], -1)
    if state is State.REPLICATED or not isinstance(pool, MHATokenToKVPool):
        return CacheArray(items, is_replicated=state is State.REPLICATED or geometry.is_latent)
    is_plain = type(pool) is MHATokenToKVPool and pool.kv_cache_layout == "nhd"
    if not (is_plain and tensor.ndim == 3 and items.shape[1] == geometry.page_size * tensor[0].nbytes):
        return CacheArray(items)
    num_held = tensor.shape[1]
    num_heads = tensor.shape[1] * geometry.tp_size
    # If each rank has one KV head, several ranks may hold copies of the same head. Multiplying by the TP size would then
    # overcount the heads, so use the model's head count.
    if num_held == 1 and geometry.tp_size > 1:
        num_heads = geometry.num_window_heads if state is State.WINDOW else geometry.num_heads
        if buffer.origin.is_draft or geometry.tp_size % num_heads:
            return CacheArray(items)
    return CacheArray(items.view(len(items), geometry.page_size, num_held, -1), tp_axis=2, tp_sizes=(num_heads,))


def _name_arrays(entry: Entry, geometry: Geometry) -> dict[tuple[tuple[bool, int], int], CacheArray]:
    layers = [(True, 0) if each.origin.is_draft else (False, each.layer or 0) for each in entry.buffers]
    return dict(zip(_number(layers), describe_arrays(entry, geometry), strict=True))


def _name_dtype(kind: str, buffer: Buffer) -> str:
    """Return a label of a buffer's kind and dtype, such as "mamba temporal float32", for the hand-off's compatibility check.

    For a recurrent state it includes the tensor's name, because each such tensor has its own dtype setting.
    """
    owner = f"draft {kind}" if buffer.origin.is_draft else kind
    field = f" {buffer.origin.field}" if STATES[kind] is State.RECURRENT else ""
    return f"{owner}{field} {str(buffer.dtype).removeprefix('torch.')}"


def _number(values: Iterable[H]) -> Iterator[tuple[H, int]]:
    """Yield each value together with the number of times that it has occurred before."""
    counts = Counter[H]()
    for value in values:
        yield value, counts[value]
        counts[value] += 1


def _empty(described: CacheArray) -> CacheArray:
    """Return a copy of the cache array ``described`` that has zero blocks.

    A pipeline stage uses it as a placeholder for a layer that another stage holds.
    """
    return replace(described, array=np.empty((0, *described.array.shape[1:]), np.uint8))
