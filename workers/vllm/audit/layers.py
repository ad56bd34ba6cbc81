"""Reads a rank's KV pages for audits.

For exact hashes, it reads bytes in an order that no sharding or page layout affects. For comparisons with a recomputation, it
reads floats.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import compress
from math import prod

import numpy as np
import torch

from kvferry.workers.audit.digests import Rows
from kvferry.workers.audit.jobs import Pages
from kvferry.workers.audit.projection import choose_blocks
from kvferry.workers.device.small_copies import upload
from kvferry.workers.handoff.packing import Part, find_held_shards
from kvferry.workers.vllm.audit.spans import is_stored
from kvferry.workers.vllm.cache.format import LayerCache
from kvferry.workers.vllm.cache.rank import read_layers, read_shards
from kvferry.workers.vllm.compat import audit as compat
from kvferry.workers.vllm.compat.caches import CacheGroup, is_latent, read_cache_groups
from kvferry.workers.vllm.compat.types import KVCacheConfig, VllmConfig
from kvferry.workers.vllm.identity.fingerprint import has_plain_pages
from kvferry.workers.vllm.messages.audit import Purpose, Span
from kvferry.workers.vllm.topology import Sharding, Topology
from kvferry.workers.withdrawal.pages import flag_non_finite


class SpanPages:
    """Gives an audit access to the KV pages of one token range in several ``layers``.

    The layers use the same block IDs, so those are uploaded to the device only once.
    """

    def __init__(self, span: Span, layers: Sequence[Layer]) -> None:
        self.span = span
        self.layers = layers
        self._copies: dict[Layer, torch.Tensor] = {}
        self._samples: dict[range, torch.Tensor] = {}

    def copy(self) -> None:
        """Snapshot the audited KV pages on the current device stream, before later kernels overwrite them."""
        for layer in self.layers:
            self._copies[layer] = layer.cache.index_select(0, self._ids)

    def share_copy(self, other: SpanPages) -> None:
        self._copies = other._copies

    def read(self, layer: Layer, start: int = 0, stop: int = 1) -> torch.Tensor:
        """Return one layer's bytes for the blocks [start, stop) of the audited token range.

        The shape is ``[blocks, kernel blocks, heads, rows, content]``.
        """
        pages = self._copies[layer][start:stop] if self.span.is_volatile else layer.cache.index_select(0, self._ids[start:stop])
        return pages.view(torch.uint8)

    def sample(self, positions: range, first: int, seed: int) -> torch.Tensor:
        """Choose a pseudo-random sample of a request's KV blocks to audit, and return their block IDs.

        Args:
            positions: The indices in the request's block table to choose from.
            first: The index in that table at which the audited token range starts.
            seed: The seed of the random choice.
        """
        if positions not in self._samples:
            self._samples[positions] = self._upload([self.span.blocks[each - first] for each in choose_blocks(positions, seed)])
        return self._samples[positions]

    @cached_property
    def _ids(self) -> torch.Tensor:
        return self._upload(self.span.blocks)

    def _upload(self, ids: Sequence[int]) -> torch.Tensor:
        return upload(np.fromiter(ids, np.int64, len(ids)), self.layers[0].cache.device)


class Layer:
    """Reads one layer's cache for audits. This base class treats a page as opaque bytes, which suits a circular buffer.

    Attributes:
        cache: The layer's KV as ``[blocks, kernel blocks, heads, rows, content]``. It is viewed as 32-bit words if possible,
            which are faster to gather than bytes.
        skipped: A description of the layer's KV for the audit's report, if the KV affects the output but cannot be compared with
            a recomputation. Otherwise it is empty.
        is_append_only: Whether computing a token leaves the KV of all earlier tokens unchanged.
    """

    def __init__(self, engine: VllmConfig, topology: Topology, group: CacheGroup, info: LayerCache, cache: torch.Tensor) -> None:
        self.cache = torch.unflatten(cache, 0, (group.num_blocks, -1)).view(torch.uint8)
        with suppress(RuntimeError):
            self.cache = self.cache.view(torch.int32)
        self.skipped = ""
        self.is_append_only = False
        self._name = info.name
        self._engine = engine
        self._topology = topology
        self._blocks = group.blocks
        self._spec = group.specs[info.name]
        self._module = engine.compilation_config.static_forward_context[info.name]
        self._shards = read_shards(engine, group, info, self._module)
        self._is_draft = compat.is_draft_layer(engine, info.name)
        self._page_bytes = info.page_bytes

    def list_rows(self, pages: SpanPages) -> Iterator[Rows]:
        yield self._describe_parts(pages, "rings", "ring", [Part(0, 1, self._page_bytes)])

    def list_pages(self, pages: SpanPages, seed: int) -> Iterator[Pages]:
        yield from ()

    def find_non_finite(self, blocks: Sequence[int]) -> list[int]:
        """Return those of the full ``blocks`` that are known to hold NaN or infinity. This waits for the device."""
        return []

    def _find_heads(self, num_total: int) -> range:
        return find_held_shards(num_total, self._topology.tp_rank, self._topology.tp_size)

    def _describe_parts(self, pages: SpanPages, group: str, tensor: str, parts: Sequence[Part]) -> Rows:
        """Describe how the audit hashes a page that holds a recurrent state or circular buffer, with one hash per head.

        Each of ``parts`` is a byte range of the page with one equal slice per head. A head's hash covers its slice of every part.
        """
        heads = self._find_heads(parts[0].num_shards)

        def read(*_: int) -> torch.Tensor:
            page = pages.read(self).flatten()
            shards = [page.narrow(0, part.offset, len(heads) * part.shard_bytes).view(len(heads), -1) for part in parts]
            return shards[0] if len(shards) == 1 else torch.cat(shards, 1)

        head_bytes = sum(part.shard_bytes for part in parts)
        rows = Rows(group, self._name, (tensor,), heads.start, len(heads), pages.span.tokens, head_bytes, read, is_state=True)
        return replace(rows, is_arrival=pages.span.purpose is Purpose.ARRIVAL, is_stored=not self._blocks.is_ring)


class StateLayer(Layer):
    def __init__(self, engine: VllmConfig, topology: Topology, group: CacheGroup, info: LayerCache, cache: torch.Tensor) -> None:
        super().__init__(engine, topology, group, info, cache)
        page = torch.empty(info.page_bytes, dtype=torch.uint8, device="meta")
        self._sizes = {number: state.numel() for number, state in compat.view_states(engine, self._spec, page).items()}
        self.skipped = "" if self._sizes or self._is_draft else "recurrent states whose updates are deferred"
        places = compat.locate_states(self._spec)
        parts = self._shards.parts
        if len(parts) == 1:  # Hash each recurrent state of the page separately, to leave out the padding between them.
            parts = tuple(Part(place.start, parts[0].num_shards, len(place)) for place in places if place)
        # A page can hold several recurrent states, such as Mamba's convolution and SSM states. This maps (state index, number of
        # tensor-parallel shards) to the page's byte ranges that the audit hashes together.
        self._parts: dict[tuple[int, int], list[Part]] = {}
        for part in parts:
            number = next(number for number, place in enumerate(places) if part.offset in place)
            self._parts.setdefault((number, part.num_shards), []).append(part)

    def list_rows(self, pages: SpanPages) -> Iterator[Rows]:
        for (number, num_heads), parts in self._parts.items():
            group = f"recurrent states of {num_heads} {'heads' if self._shards.is_known else 'ranks'}"
            yield self._describe_parts(pages, group if num_heads > 1 else "recurrent states", f"state {number}", parts)

    def list_pages(self, pages: SpanPages, seed: int) -> Iterator[Pages]:
        def read(number: int, *_: int) -> torch.Tensor:
            return compat.view_states(self._engine, self._spec, pages.read(self))[number].reshape(1, 1, 1, -1)

        size = self._blocks.block_tokens
        blocks = (pages.span.tokens.start // size,)
        for number, count in () if self._is_draft else self._sizes.items():
            yield Pages(self._name, (f"state {number}",), self._topology.rank, size, blocks, count, partial(read, number))

    def find_non_finite(self, blocks: Sequence[int]) -> list[int]:
        def is_finite(block: int) -> bool:
            states = compat.view_states(self._engine, self._spec, self.cache[block].view(torch.uint8))
            return all(state.float().isfinite().all() for state in states.values())

        return [] if self._is_draft else [block for block in blocks if not is_finite(block)]


class AttentionLayer(Layer):
    """Reads an attention layer's cache.

    The KV is hashed token by token if the position of each token's bytes in a page is known. Otherwise each attention-kernel
    block is hashed whole, including any quantization scales.
    """

    def __init__(self, engine: VllmConfig, topology: Topology, group: CacheGroup, info: LayerCache, cache: torch.Tensor) -> None:
        super().__init__(engine, topology, group, info, cache)
        self._dtype = cache.dtype
        self._shape = (info.num_kernel_blocks, *cache.shape[1:])
        self._decode = compat.find_decoder(engine, self._spec, cache)
        is_plain = has_plain_pages(self._module)
        self._is_cpu = compat.is_packed_for_cpu(self._module)
        self._tensors = ("pages",) if not is_plain else ("latent",) if is_latent(self._spec) else ("keys", "values")
        size = group.blocks.block_tokens
        self._has_tokens = is_plain and self._decode is not None and info.num_kernel_blocks * cache.shape[2] == size
        self.is_append_only = self._has_tokens and engine.speculative_config is None
        if self._decode is None and not self._is_draft:
            self.skipped = "pages whose encoding is unknown"

        self._dcp_size = topology.dcp_size if group.is_dcp_sharded else 1
        sharding = Sharding(topology.tp_size, topology.pp_size, topology.pcp_size, self._dcp_size)
        self._dcp_rank = sharding.locate(topology.rank).dcp_rank
        self._block_tokens = size * self._dcp_size
        self._row_tokens = 1 if self._has_tokens else size // info.num_kernel_blocks
        self._group = "draft attention" if self._is_draft else "attention"
        if reach := group.blocks.window or group.blocks.chunk:
            self._group += f" over {reach} tokens"
        self._interleave = engine.parallel_config.cp_kv_cache_interleave_size if self._dcp_size > 1 else size
        # If a page cannot be read token by token, the audit hashes several tokens' KV together. Decode context parallelism may
        # put those tokens on different ranks. In that case, each rank hashes its own blocks whole instead.
        if self._interleave % self._row_tokens:
            self._row_tokens = self._block_tokens
            self._heads = range(topology.rank, topology.rank + 1)
            self._group += f" on {topology.num_ranks} ranks"
        elif self._shards.is_known:
            self._heads = self._find_heads(self._shards.parts[0].num_shards)
        elif self._has_tokens:
            self._heads = self._find_heads(cache.shape[1] * topology.tp_size)
        else:
            self._heads = self._find_heads(topology.tp_size)
            self._group += f" at TP size {topology.tp_size}"

    def list_rows(self, pages: SpanPages) -> Iterator[Rows]:
        tokens = pages.span.tokens
        yield Rows(
            self._group,
            self._name,
            self._tensors if self._has_tokens else ("pages",),
            self._heads.start,
            len(self._heads),
            range(tokens.start // self._row_tokens, -(-tokens.stop // self._row_tokens)),
            self._head_bytes,
            partial(self._read_rows, pages),
            self._row_tokens,
            is_arrival=pages.span.purpose is Purpose.ARRIVAL,
            shard=self._dcp_rank,
            is_stored=is_stored(self._blocks),
        )

    def list_pages(self, pages: SpanPages, seed: int) -> Iterator[Pages]:
        """Yield the sampled blocks whose KV the audit compares with a recomputation.

        A draft model's KV is left out, because it depends on sampled tokens, and errors in it cost only speed.
        """
        size = self._block_tokens
        tokens = pages.span.tokens
        if self._has_tokens and self._dcp_size == 1:
            positions = range(tokens.start // size, -(-tokens.stop // size))
        else:
            positions = range(-(-tokens.start // size), tokens.stop // size)
        decode = self._decode
        if decode is None or self._is_draft or not positions:
            return
        chosen = choose_blocks(positions, seed)
        ids = pages.sample(positions, tokens.start // size, seed)

        def read(start: int, stop: int) -> torch.Tensor:
            values = decode(self.cache.index_select(0, ids[start:stop]).view(torch.uint8)).transpose(1, 2).flatten(2, 3)
            for index in {start, stop - 1}:
                offset = chosen[index] * size
                valid = range(max(0, tokens.start - offset), min(size, tokens.stop - offset))
                if len(valid) < size:
                    self._clear_other_tokens(values[index - start], valid)
            # Separate keys from values. The CPU backend stores all keys of a head before all its values, whereas other backends
            # store each token's key and value side by side.
            if self._is_cpu:
                return values.reshape(*values.shape[:2], len(self._tensors), -1)
            return torch.unflatten(values, -1, (len(self._tensors), -1)).transpose(2, 3).flatten(3)

        yield Pages(self._name, self._tensors, self._topology.rank * self._shape[1], size, chosen, prod(self._shape), read)

    @cached_property
    def _head_bytes(self) -> int:
        return self._page_bytes // len(self._heads) // max(1, self._blocks.block_tokens // self._row_tokens)

    @cached_property
    def _cpu_order(self) -> torch.Tensor:
        return compat.order_cpu_page(self._module, torch.empty((1, *self._shape[1:]), dtype=self._dtype))

    def _read_rows(self, pages: SpanPages, start: int, stop: int) -> torch.Tensor:
        per_block = self._block_tokens // self._row_tokens
        first = pages.span.tokens.start // self._block_tokens
        data = pages.read(self, start // per_block - first, -(-stop // per_block) - first)
        if self._has_tokens and self._is_cpu:
            elements = data.view(self._dtype if self._dtype.itemsize > 1 else torch.uint8).flatten(3)
            data = elements[..., self._cpu_order].view(torch.uint8).view(data.shape)
        if self._has_tokens:
            data = data.transpose(2, 3)
        rows = data.reshape(-1, len(self._heads), self._head_bytes)
        if self._dcp_size > 1 and per_block > 1:
            turns = torch.unflatten(rows, 0, (-1, self._interleave // self._row_tokens))
            spread = rows.new_zeros((len(turns), self._dcp_size, *turns.shape[1:]))
            spread[:, self._dcp_rank] = turns
            rows = spread.flatten(0, 2)
        return rows.narrow(0, start % per_block, stop - start)

    def find_non_finite(self, blocks: Sequence[int]) -> list[int]:
        decode = self._decode
        if decode is None or self._is_draft:
            return []
        ids = upload(np.array(blocks, np.int64), self.cache.device)
        flags = flag_non_finite(lambda batch: decode(self.cache.index_select(0, batch).view(torch.uint8)), ids, self._page_bytes)
        return list(compress(blocks, flags))

    def _clear_other_tokens(self, page: torch.Tensor, valid: range) -> None:
        """Zero the tokens of other requests and later steps in a copied page of shape ``[heads, tokens, content]``."""
        if self._is_cpu:
            page.masked_fill_(~compat.mask_cpu_page(self._module, torch.empty(self._shape, dtype=self._dtype), valid), 0)
        else:
            page[:, : valid.start].zero_()
            page[:, valid.stop :].zero_()


def describe_layers(
    engine: VllmConfig, config: KVCacheConfig, caches: Mapping[str, torch.Tensor], topology: Topology
) -> list[list[Layer]]:
    """Create the objects that read each layer's KV for correctness checks (audits), in one list per KV cache group.

    Layers that have no KV cache of their own on this rank are left out.
    """
    groups = read_cache_groups(config)
    layers: list[list[Layer]] = [[] for _ in groups]
    for info in read_layers(config, caches, engine.compilation_config.static_forward_context):
        group = groups[info.group]
        kind = StateLayer if group.blocks.is_state else Layer if group.blocks.is_ring else AttentionLayer
        layers[info.group].append(kind(engine, topology, group, info, caches[info.name]))
    return layers
