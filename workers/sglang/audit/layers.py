"""Locates a prompt's KV and states in each buffer that SGLang hands off.

Audit results are compared between instances of different parallel sizes, so layers and heads have model-wide numbers.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from kvferry.errors import ConfigError
from kvferry.workers.client import CacheArray
from kvferry.workers.device.small_copies import upload
from kvferry.workers.sglang.audit.rows import Format, find_format
from kvferry.workers.sglang.cache.buffers import Buffer, Entry
from kvferry.workers.sglang.cache.groups import Geometry, describe_arrays
from kvferry.workers.withdrawal.pages import flag_non_finite

_WINDOWS = ("swa", "block_scale_swa")
_PAGED = ("kv", "dsa", "block_scale", "minimax_dense_kv", "minimax_index_k", "qsa_compressed", *_WINDOWS)
_DRAFT_RINGS = ("draft_ring", "corrector_ring")
_GROUPS = {"keys": "attention", "values": "attention", "latent": "attention"}


class Prompt(NamedTuple):
    """A prompt's location in SGLang's pools: each token's KV slot, the ``req_to_token`` row, and the recurrent state's slot."""

    tokens: Sequence[int]
    slots: torch.Tensor
    row: int
    state_slot: int | torch.Tensor


class Address(NamedTuple):
    """Maps a prompt's token positions to the rows of a KV buffer that has one row for every ``ratio`` tokens.

    Attributes:
        find_first: Given a prompt's length, returns the position of the first token that is certain to be still in the buffer.
        locate: Given a prompt and token positions, returns their row indices in the buffer.
        is_window: Whether this is sliding-window KV, whose old pages are freed as the request decodes.
        is_ring: Whether this is a circular buffer, whose rows are overwritten as the request decodes. Hand-offs copy such
            buffers, but the store may not.
    """

    ratio: int
    find_first: Callable[[int], int]
    locate: Callable[[Prompt, torch.Tensor], torch.Tensor]
    is_window: bool = False
    is_ring: bool = False


@dataclass(frozen=True, slots=True)
class TokenLayer:
    """One layer's buffer of per-token KV. ``group`` names its kind in audit reports, such as "window attention"."""

    group: str
    layer: str
    name: str
    first_head: int
    format: Format
    address: Address
    is_draft: bool


@dataclass(frozen=True, slots=True)
class StateLayer:
    """One layer's buffer of per-request state, such as a Mamba state, which reflects the prompt up to its last token.

    Attributes:
        locate: Returns the indices along the buffer's first axis at which a prompt's state lies.
        dtype: The type of the state's values, or None if the audit only hashes them and does not compare a recomputation.
    """

    group: str
    layer: str
    name: str
    described: CacheArray
    locate: Callable[[Prompt], torch.Tensor]
    dtype: torch.dtype | None = None
    is_stored: bool = False


