"""How vLLM's KV cache lies in its one storage, as a layout. Pure.

Each layer is a view ``[blocks, heads, tokens, content]``. On CPUs a head's part of a block is all of its keys, then all of its
values, and the kernels pack the keys among themselves. So only whole blocks of one size mean anything elsewhere: hand-offs
round prompts up to them, and the fingerprint's dtype names the packing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvferry.errors import LayoutMismatchError, Stage, Where
from kvferry.layout import Axis, DType, Kind, Layout

__all__ = ["View", "layout_of"]

_PAGE = (Axis.HEAD, Axis.TENSOR, Axis.TOKEN)
_ORDERS = ((Axis.LAYER, Axis.BLOCK, *_PAGE), (Axis.BLOCK, Axis.LAYER, *_PAGE))


@dataclass(frozen=True, slots=True)
class View:
    """One layer's part of the storage: ``offset`` and ``strides`` in bytes, ``shape`` (blocks, heads, tokens, content)."""

    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]


def layout_of(groups: Sequence[Sequence[View]], dtype: DType, *, latent: bool = False) -> Layout:
    """The layout of a pool whose layers are the views of each of the ``groups``, first layer first, from the storage's start on.

    Groups lie in the same memory, since a block belongs to one of them; some may have fewer layers. ``latent``: the content is a
    latent (MLA), not keys and values. Raises LayoutMismatchError for what no layout describes.
    """
    views = max(groups, key=len)
    if len({view.shape for group in groups for view in group}) != 1 or len(views[0].shape) != 4:
        raise _unknown("its layers have different shapes")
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
        if all(_lies_so(view, layer, layout) for group in groups for layer, view in enumerate(group)):
            return layout
    raise _unknown(f"layer 0 has strides of {views[0].strides} bytes")


def _lies_so(view: View, layer: int, layout: Layout) -> bool:
    strides, item = layout.strides, layout.dtype.itemsize
    content = view.shape[3] * item
    expected = (strides[Axis.BLOCK], strides[Axis.HEAD], content, item)
    # The stride of an axis with one index means nothing, and is any number.
    same = all(size == 1 or here == there for size, here, there in zip(view.shape, view.strides, expected, strict=True))
    return same and view.offset == layer * strides[Axis.LAYER]


def _unknown(why: str) -> LayoutMismatchError:
    return LayoutMismatchError(
        "unsupported KV cache layout",
        where=Where(stage=Stage.ATTACH),
        why=why,
        hint="Unset VLLM_KV_CACHE_LAYOUT, and use a model whose layers all have the same KV shape.",
    )
