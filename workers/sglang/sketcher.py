"""Sketches one rank's part of a prompt: its KV, windows, index keys, pending rows and recurrent states.

A decode instance cannot compute a prompt, so its sketches are compared with a prefill instance's. Layers and heads are therefore
numbered across ranks, and blocks do not depend on the page size unless that is large.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from kvferry.common.protocol.sketches import Part
from kvferry.errors import ConfigError
from kvferry.workers.audit.projection import choose_blocks, derive_seed, project_blocks
from kvferry.workers.client import CacheArray
from kvferry.workers.sglang.buffers import Buffer, Entry
from kvferry.workers.sglang.groups import Geometry, describe_arrays
from kvferry.workers.sglang.rows import Rows, view_rows

__all__ = ["Prompt", "Sketcher"]

_MIN_BLOCK_TOKENS = 16


class Prompt(NamedTuple):
    """Where a request has its prompt: the slot of each token, its row in the request pool, and the slot of its states."""

    tokens: Sequence[int]
    slots: torch.Tensor
    row: int
    state_slot: int


class _Tokens(NamedTuple):
    """A buffer with a row for every ``ratio`` tokens.

    Attributes:
        find_first: Returns the first token that a prompt of this length is certain to have there.
        locate: Returns the rows of the tokens at these positions.
    """

    layer: str
    first_head: int
    rows: Rows
    ratio: int
    find_first: Callable[[int], int]
    locate: Callable[[Prompt, torch.Tensor], torch.Tensor]


class _State(NamedTuple):
    layer: str
    name: str
    described: CacheArray
    dtype: torch.dtype


class Sketcher:
    """Reads the target model's ``entries``, whose sliding window has ``window`` tokens. ``rank`` names it in findings.

    Raises:
        ConfigError: The format of a buffer is unknown.
    """

    def __init__(self, entries: Sequence[Entry], geometry: Geometry, window: int, tp_rank: int, rank: int) -> None:
        self.block_tokens = max(geometry.page_size, _MIN_BLOCK_TOKENS)
        self._geometry = geometry
        self._window = window
        self._tp_rank = tp_rank
        self._rank = rank
        self._tokens: list[_Tokens] = []
        self._states: list[_State] = []
        self._num_named = Counter[tuple[str, str]]()
        for entry in entries:
            for buffer, described in zip(entry.buffers, describe_arrays(entry, geometry), strict=True):
                if not _is_skipped(entry.kind, buffer):
                    self._add(entry.kind, buffer, described)
        # Every tensor-parallel size divides this number, and it does not depend on that size.
        self._num_state_heads = math.gcd(*(size for each in self._states for size in each.described.tp_sizes))

    def sketch(self, prompt: Prompt) -> Iterator[Part]:
        """Yield the parts. This waits for the device."""
        seed = derive_seed(prompt.tokens)
        for each in self._tokens:
            yield from self._sketch_tokens(each, prompt, seed)
        for state in self._states:
            yield self._sketch_state(state, prompt)

    def _add(self, kind: str, buffer: Buffer, described: CacheArray) -> None:
        if buffer.layer is None:
            raise ConfigError(f"the audit does not know the layers of {kind} state")
        layer, tp_size = f"layer {buffer.layer}", self._geometry.tp_size
        rows = None if kind == "mamba" else view_rows(buffer)
        name = "state" if rows is None else rows.name
        if name == "latent" and kind in ("swa", "swa_ring"):  # The layer may have a compressed one too.
            name = "window latent"
        number = self._num_named[layer, name]
        self._num_named[layer, name] += 1
        name += f" {number}" if number or rows is None else ""
        if not (described.is_replicated or described.tp_sizes) and tp_size > 1:
            name += f" at TP size {tp_size}"  # No rank of another size has the same part.
        if rows is None:
            self._states.append(_State(layer, name, described, buffer.origin.tensor.dtype))
            return
        num_heads = described.tp_sizes[0] if described.tp_sizes else tp_size * buffer.origin.tensor.shape[1]
        first_head = 0 if described.is_replicated else self._tp_rank * num_heads // tp_size
        self._tokens.append(_Tokens(layer, first_head, rows._replace(name=name), *self._address(kind, buffer, rows.per_item)))

    def _address(self, kind: str, buffer: Buffer, per_item: int) -> tuple[int, Callable[[int], int], Callable[..., Any]]:
        """Return the last three fields of :class:`_Tokens`."""
        holders, pool = buffer.origin.holders, buffer.origin.pool

        def in_window(num_tokens: int) -> int:
            return max(0, num_tokens - self._window)

        def pending(ratio: int) -> Callable[[int], int]:
            return lambda num_tokens: num_tokens - num_tokens % ratio

        def in_ring(size: int) -> Callable[..., Any]:
            return lambda prompt, positions: prompt.row * size + positions % size

        def in_window_pool(prompt: Prompt, positions: torch.Tensor) -> Any:
            return holders[0].translate_loc_from_full_to_swa(prompt.slots[positions]).long()

        if buffer.origin.field == "kv_score":
            state = holders[-2]
            if kind != "swa":
                return 1, pending(state.ratio), in_ring(state.ring_size)
            return 1, pending(state.ratio), lambda *place: state.translate_from_swa_loc_to_state_loc(in_window_pool(*place))
        if kind in ("dsa_tail", "qsa_pending"):
            return 1, pending(pool.index_kpool if kind == "dsa_tail" else pool.qsa_compress_ratio), in_ring(per_item)
        if kind in ("swa", "swa_ring"):
            return 1, in_window, in_window_pool if kind == "swa" else in_ring(pool.unified_swa_ring_size)
        ratio = self._geometry.page_size // per_item
        return ratio, lambda _: 0, lambda prompt, positions: prompt.slots[positions] // ratio

    def _sketch_tokens(self, tokens: _Tokens, prompt: Prompt, seed: int) -> Iterator[Part]:
        size, num_tokens = self.block_tokens, len(prompt.tokens)
        first, end = tokens.find_first(num_tokens), num_tokens - num_tokens % tokens.ratio

        def read(blocks: Sequence[int]) -> torch.Tensor:
            positions = (torch.tensor(blocks)[:, None] * size + torch.arange(0, size, tokens.ratio)).to(prompt.slots.device)
            valid = positions.clamp(first, end - tokens.ratio)
            rows = torch.unflatten(tokens.rows.read(tokens.locate(prompt, valid.flatten())), 0, positions.shape)
            return rows.masked_fill_((positions != valid)[..., None, None], 0).transpose(1, 2).flatten(2)

        if first < end:
            blocks = choose_blocks(range(first // size, -(-end // size)), seed)
            row_size = tokens.rows.read(prompt.slots.new_zeros(1)).numel()
            values = project_blocks(read, blocks, row_size * size // tokens.ratio)
            yield Part(tokens.layer, tokens.rows.name, self._rank, tokens.first_head, size, blocks, values)

    def _sketch_state(self, state: _State, prompt: Prompt) -> Part:
        """A head stands for an equal share of each section that the ranks divide."""
        described, tp_size = state.described, self._geometry.tp_size
        data = described.array[prompt.state_slot].view(state.dtype).float()
        if described.tp_sizes:
            sections = data.split([size // tp_size for size in described.tp_sizes], 1)
            shape = self._num_state_heads // tp_size, -1
            data = torch.cat([each.unflatten(1, shape).transpose(0, 1).flatten(1) for each in sections], 1)
        data = data if described.tp_sizes else data[None]
        first_head = 0 if described.is_replicated else self._tp_rank * len(data)
        blocks = ((len(prompt.tokens) - 1) // self.block_tokens,)
        values = project_blocks(lambda _: data[None], blocks, data.numel())
        return Part(state.layer, state.name, self._rank, first_head, self.block_tokens, blocks, values)


def _is_skipped(kind: str, buffer: Buffer) -> bool:
    """A wrong draft costs only speed, scales are read with their values, and SGLang rebuilds a replayed window inexactly."""
    tensor, holders, field, _, is_draft = buffer.origin
    if is_draft or kind.startswith("block_scale") or tensor.dtype in (torch.int32, torch.int64):
        return True
    is_replayed = kind == "swa" and getattr(holders[0], "request_window", None) is not None
    return is_replayed or (field == "kv_score" and bool(holders[-2].online))
