"""Chooses how a rank describes the memory layout of its KV cache to the sidecar. Pure (no I/O).

If all layers hold keys and values (or MLA latents) of one shape, the layout is taken from the cache's tensors. Any other cache is
described as *opaque pages*, which are plain bytes at vLLM's offsets and strides. Such a page can be split only by head, and only
if each head is contiguous.

On CPUs, the attention kernel reorders the keys within a block, so only whole blocks of equal size can be transferred. That order
is part of the fingerprint that peers compare before they share KV.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain, groupby
from math import gcd

from kvferry.common.protocol.digest import hash_values
from kvferry.errors import LayoutMismatchError, Stage, Where
from kvferry.layout import FUSED, Axis, DType, Kind, Layout
from kvferry.workers.vllm.topology import Topology

_PAGE = (Axis.HEAD, Axis.TENSOR, Axis.TOKEN)
_ORDERS = ((Axis.LAYER, Axis.BLOCK, *_PAGE), (Axis.BLOCK, Axis.LAYER, *_PAGE))
_UNIFORM_HINT = "Unset VLLM_KV_CACHE_LAYOUT, and use a model whose layers all have the same KV shape."


@dataclass(frozen=True, slots=True)
class View:
    """One layer's view of the storage. ``offset`` and ``strides`` are in bytes; ``shape`` is (blocks, heads, tokens, content)."""

    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]


def layout_of(groups: Sequence[Sequence[View]], dtype: DType, *, latent: bool = False) -> Layout:
    """Infer the KV cache's memory layout from the offsets, shapes and strides of its layers' tensors.

    Args:
        groups: For each KV cache group, its layers' tensor views in layer order. The groups share the same memory and may have
            different numbers of layers.
        latent: Whether this is an MLA cache.

    Raises:
        LayoutMismatchError: No supported layout matches.
    """
    views = max(groups, key=len)
    if len({view.shape for group in groups for view in group}) != 1 or len(views[0].shape) != 4:
        raise _unsupported("its layers have different shapes", _UNIFORM_HINT)
    blocks, heads, tokens, content = views[0].shape
    for order in _ORDERS:
        layout = Layout(
            layers=len(views),
            tensors=1 if latent else 2,
            heads=heads,
            head_dim=content if latent else content // 2,
            dtype=dtype,
            block_tokens=tokens,
            blocks=blocks,
            order=order,
            kind=Kind.LATENT if latent else Kind.HEADS,
        )
        if all(_matches(view, layer, layout) for group in groups for layer, view in enumerate(group)):
            return layout
    raise _unsupported(f"layer 0 has strides of {views[0].strides} bytes", _UNIFORM_HINT)


def _matches(view: View, layer: int, layout: Layout) -> bool:
    strides = layout.strides
    item = layout.dtype.itemsize
    content = view.shape[3] * item
    expected = (strides[Axis.BLOCK], strides[Axis.HEAD], content, item)
    # Compare the tensor's strides with the layout's, except on axes of size 1, whose strides are arbitrary.
    same = all(size == 1 or here == there for size, here, there in zip(view.shape, view.strides, expected, strict=True))
    return same and view.offset == layer * strides[Axis.LAYER]


@dataclass(frozen=True, slots=True)
class LayerCache:
    """The cache of one layer on one rank.

    Attributes:
        group: Index of its KV cache group.
        view: Its tensor, whose first axis counts kernel blocks.
        block_stride: Bytes between consecutive scheduler blocks.
        page_bytes: Bytes in use per scheduler block.
        dtype: The element type if a page is plain ``[heads, tokens, content]``, otherwise None.
        is_replicated: Whether all tensor-parallel ranks hold the same bytes.
        spec: The layer's KV cache spec as text. vLLM places layers with equal specs next to each other in memory.
        encoding: Text that describes how to interpret one head's bytes, such as their element type, shape and quantization.
        scales: The quantization scales that are kept outside the pages.
        padded_bytes: Bytes that vLLM reserves per scheduler block.
    """

    name: str
    group: int
    view: View
    block_tokens: int
    block_stride: int
    page_bytes: int
    dtype: DType | None
    is_replicated: bool
    spec: str
    encoding: str
    scales: tuple[float, ...] = ()
    padded_bytes: int = 0

    @property
    def num_kernel_blocks(self) -> int:
        """The number of blocks into which vLLM splits each of its scheduler's blocks for the attention kernel."""
        return self.block_stride // self.view.strides[0]

    @property
    def has_contiguous_heads(self) -> bool:
        _, heads, tokens, _ = self.view.shape
        is_head_major = heads == 1 or tokens == 1 or self.view.strides[1] > self.view.strides[2]
        return self.dtype is not None and is_head_major and self.block_stride == self.page_bytes


