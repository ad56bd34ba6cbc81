"""Chooses which of a rank's KV an audit hashes exactly, and which it reduces to random projections.

The hashes (digests) compare a copy with its source, and cover all that a hand-off or the store copies. The projections compare KV
with a recomputation. They leave out a draft model's KV, which depends on sampled tokens. They are computed per block of 16
tokens, or per page if pages are larger.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import torch

from kvferry.common.protocol.sketches import Part
from kvferry.workers.audit.digests import Rows
from kvferry.workers.audit.jobs import Pages
from kvferry.workers.audit.projection import choose_blocks, derive_seed, project
from kvferry.workers.device.small_copies import upload
from kvferry.workers.sglang.audit.layers import Address, Layers, Prompt, StateLayer, TokenLayer
from kvferry.workers.sglang.audit.states import copy_states, stack_states
from kvferry.workers.sglang.cache.buffers import Entry
from kvferry.workers.sglang.cache.groups import Geometry

_MIN_BLOCK_TOKENS = 16
# A draft model with several multi-token prediction (MTP) layers rewrites its KV for a prompt's last tokens during decoding. The
# audit assumes that this affects at most this many tokens.
_NUM_REWRITTEN_DRAFT_ROWS = 16


@dataclass(frozen=True, slots=True)
class _Span:
    """A range of a prompt's KV ``rows`` in one layer. They are read from the snapshot ``copy`` if set, else from the KV pool."""

    layer: TokenLayer
    rows: range
    copy: torch.Tensor | None = None

    def read(self, prompt: Prompt, rows: torch.Tensor) -> torch.Tensor:
        if self.copy is not None:
            return self.copy.index_select(0, rows - self.rows.start)
        address = self.layer.address
        return self.layer.format.gather(address.locate(prompt, rows * address.ratio))

    def read_range(self, prompt: Prompt, start: int, stop: int) -> torch.Tensor:
        return self.read(prompt, torch.arange(start, stop, device=prompt.slots.device))


class Capture(NamedTuple):
    """A prompt's KV at one moment, with copies of whatever later steps may change."""

    prompt: Prompt
    spans: Sequence[_Span]
    states: Sequence[tuple[StateLayer, torch.Tensor]]
    is_arrival: bool = False


