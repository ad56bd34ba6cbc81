"""Finds the tensors behind the buffers that SGLang registers for hand-offs, of which it gives a backend only the addresses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Enum
from itertools import zip_longest
from typing import Any, NamedTuple

import numpy as np
import torch

from kvferry.errors import ConfigError

_MAX_DEPTH = 8


class Origin(NamedTuple):
    """Where SGLang keeps a tensor.

    Attributes:
        holders: The chain of objects that leads to the tensor. The last one has it in the attribute ``field``.
        position: The tensor's index in the innermost list that contains it.
    """

    tensor: torch.Tensor
    holders: tuple[Any, ...]
    field: str
    position: int
    is_draft: bool

    @property
    def pool(self) -> Any:
        """The innermost of SGLang's memory pools that contains the tensor, or None."""
        return next((each for each in reversed(self.holders) if hasattr(each, "get_contiguous_buf_infos")), None)


class Slicing(NamedTuple):
    """How tensor parallelism slices a recurrent state.

    One rank's state has the shape ``[num_rows, size, ...]``, where ``size`` counts its channels. The channel axis may concatenate
    sections that are sharded separately. ``sections`` has the unsharded channel count of each.
    """

    size: int | None = None
    num_rows: int | None = None
    sections: Sequence[int] | None = None


class Buffer(NamedTuple):
    """One buffer that SGLang registers for hand-offs, viewed as bytes ``[items, item_bytes]``.

    An item is SGLang's unit of transfer, such as a KV page or one request's state. ``layer`` is the model-wide index of the
    buffer's layer in the target (non-draft) model, or None if that is unknown.
    """

    items: torch.Tensor
    origin: Origin
    layer: int | None
    slicing: Slicing

    @property
    def dtype(self) -> Any:
        """The dtype of the buffer's values. It can differ from the tensor's, because SGLang keeps FP8 in uint8 tensors."""
        dtype = self.origin.tensor.dtype
        return getattr(self.origin.pool, "dtype", dtype) if dtype is torch.uint8 else dtype


class Entry(NamedTuple):
    """A group of SGLang's cache buffers that are indexed alike: a request has the same pages or slots in each of them.

    ``kind`` is "kv" for the main KV cache. Otherwise it is SGLang's ``StateType`` for the extra state that they hold.
    """

    kind: str
    buffers: list[Buffer]