@dataclass(frozen=True, slots=True)
class CacheFormat:
    """Describes a rank's KV cache for transfers and storage.

    Attributes:
        group_layers: The number of layers in each KV cache group. A group with n layers uses the first n layers of ``layout``.
        traits: Strings that describe this format in the fingerprint, which decides whether two engines' KV is compatible. Do not
            reword them, because the keys of stored blocks depend on them.
        is_layerwise: Whether vLLM calls the connector's per-layer hooks in the order that each group's layers have in ``layout``.
    """

    layout: Layout
    group_layers: tuple[int, ...]
    traits: tuple[str, ...] = ()
    is_layerwise: bool = False


def choose_format(stages: Sequence[Sequence[LayerCache]], topology: Topology, total_heads: int) -> CacheFormat:
    """Choose the format in which a rank presents its KV cache to the sidecar.

    Args:
        stages: The layers of every pipeline stage, in model order. The choice depends on all of them, so that engines with
            different pipeline sizes agree.
        total_heads: The model's number of KV heads.

    Raises:
        LayoutMismatchError: The pages are not contiguous, or cannot be matched across pipeline stages.
    """
    layers = list(chain.from_iterable(stages))
    found = _describe_uniform(stages, topology, total_heads) or _describe_opaque(stages, topology)
    before, after = (sum(map(len, part)) for part in (stages[: topology.pp_rank], stages[topology.pp_rank + 1 :]))
    traits = found.traits + describe_scales(layers)
    return replace(found, layout=replace(found.layout, first_layer=before, layers_after=after), traits=traits)


def describe_scales(layers: Sequence[LayerCache]) -> tuple[str, ...]:
    """Describe the KV quantization scales for the model fingerprint, so that differently scaled KV is never shared.

    The result is empty if all scales are 1.
    """
    if all(scale == 1 for layer in layers for scale in layer.scales):
        return ()
    return (f"KV scales ({hash_values(*(str(layer.scales) for layer in layers))})",)


def describe_placement(stages: Sequence[Sequence[LayerCache]], found: CacheFormat) -> tuple[str, ...]:
    """Return text for the KV fingerprint that keeps engines from sharing KV if they order their layers differently in memory.

    vLLM places layers with equal KV cache specs next to each other. What a spec includes changes between its releases, so two
    releases can order one model differently. The result is empty for the usual order, in which layers are grouped by their page
    format.
    """
    if len(stages) > 1 or (found.layout.layer_dims and len(found.group_layers) == 1 and found.layout.layers > 1):
        # For this cache, transfers address the layers in model order, wherever vLLM has placed them in memory. Engines with
        # different placements can thus share KV, so add nothing to the fingerprint that decides their compatibility.
        return ()
    groups = [list(group) for _, group in groupby(stages[0], lambda layer: layer.group)]
    actual = [[layer.name for layer in sorted(group, key=lambda layer: layer.view.offset)] for group in groups]
    implied = [[layer.name for layer in _cluster(group, lambda layer: layer.encoding)] for group in groups]
    return () if actual == implied else (f"layer order ({hash_values(*map(str, actual))})",)


def merge_stages(stages: Sequence[Sequence[LayerCache]], is_block_major: bool) -> list[LayerCache]:
    """Return the layers of all pipeline stages with the offsets and strides that vLLM would give them on a single stage."""
    layers = sorted(chain.from_iterable(stages), key=lambda layer: layer.group)
    groups = [list(group) for _, group in groupby(layers, lambda layer: layer.group)]
    block_bytes = max(sum(layer.padded_bytes for layer in group) for group in groups)
    placed = {}
    for group in groups:
        offset = 0
        for layer in _cluster(group, lambda layer: layer.spec):
            view = replace(layer.view, offset=offset)
            stride = block_bytes if is_block_major else layer.block_stride
            if is_block_major:
                view = replace(view, strides=(block_bytes, *view.strides[1:]))
            placed[layer.name] = replace(layer, view=view, block_stride=stride)
            offset += layer.padded_bytes if is_block_major else view.shape[0] * view.strides[0]
    return [placed[layer.name] for layer in layers]


def _cluster(layers: Sequence[LayerCache], key: Callable[[LayerCache], str]) -> list[LayerCache]:
    """Reorder the layers so that those with equal ``key(layer)`` are adjacent. Groups are in order of first appearance."""
    keys = [key(layer) for layer in layers]
    return sorted(layers, key=lambda layer: keys.index(key(layer)))


