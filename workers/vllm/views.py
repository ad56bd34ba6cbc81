"""Derives a layout from the tensor views of vLLM's KV cache. Pure.

Each layer is a view ``[blocks, heads, tokens, content]``. On CPUs, each head of a block holds all its keys, packed by the kernel,
followed by all its values. Only whole blocks of equal size can therefore be transferred, and the fingerprint names the packing.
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
    """One layer's view of the storage. ``offset`` and ``strides`` are in bytes; ``shape`` is (blocks, heads, tokens, content)."""

    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]


def layout_of(groups: Sequence[Sequence[View]], dtype: DType, *, latent: bool = False) -> Layout:
    """Return the layout that matches each group's views, given in layer order.

    Groups overlay the same memory and may have different numbers of layers. ``latent`` marks an MLA cache.

    Raises:
        LayoutMismatchError: No supported layout matches.
    """
    views = max(groups, key=len)
    if len({view.shape for group in groups for view in group}) != 1 or len(views[0].shape) != 4:
        raise _unsupported("its layers have different shapes")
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
    raise _unsupported(f"layer 0 has strides of {views[0].strides} bytes")


def _matches(view: View, layer: int, layout: Layout) -> bool:
    strides, item = layout.strides, layout.dtype.itemsize
    content = view.shape[3] * item
    expected = (strides[Axis.BLOCK], strides[Axis.HEAD], content, item)
    # The stride of an axis of size 1 is arbitrary.
    same = all(size == 1 or here == there for size, here, there in zip(view.shape, view.strides, expected, strict=True))
    return same and view.offset == layer * strides[Axis.LAYER]


def _unsupported(why: str) -> LayoutMismatchError:
    return LayoutMismatchError(
        "unsupported KV cache layout",
        where=Where(stage=Stage.ATTACH),
        why=why,
        hint="Unset VLLM_KV_CACHE_LAYOUT, and use a model whose layers all have the same KV shape.",
    )