def list_entries(args: Any, targets: Sequence[Any], drafts: Sequence[Any]) -> list[Entry]:
    """Return the buffers in SGLang's ``KVArgs``: first the KV pages, and then each kind of state.

    Their tensors are searched for in ``targets`` and ``drafts``, the pools of the target model and of the draft model.

    Raises:
        ConfigError: A buffer is in none of those objects.
    """
    origins = [*_walk(targets, (), "", 0, False, set(map(id, drafts))), *_walk(drafts, (), "", 0, True, set(map(id, targets)))]
    # Sort smaller tensors first, so that a per-layer view is preferred to a whole allocation at the same address. Only the view
    # reveals which layer a buffer belongs to.
    origins.sort(key=lambda each: each.tensor.nbytes)
    starts = np.array([each.tensor.data_ptr() for each in origins], np.uint64)

    def list_buffers(*columns: Sequence[Any]) -> Iterator[Buffer]:
        for index, (address, size, item_size, layer, *slicing) in enumerate(zip_longest(*columns)):
            if size and item_size:  # Skip buffers of size 0, which SGLang lists for layers that reuse another layer's KV.
                items, origin = _find(origins, starts, address, size // item_size, item_size)
                yield Buffer(items, origin, _find_layer(origin, index) if layer is None else layer, Slicing(*slicing))

    regions = args.state_data_ptrs, args.state_data_lens, args.state_item_lens, args.state_layer_ids
    slicings = args.state_dim_per_tensor, args.state_slice_outer_counts, args.state_conv_shard_groups
    states = zip(args.state_types, *regions, *slicings, strict=True)
    pages = Entry("kv", [*list_buffers(args.kv_data_ptrs, args.kv_data_lens, args.kv_item_lens, args.kv_layer_ids)])
    return [pages, *(Entry(kind.value, [*list_buffers(*columns)]) for kind, *columns in states)]


def _find(origins: Sequence[Origin], starts: Any, address: int, num_items: int, item_size: int) -> tuple[torch.Tensor, Origin]:
    """Find the tensor that contains the buffer at ``address``, preferring the one that starts closest to it.

    Returns the buffer as bytes ``[num_items, item_size]``, and the tensor's entry in ``origins``.
    """
    candidates = np.flatnonzero(starts <= np.uint64(address))
    for index in candidates[np.argsort(np.uint64(address) - starts[candidates], kind="stable")]:
        tensor = origins[index].tensor
        storage = tensor.untyped_storage()
        if address + num_items * item_size <= storage.data_ptr() + storage.nbytes():
            items = tensor.new_empty(0, dtype=torch.uint8)
            return items.set_(storage, address - storage.data_ptr(), (num_items, item_size)), origins[index]
    raise ConfigError("the kvferry transfer backend cannot find a buffer that SGLang registers", hint="Upgrade kvferry.")


def _find_layer(origin: Origin, index: int) -> int | None:
    """Infer the model layer of a buffer for which SGLang lists none. ``index`` is its position among buffers of its kind."""
    pool = origin.pool
    position = origin.position
    if origin.is_draft:
        return None
    if hasattr(pool, "mamba_layer_ids"):
        return int(pool.get_state_layer_ids()[index])
    if hasattr(pool, "compression_ratios"):
        return _find_compressed_layer(origin)
    for holder in origin.holders:
        if hasattr(holder, "layers_mapping"):
            place = position, pool is holder.swa_kv_pool
            return next((layer for layer, each in holder.layers_mapping.items() if each == place), None)
    layers = next((each.model_layer_ids for each in reversed(origin.holders) if hasattr(each, "model_layer_ids")), ())
    return int(layers[position]) if position < len(layers) else None


def _find_compressed_layer(origin: Origin) -> int | None:
    """Return the model layer to which a DeepSeek V4 buffer belongs, or None if that is unknown.

    The layer is derived from the buffer's index in the SGLang list that holds it. A list of compressor states has an entry for
    every layer of the model, so the index is the layer. A compressed KV or indexer pool lists only the layers with its
    compression ratio, and any other list those of this pipeline stage. Their indices are translated through SGLang's
    ``layer_mapping``.
    """
    pool = origin.pool
    holder = origin.holders[-1]
    if origin.field == "kv_score":
        return origin.position
    layers = [(layer, each) for layer, each in enumerate(pool.layer_mapping) if each is not None]
    for ratio, each in [*pool.kv_pools.items(), *pool.index_pools.items()]:
        if each is holder:
            return next((layer for layer, item in layers if tuple(item[:2]) == (ratio, origin.position)), None)
    return layers[origin.position][0] if origin.position < len(layers) else None


def _walk(value: Any, holders: tuple[Any, ...], field: str, position: int, is_draft: bool, seen: set[int]) -> Iterator[Origin]:
    if id(value) in seen or len(holders) > _MAX_DEPTH:
        return
    if isinstance(value, torch.Tensor):
        if value.layout is torch.strided and value.numel():
            yield Origin(value, holders, field, position, is_draft)
    elif isinstance(value, list | tuple | dict):
        seen.add(id(value))
        for index, member in enumerate(list(value.values() if isinstance(value, dict) else value)):
            yield from _walk(member, holders, field, index, is_draft, seen)
    elif type(value).__module__.startswith("sglang.") and not isinstance(value, Enum | torch.nn.Module):
        seen.add(id(value))
        slots = [name for each in type(value).__mro__ for name in vars(each).get("__slots__", ())]
        members = getattr(value, "__dict__", {}) | {name: getattr(value, name, None) for name in slots}
        for name, member in members.items():
            yield from _walk(member, (*holders, value), name, position, is_draft, seen)