def _describe_uniform(stages: Sequence[Sequence[LayerCache]], topology: Topology, total_heads: int) -> CacheFormat | None:
    layers = list(chain.from_iterable(stages))
    local = stages[topology.pp_rank]
    first = layers[0]
    if first.dtype is None or len({(layer.dtype, layer.view.shape, layer.is_replicated) for layer in layers}) > 1:
        return None
    specs = [spec for spec, _ in groupby(layer.spec for layer in layers)]
    # Return None, so that the caller describes the layers one by one, if layers with different KV cache specs alternate in a
    # pipelined model. vLLM groups each stage's layers in memory by spec. A uniform layout identifies layers by their position in
    # memory, so engines with different pipeline sizes would match the wrong layers.
    if len(stages) > 1 and len(set(specs)) < len(specs):
        return None
    groups = [[layer.view for layer in group] for _, group in groupby(local, lambda layer: layer.group)]
    in_memory = [sorted(views, key=lambda view: view.offset) for views in groups]
    try:
        layout = layout_of(in_memory, first.dtype, latent=first.is_replicated)
    except LayoutMismatchError:
        return None
    copies = topology.tp_size if first.is_replicated else max(1, topology.tp_size // total_heads)
    layout = replace(layout, tp_rank=topology.tp_rank, tp_size=topology.tp_size, head_copies=copies)
    return CacheFormat(layout, tuple(map(len, groups)), is_layerwise=groups == in_memory)


def _describe_opaque(stages: Sequence[Sequence[LayerCache]], topology: Topology) -> CacheFormat:
    layers = list(chain.from_iterable(stages))
    local = stages[topology.pp_rank]
    num_blocks = local[0].view.shape[0] * local[0].view.strides[0] // local[0].block_stride
    offsets, strides = zip(*_find_arrays(local, num_blocks), strict=True)
    if len(stages) > 1 and len(offsets) != len(local):
        raise _unsupported("its blocks interleave layers of different shapes", "Use it without --pipeline-parallel-size.")
    is_replicated = all(layer.is_replicated for layer in layers)
    can_split = all(layer.has_contiguous_heads and not layer.is_replicated for layer in layers)
    heads = gcd(*(layer.view.shape[1] for layer in layers)) if can_split else 1
    # A Layout needs a number of tokens per block, although these pages are opaque bytes. Only whole blocks are transferred, so
    # the number need not be the real one. Choose one that evenly divides every layer's block size and its bytes per head.
    tokens = gcd(*(layer.block_tokens for layer in layers), *(layer.block_stride // heads for layer in layers))
    dims = tuple(stride // heads // tokens for stride in strides)
    layout = Layout(len(dims), 1, heads, max(dims), DType.UINT8, tokens, num_blocks, FUSED)
    copies = topology.tp_size if is_replicated else 1
    layout = replace(layout, tp_rank=topology.tp_rank, tp_size=topology.tp_size, head_copies=copies)
    num_groups = local[-1].group + 1
    is_mixed = len({layer.block_stride for layer in layers}) > 1 or len({layer.spec for layer in layers}) > num_groups
    if is_mixed:
        layout = replace(layout, layer_dims=dims, layer_order=tuple(sorted(range(len(dims)), key=offsets.__getitem__)))
    traits = [f"opaque pages ({hash_values(*(layer.encoding for layer in layers))})"]
    if not (is_replicated or can_split):
        traits.append(f"--tensor-parallel-size {topology.tp_size}")
    return CacheFormat(layout, (len(dims),) * num_groups, tuple(traits))


def _find_arrays(layers: Sequence[LayerCache], num_blocks: int) -> list[tuple[int, int]]:
    """Return the byte offset and block stride of each contiguous array of blocks in the KV cache, in model order.

    Layers of different KV cache groups can overlay the same array, which is listed once.
    """
    arrays = list(dict.fromkeys((layer.view.offset, layer.block_stride) for layer in layers))
    offsets, strides = zip(*sorted(arrays), strict=True)
    is_dense = offsets == tuple(accumulate((stride * num_blocks for stride in strides[:-1]), initial=0))
    if is_dense and all(layer.page_bytes <= layer.block_stride for layer in layers):
        return arrays
    if len(set(strides)) == 1 and all(layer.view.offset + layer.page_bytes <= strides[0] for layer in layers):
        return [(0, strides[0])]  # The cache is block-major, so it is one array whose blocks each hold all layers.
    raise _unsupported("its pages are not contiguous", "Unset VLLM_KV_CACHE_LAYOUT.")


def _unsupported(why: str, hint: str) -> LayoutMismatchError:
    return LayoutMismatchError("unsupported KV cache layout", where=Where(stage=Stage.ATTACH), why=why, hint=hint)