class Layers:
    """Describes each of a rank's KV and state buffers for the audit. The model's sliding window has ``window`` tokens.

    Attributes:
        skipped: The names of the target (non-draft) model's buffers that cannot be decoded to floats. The audit still hashes
            their bytes, but cannot compare them with a recomputation.

    Raises:
        ConfigError: The audit does not know how to find a prompt's data in one of the buffers.
    """

    def __init__(self, entries: Sequence[Entry], geometry: Geometry, window: int, tp_rank: int) -> None:
        self.tokens: list[TokenLayer] = []
        self.states: list[StateLayer] = []
        self.skipped: set[str] = set()
        self._geometry = geometry
        self._window = window
        self._tp_rank = tp_rank
        self._num_named = Counter[tuple[str, str]]()
        self._addresses: dict[object, Address] = {}
        for entry in entries:
            for buffer, described in zip(entry.buffers, describe_arrays(entry, geometry), strict=True):
                self._add(entry, buffer, described)
        # Recurrent states are hashed in this many equal parts. The number is divisible by every possible TP size, so that
        # instances of different TP sizes can be compared.
        self._num_state_heads = math.gcd(*(size for each in self.states if each.dtype for size in each.described.tp_sizes))

    def split_state(self, state: StateLayer, items: torch.Tensor) -> tuple[int, torch.Tensor]:
        """Split this rank's recurrent state into units that can be compared across TP sizes, which the audit calls heads.

        Returns the model-wide index of the rank's first head, and the state as ``[heads, bytes]``. If the state has several
        separately sharded sections, each head takes an equal slice of every section.
        """
        sizes = state.described.tp_sizes
        if not sizes:
            return 0 if state.described.is_replicated else self._tp_rank, items.reshape(1, -1)
        tp_size = self._geometry.tp_size
        num_heads = math.gcd(self._num_state_heads, *sizes) // tp_size
        sections = torch.split(items[0], [size // tp_size for size in sizes], 1)
        heads = [torch.unflatten(each, 1, (num_heads, -1)).transpose(0, 1).flatten(1) for each in sections]
        # Avoid the copy that torch.cat() would make if there is only one tensor to join, as for the large recurrent states.
        joined = torch.cat(heads, 1) if len(heads) > 1 else heads[0]
        return self._tp_rank * num_heads, joined

    def count_finite(self, prompt: Prompt) -> int:
        """Return how many of a prompt's leading tokens have no known NaN or infinity in their KV. This waits for the device.

        Only full attention is read, because a request may have freed its windows and has overwritten its states.
        """
        count = len(prompt.tokens)
        for layer in self.tokens:
            address = layer.address
            found = layer.format
            if found.decode is None or layer.is_draft or address.is_window or address.is_ring or count < address.ratio:
                continue
            positions = torch.arange(count // address.ratio, device=prompt.slots.device) * address.ratio
            row_bytes = found.num_heads * found.head_bytes
            flags = flag_non_finite(partial(_read_floats, found), address.locate(prompt, positions), row_bytes)
            if any(flags):
                count = (flags.index(True) + 1) * address.ratio - 1
        return count

    def _add(self, entry: Entry, buffer: Buffer, described: CacheArray) -> None:
        kind = entry.kind
        origin = buffer.origin
        if kind == "swa" and getattr(origin.holders[0], "request_window", None) is not None:
            # If SGLang's sliding-window pool has its ``request_window`` attribute set, SGLang recomputes that KV instead of
            # copying it. The audit then has no copy to check.
            return
        if kind.startswith("block_scale") and type(origin.holders[-1]).__name__ == "MHATokenToKVPoolMXFP8":
            # Do not audit the buffer of MXFP8 quantization scales separately. The audit reads them with the KV values that they
            # scale.
            return
        if kind == "mamba":
            self._add_recurrent(buffer, described)
        elif kind in _DRAFT_RINGS:
            self._add_items("draft ring", buffer, described, _locate_with(origin.holders[0].transfer_rows))
        elif kind == "request_row" or (kind == "qsa_pending" and _has_integers(buffer)):
            self._add_items("request state", buffer, described, _locate_with(lambda row, _: [row]))
        elif kind == "c128_state" and origin.holders[-2].online:
            self.skipped.add("compressor state")
            self._add_items("compressor state", buffer, described, _locate_with(origin.pool.request_state_transfer_indices))
        elif found := find_format(buffer):
            self._add_tokens(entry, buffer, described, found)
        elif kind in _PAGED:
            self._add_pages(entry, buffer, described)
        else:
            raise ConfigError(f"the audit does not know the format of {type(origin.holders[-1]).__name__}.{origin.field}")

    def _add_recurrent(self, buffer: Buffer, described: CacheArray) -> None:
        origin = buffer.origin
        has_values = not (origin.is_draft or _has_integers(buffer))
        group = "draft recurrent state" if origin.is_draft else "recurrent state"
        layer, name = self._name(buffer, described, "state" if has_values else origin.field)
        dtype = origin.tensor.dtype if has_values else None
        self.states.append(StateLayer(group, layer, name, described, _locate_state, dtype, is_stored=has_values))

    def _add_items(self, group: str, buffer: Buffer, described: CacheArray, locate: Callable[[Prompt], torch.Tensor]) -> None:
        described = CacheArray(buffer.items, is_replicated=described.is_replicated)
        self.states.append(StateLayer(group, *self._name(buffer, described, group), described, locate))

    def _add_pages(self, entry: Entry, buffer: Buffer, described: CacheArray) -> None:
        """Add a KV buffer of unknown format to the audit, which then hashes whole pages instead of single tokens.

        A prompt's last page changes with each new token, so it is snapshotted separately, like a recurrent state.
        """
        name = buffer.origin.field
        if not buffer.origin.is_draft:
            self.skipped.add(f"{type(buffer.origin.holders[-1]).__name__}.{name}")
        described = CacheArray(buffer.items, is_replicated=described.is_replicated)
        pages = buffer.items[:, None]
        self._add_tokens(entry, buffer, described, Format(name, 1, 1, pages.shape[2], lambda numbers: pages[numbers], None))
        locate = self.tokens[-1].address.locate

        def locate_last(prompt: Prompt) -> torch.Tensor:
            return locate(prompt, prompt.slots.new_full((1,), len(prompt.tokens) - 1))

        self._add_items("last page", buffer, described, locate_last)

    def _add_tokens(self, entry: Entry, buffer: Buffer, described: CacheArray, found: Format) -> None:
        is_draft = buffer.origin.is_draft
        if buffer.layer is None and not is_draft:
            raise ConfigError(f"the audit does not know the layers of {entry.kind} state")
        group = _GROUPS.get(found.name, found.name)
        name = found.name
        if entry.kind in (*_WINDOWS, "swa_ring"):
            group = f"window {group}"
            # Report a sliding window's MLA latent as "window latent". The same layer may also have a compressed latent, and the
            # audit's results for the two must not share a name.
            name = "window latent" if name == "latent" else name
        if buffer.origin.field == "kv_score":
            group = f"inputs of {buffer.origin.holders[-2].ratio}-token compressors"
        group = f"draft {group}" if is_draft else group
        tp_size = self._geometry.tp_size
        num_heads = described.tp_sizes[0] if described.tp_sizes else tp_size * found.num_heads
        first_head = 0 if described.is_replicated else self._tp_rank * num_heads // tp_size
        address = self._find_address(entry, buffer, found.per_item)
        # Layers of one kind share one Address object (the token-to-row mapping), so their row indices are computed only once.
        address = self._addresses.setdefault((id(entry), group, found.per_item), address)
        self.tokens.append(TokenLayer(group, *self._name(buffer, described, name), first_head, found, address, is_draft))

    def _name(self, buffer: Buffer, described: CacheArray, name: str) -> tuple[str, str]:
        """Return the layer name and tensor name under which a buffer's audit results are reported.

        Results of different instances are matched by these names, so they must stay the same across kvferry versions.
        """
        layer = "all layers" if buffer.layer is None else f"layer {buffer.layer}"
        if buffer.origin.is_draft:
            layer = f"draft layer {buffer.origin.position}"
        number = self._num_named[layer, name]
        self._num_named[layer, name] += 1
        if number or name == "state":
            name += f" {number}"
        if not (described.is_replicated or described.tp_sizes) and self._geometry.tp_size > 1:
            # The buffer's sharding is unknown, so put the TP size in its name. It is then compared only at equal TP sizes.
            name += f" at TP size {self._geometry.tp_size}"
        return layer, name

    def _find_address(self, entry: Entry, buffer: Buffer, per_item: int) -> Address:
        kind = entry.kind
        holders = buffer.origin.holders
        pool = buffer.origin.pool
        ratio = max(1, self._geometry.page_size // per_item)

        def in_window(num_tokens: int) -> int:
            return max(0, num_tokens - self._window)

        def pending(size: int) -> Callable[[int], int]:
            return lambda num_tokens: num_tokens - num_tokens % size

        def in_ring(size: int) -> Callable[..., Any]:
            return lambda prompt, positions: prompt.row * size + positions % size

        def in_window_pool(prompt: Prompt, positions: torch.Tensor) -> Any:
            return holders[0].translate_loc_from_full_to_swa(prompt.slots[positions].long()).long()

        def in_state_pool(prompt: Prompt, positions: torch.Tensor) -> Any:
            return holders[-2].translate_from_swa_loc_to_state_loc(in_window_pool(prompt, positions))

        if buffer.origin.field == "kv_score":
            locate = in_state_pool if kind == "swa" else in_ring(holders[-2].ring_size)
            return Address(1, pending(holders[-2].ratio), locate, is_ring=True)
        if kind in ("dsa_tail", "qsa_pending"):
            size = pool.index_kpool if kind == "dsa_tail" else pool.qsa_compress_ratio
            return Address(1, pending(size), in_ring(per_item), is_ring=True)
        if kind == "swa_ring":
            return Address(1, in_window, in_ring(pool.unified_swa_ring_size), is_ring=True)
        if kind in _WINDOWS:
            return Address(ratio, in_window, lambda *place: in_window_pool(*place) // ratio, is_window=True)
        return Address(ratio, lambda _: 0, lambda prompt, positions: prompt.slots[positions] // ratio)


def _read_floats(found: Format, rows: torch.Tensor) -> torch.Tensor:
    return cast("Callable[[torch.Tensor], torch.Tensor]", found.decode)(found.gather(rows))


def _has_integers(buffer: Buffer) -> bool:
    return buffer.origin.tensor.dtype in (torch.int32, torch.int64)


def _locate_state(prompt: Prompt) -> torch.Tensor:
    return torch.as_tensor(prompt.state_slot, device=prompt.slots.device).reshape(1)


def _locate_with(list_items: Callable[[int, int], Any]) -> Callable[[Prompt], torch.Tensor]:
    """Return a function that tells the KV audit which entries of an SGLang state buffer belong to a given prompt.

    ``list_items`` computes the entries' indices from the request's row in ``req_to_token`` and the prompt's length. The returned
    function uploads them to the device as a tensor.
    """
    return lambda prompt: upload(np.asarray(list_items(prompt.row, len(prompt.tokens)), np.int64), prompt.slots.device)