class Sketcher:
    """Reads a prompt's KV from SGLang's buffers for an audit, which checks that the KV is correct.

    The audit uses hashes to compare a copy with its source, and random projections to compare KV with a recomputation.

    Args:
        entries: SGLang's KV and state buffers.
        window: The sliding window's length in tokens.
        rank: The rank number to report with the results.

    Attributes:
        skipped: The names of the buffers that are only hashed, because they cannot be converted to floats. A draft model's
            buffers are not listed.

    Raises:
        ConfigError: The audit does not know how to find a prompt's data in one of the buffers.
    """

    def __init__(self, entries: Sequence[Entry], geometry: Geometry, window: int, tp_rank: int, rank: int) -> None:
        self._layers = Layers(entries, geometry, window, tp_rank)
        self._states = stack_states(self._layers.states)
        self._stored_states = stack_states(each for each in self._layers.states if each.is_stored)
        self._page_size = geometry.page_size
        self.block_tokens = max(geometry.page_size, _MIN_BLOCK_TOKENS)
        self.rank = rank
        self.skipped = tuple(sorted(self._layers.skipped))
        self.has_stored_states = bool(self._stored_states)

    def capture(self, prompt: Prompt, *, is_running: bool, num_locked: int = 0) -> Capture:
        """Snapshot a prompt's KV, copying the parts that later steps may change. This does not wait for the device.

        Args:
            is_running: Whether the request goes on to decode.
            num_locked: The number of the prompt's tokens that the request has locked in the radix cache. The sliding window that
                ends at that position stays allocated and is written to the store, so the snapshot covers it too.
        """

        @cache
        def locate(address: Address, rows: range) -> torch.Tensor:
            return address.locate(prompt, torch.arange(rows.start, rows.stop, device=prompt.slots.device) * address.ratio)

        num_tokens = len(prompt.tokens)
        window_end = num_locked if 0 <= num_tokens - num_locked <= self._page_size else num_tokens
        spans = []
        for layer in self._layers.tokens:
            address = layer.address
            first = address.find_first(window_end if address.is_window else num_tokens)
            rows = range(first // address.ratio, num_tokens // address.ratio)
            volatile = _select_volatile(layer, rows) if is_running else range(0)
            if stable := rows[: len(rows) - len(volatile)]:
                spans.append(_Span(layer, stable))
            if volatile:
                spans.append(_Span(layer, volatile, layer.format.gather(locate(address, volatile))))
        return Capture(prompt, spans, copy_states(prompt, self._states))

    def capture_stored_states(self, prompt: Prompt, *, is_arrival: bool) -> Capture:
        """Snapshot a prompt's recurrent states for an audit of the KV store.

        ``is_arrival`` is true if the states have just been loaded from the store, and false if they will be written to it.
        """
        return Capture(prompt, (), copy_states(prompt, self._stored_states), is_arrival)

    def list_rows(self, capture: Capture) -> Iterator[Rows]:
        """Yield a snapshot's KV and recurrent states layer by layer, so that a correctness audit can hash their bytes."""
        for span in capture.spans:
            layer = span.layer
            yield Rows(
                layer.group,
                layer.layer,
                (layer.name,),
                layer.first_head,
                layer.format.num_heads,
                span.rows,
                layer.format.head_bytes,
                partial(span.read_range, capture.prompt),
                row_tokens=layer.address.ratio,
                is_stored=not layer.address.is_ring,
            )
        for state, items in capture.states:
            first_head, heads = self._layers.split_state(state, items)
            yield Rows(
                state.group,
                state.layer,
                (state.name,),
                first_head,
                len(heads),
                range(len(capture.prompt.tokens))[-1:],
                heads.shape[1],
                partial(_read_only_row, heads),
                is_state=True,
                is_arrival=capture.is_arrival,
                is_stored=state.is_stored,
            )

    def list_pages(self, capture: Capture) -> Iterator[Pages]:
        """Yield a sample of each layer's KV blocks, and the recurrent states, for the audit to compare with a recomputation."""
        prompt = capture.prompt
        seed = derive_seed(prompt.tokens)
        for span in capture.spans:
            yield from self._sample_blocks(span, prompt, seed)
        blocks = ((len(prompt.tokens) - 1) // self.block_tokens,)
        for state, items in capture.states:
            if state.dtype is not None:
                first_head, heads = self._layers.split_state(state, items)
                values = heads.view(state.dtype)[:, None]
                read = partial(_read_only_row, values)
                yield Pages(state.layer, (state.name,), first_head, self.block_tokens, blocks, values.numel(), read)

    def sketch(self, prompt: Prompt) -> Iterator[Part]:
        """Yield a compact summary (a random projection) of each layer of a prompt's KV, for an audit to compare.

        Each summary is computed on the GPU, and the generator blocks until it is ready.
        """
        for each in self.list_pages(self.capture(prompt, is_running=False)):
            values = project(each.read(0, len(each.blocks)))[:, :, 0].cpu().numpy()
            yield Part(each.layer, each.tensors[0], self.rank, each.first_head, each.block_tokens, each.blocks, values)

    def _sample_blocks(self, span: _Span, prompt: Prompt, seed: int) -> Iterator[Pages]:
        layer = span.layer
        decode = layer.format.decode
        if decode is None or layer.is_draft:
            return
        size = self.block_tokens // layer.address.ratio
        first = layer.address.find_first(len(prompt.tokens)) // layer.address.ratio
        if first >= span.rows.stop:
            return
        blocks = choose_blocks(range(first // size, -(-span.rows.stop // size)), seed)

        def read(start: int, stop: int) -> torch.Tensor:
            rows = upload(np.array(blocks[start:stop])[:, None] * size + np.arange(size), prompt.slots.device)
            valid = rows.clamp(first, span.rows.stop - 1)
            values = torch.unflatten(decode(span.read(prompt, valid.flatten())), 0, rows.shape)
            values.masked_fill_((rows != valid)[..., None, None], 0)
            return values.transpose(1, 2).flatten(2)[:, :, None]

        max_elements = size * layer.format.num_heads * layer.format.head_bytes
        yield Pages(layer.layer, (layer.name,), layer.first_head, self.block_tokens, blocks, max_elements, read)


def _select_volatile(layer: TokenLayer, rows: range) -> range:
    """Return the trailing part of a layer's KV ``rows``, possibly all or none, that decoding may free or overwrite."""
    if layer.address.is_window or layer.address.is_ring:
        return rows
    return rows[-_NUM_REWRITTEN_DRAFT_ROWS:] if layer.is_draft else range(0)


def _read_only_row(row: torch.Tensor, *_: int) -> torch.Tensor:
    return row[None]
