"""Memory layout of a worker's KV cache, and the shard of the model that its rank holds.

A pool is one contiguous array over the axes layer, tensor (K or V), block, token and head, in the layout's order, with
``head_dim`` elements innermost. In the default order, :data:`NHD`, each page (one layer's K or V for one block) is contiguous and
the pages of one layer's tensor are adjacent, as in the per-layer tensors of paged-attention engines.

Pipeline parallelism gives a rank a range of layers, and tensor parallelism gives it an equal share of the KV heads. With more
ranks than heads, ``head_copies`` consecutive ranks hold the same heads. An MLA latent is one head, replicated on every rank.

Field names and enum values are stored data; see docs/reference/compatibility.md before changing them.
"""

from __future__ import annotations

import json
from dataclasses import MISSING, dataclass, fields, replace
from enum import Enum
from itertools import chain
from typing import Any, NamedTuple

from kvferry.types import BlockId

__all__ = [
    "CROSS_LAYER",
    "FUSED",
    "HND",
    "NHD",
    "Axis",
    "DType",
    "FieldDifference",
    "Kind",
    "Layout",
    "Shard",
    "differences",
    "known_fields",
    "render_differences",
    "select_stored_fields",
    "shown_order",
]

_ADDRESS_LIMIT = 1 << 63  # Byte offsets into a pool must fit in an int64.
_MAX_NUMBER = (1 << 31) - 1
_NUM_V1_FIELDS = 15


class DType(Enum):
    """Element type of the KV cache. The values are torch dtype names."""

    FLOAT64 = "float64"
    FLOAT32 = "float32"
    FLOAT16 = "float16"
    BFLOAT16 = "bfloat16"
    UINT8 = "uint8"
    """Quantized or opaque content, whose format the fingerprint names."""

    @property
    def itemsize(self) -> int:
        """Bytes per element."""
        return _ITEM_BYTES.get(self._value_, 2)


_ITEM_BYTES = {"float64": 8, "float32": 4, "uint8": 1}


class Kind(Enum):
    """The kind of attention state that a page holds."""

    HEADS = "heads"
    """Keys or values of attention heads."""
    LATENT = "latent"
    """The compressed latent of multi-head latent attention (MLA), from which all heads are derived."""


class Axis(Enum):
    """A dimension of the pool array. ``head_dim`` is always innermost and is not listed."""

    LAYER = "layer"
    TENSOR = "tensor"
    BLOCK = "block"
    TOKEN = "token"  # noqa: S105 - not a password
    HEAD = "head"


NHD = (Axis.LAYER, Axis.TENSOR, Axis.BLOCK, Axis.TOKEN, Axis.HEAD)
"""Token-major pages."""

HND = (Axis.LAYER, Axis.TENSOR, Axis.BLOCK, Axis.HEAD, Axis.TOKEN)
"""Head-major pages."""

FUSED = (Axis.LAYER, Axis.BLOCK, Axis.HEAD, Axis.TOKEN, Axis.TENSOR)
"""K and V adjacent within each head: [blocks, heads, tokens, K‖V] per layer, as in vLLM on CPU."""

CROSS_LAYER = (Axis.BLOCK, Axis.LAYER, Axis.TENSOR, Axis.TOKEN, Axis.HEAD)
"""Block-major order: all layers of a block are contiguous."""


@dataclass(frozen=True, slots=True)
class FieldDifference:
    """A layout or fingerprint field whose local and remote values differ."""

    field: str
    ours: str
    theirs: str

    def __str__(self) -> str:
        return f"{self.field}: {self.ours} here, {self.theirs} there"


class Shard(NamedTuple):
    """Model-wide ranges of layers and KV heads. ``&`` intersects two shards, and an empty shard is false."""

    layers: range
    heads: range

    def __and__(self, other: Shard) -> Shard:
        return Shard(*(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(self, other, strict=True)))

    def __bool__(self) -> bool:
        return bool(self.layers and self.heads)

    def __str__(self) -> str:
        return f"layers [{self.layers.start}, {self.layers.stop}), heads [{self.heads.start}, {self.heads.stop})"


@dataclass(frozen=True, slots=True)
class Layout:
    """Shape of one rank's KV pool.

    Append new fields with a default. They affect stored data only when they differ from it.

    Attributes:
        layers: Number of attention layers on this rank.
        tensors: Pages per layer and block: 2 for K and V, 1 for an MLA latent.
        heads: Number of KV heads on this rank.
        head_dim: Elements per head.
        block_tokens: Tokens per block.
        blocks: Number of blocks in the pool, or 0 before the pool is sized.
        order: Order of the axes in memory, outermost first.
        tp_rank: Tensor-parallel rank.
        tp_size: Number of tensor-parallel ranks.
        head_copies: Number of consecutive ranks that hold the same heads.
        first_layer: Number of model layers in earlier pipeline stages.
        layers_after: Number of model layers in later pipeline stages.
        windows: Sliding-window size in tokens for each local layer, with 0 for full attention. Empty if no layer has a window.
        layer_dims: Elements per head for each local layer, if they differ. Each layer is then a separate array, and ``head_dim``
            and the page sizes and strides derived from it describe the largest. Use :meth:`locate_pages` for addresses.
        layer_order: With ``layer_dims``, the local layer indices in memory order.

    Raises:
        ValueError: A field is invalid. The message names it.
    """

    layers: int
    tensors: int
    heads: int
    head_dim: int
    dtype: DType
    block_tokens: int
    blocks: int = 0
    order: tuple[Axis, ...] = NHD
    kind: Kind = Kind.HEADS
    tp_rank: int = 0
    tp_size: int = 1
    head_copies: int = 1
    first_layer: int = 0
    layers_after: int = 0
    windows: tuple[int, ...] = ()
    layer_dims: tuple[int, ...] = ()
    layer_order: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        for name in ("layers", "tensors", "heads", "head_dim", "block_tokens", "tp_size", "head_copies"):
            if getattr(self, name) < 1:
                raise ValueError(f"layout field {name} must be at least 1, got {getattr(self, name)}")
        for name in ("blocks", "tp_rank", "first_layer", "layers_after"):
            if getattr(self, name) < 0:
                raise ValueError(f"layout field {name} must not be negative, got {getattr(self, name)}")
        if set(self.order) != set(Axis) or len(self.order) != len(Axis):
            raise ValueError(f"layout field order must name each axis once, got {shown_order(self.order)}")
        if self.tp_rank >= self.tp_size:
            raise ValueError(f"layout field tp_rank must be below tp_size ({self.tp_size}), got {self.tp_rank}")
        if self.tp_size % self.head_copies:
            raise ValueError(f"layout field head_copies must divide tp_size ({self.tp_size}), got {self.head_copies}")
        if self.kind is Kind.LATENT and (self.tensors, self.heads, self.head_copies) != (1, 1, self.tp_size):
            raise ValueError("layout field kind is latent, which requires tensors=1, heads=1 and head_copies=tp_size")
        if self.windows and (len(self.windows) != self.layers or min(self.windows) < 0):
            raise ValueError(f"layout field windows must have a non-negative size for each of the {self.layers} layers")
        self._validate_layer_dims()
        if max(1, self.blocks) * self.block_bytes >= _ADDRESS_LIMIT:
            raise ValueError("layout field blocks is too large: the pool's size must fit in a signed 64-bit offset")

    def _validate_layer_dims(self) -> None:
        dims = self.layer_dims
        if sorted(self.layer_order) != list(range(len(dims))):
            raise ValueError("layout field layer_order must list each index of layer_dims once")
        if dims and (len(dims) != self.layers or min(dims) < 1 or max(dims) != self.head_dim):
            raise ValueError("layout field layer_dims must have a positive size for each layer, with head_dim as the largest")
        if dims and self.order[:2] != (Axis.LAYER, Axis.BLOCK):
            raise ValueError("layout field layer_dims requires an order that starts with layer, block")

    def __hash__(self) -> int:
        """Hash only the integers that usually differ between pools, because every hand-off uses layouts as cache keys."""
        return hash((self.layers, self.heads, self.head_dim, self.block_tokens, self.blocks, self.tp_rank, self.first_layer))

    @property
    def token_bytes(self) -> int:
        """Bytes of one token in one page."""
        return self.heads * self.row_bytes

    @property
    def row_bytes(self) -> int:
        """Bytes of one head's vector for one token. This unit is contiguous in every axis order."""
        return self.head_dim * self.dtype.itemsize

    @property
    def page_bytes(self) -> int:
        return self.block_tokens * self.token_bytes

    @property
    def block_bytes(self) -> int:
        return self.tensors * self.block_tokens * self.heads * self.sum_row_bytes(self.held_layers)

    @property
    def pool_bytes(self) -> int:
        return self.blocks * self.block_bytes

    @property
    def pool_shape(self) -> tuple[int, ...]:
        """Shape of the pool array. For NHD it is (layers, tensors, blocks, block_tokens, heads, head_dim)."""
        return (*(self.size(axis) for axis in self.order), self.head_dim)

    @property
    def strides(self) -> dict[Axis, int]:
        """Stride of each axis, in bytes."""
        strides = {}
        step = self.row_bytes
        for axis in reversed(self.order):
            strides[axis] = step
            step *= self.size(axis)
        return strides

    @property
    def total_layers(self) -> int:
        """Number of layers in the whole model."""
        return self.first_layer + self.layers + self.layers_after

    @property
    def total_heads(self) -> int:
        """Number of KV heads in the whole model."""
        return self.heads * (self.tp_size // self.head_copies)

    @property
    def held_layers(self) -> range:
        """Model-wide indices of this rank's layers."""
        return range(self.first_layer, self.first_layer + self.layers)

    @property
    def held_heads(self) -> range:
        """Model-wide indices of this rank's KV heads."""
        first = self.tp_rank // self.head_copies * self.heads
        return range(first, first + self.heads)

    @property
    def shard(self) -> Shard:
        return Shard(self.held_layers, self.held_heads)

    def get_head_dim(self, layer: int) -> int:
        """Return a local layer's elements per head. ``layer`` is a model-wide index."""
        return self.layer_dims[layer - self.first_layer] if self.layer_dims else self.head_dim

    def sum_row_bytes(self, layers: range) -> int:
        """Return the bytes of one head's vector for one token, summed over local ``layers`` given by model-wide index."""
        return (sum(map(self.get_head_dim, layers)) if self.layer_dims else len(layers) * self.head_dim) * self.dtype.itemsize

    def locate_pages(self) -> list[tuple[int, int, int]]:
        """Return, for each local layer, the offset of block 0, the stride between blocks and the size per block, in bytes.

        The size includes all tensors. Those bytes are contiguous if layer and block are the two outermost axes.
        """
        nbytes = self.tensors * self.page_bytes
        if not self.layer_dims:
            strides = self.strides
            return [(layer * strides[Axis.LAYER], strides[Axis.BLOCK], nbytes) for layer in range(self.layers)]
        pages = {}
        offset = 0
        for layer in self.layer_order:
            size = nbytes // self.head_dim * self.layer_dims[layer]
            pages[layer] = offset, size, size
            offset += self.blocks * size
        return [pages[layer] for layer in range(self.layers)]

    def size(self, axis: Axis) -> int:
        """Return the length of the pool array along ``axis``."""
        match axis:
            case Axis.LAYER:
                return self.layers
            case Axis.TENSOR:
                return self.tensors
            case Axis.BLOCK:
                return self.blocks
            case Axis.TOKEN:
                return self.block_tokens
            case Axis.HEAD:
                return self.heads

    def page_offset(self, layer: int, tensor: int, block: BlockId) -> int:
        """Return a page's byte offset in the pool. ``layer`` is relative to this rank's first layer."""
        strides = self.strides
        return layer * strides[Axis.LAYER] + tensor * strides[Axis.TENSOR] + block * strides[Axis.BLOCK]

    def window(self, layer: int) -> int:
        """Return a local layer's sliding-window size in tokens, or 0 for full attention. ``layer`` is a model-wide index."""
        return self.windows[layer - self.first_layer] if self.windows else 0

    def blocks_for(self, tokens: int) -> int:
        """Return the number of blocks needed for ``tokens`` tokens."""
        return -(-tokens // self.block_tokens)

    def sized(self, pool_bytes: int) -> Layout:
        """Return a copy of this layout with as many blocks as fit in ``pool_bytes``."""
        return replace(self, blocks=pool_bytes // self.block_bytes)

    def to_json(self) -> str:
        """Return the canonical JSON used in disk headers, announcements and the handshake."""
        return json.dumps(select_stored_fields(self, _NUM_V1_FIELDS), sort_keys=True, default=lambda member: member.value)

    @staticmethod
    def from_json(text: str) -> Layout:
        """Parse the output of :meth:`to_json` from any release. Raises ValueError if it is malformed.

        Missing fields take their defaults. Unknown fields are ignored here; the handshake and the disk tier reject them.
        """
        raw = known_fields(Layout, text)
        dtype = DType(raw.pop("dtype"))
        kind = Kind(raw.pop("kind", Kind.HEADS))
        order = tuple(Axis(name) for name in _require_list(raw.pop("order", list(NHD))))
        lists: dict[str, Any] = {
            name: tuple(_require_list(raw.pop(name, []))) for name in ("windows", "layer_dims", "layer_order")
        }
        if not all(type(value) is int and abs(value) <= _MAX_NUMBER for value in chain(raw.values(), *lists.values())):
            raise ValueError(f"layout fields other than dtype, kind and order must be integers of at most {_MAX_NUMBER}")
        return Layout(dtype=dtype, kind=kind, order=order, **lists, **raw)


def select_stored_fields(value: Any, num_v1_fields: int) -> dict[str, Any]:
    """Return the dataclass fields to serialize: the first ``num_v1_fields``, and later ones that differ from their defaults.

    Appending a field therefore leaves existing block keys, disk headers and object names unchanged.
    """
    return {
        field.name: getattr(value, field.name)
        for index, field in enumerate(fields(value))
        if index < num_v1_fields or getattr(value, field.name) != field.default
    }


def known_fields(cls: type[Any], text: str) -> dict[str, Any]:
    """Parse a JSON object and keep the fields of the dataclass ``cls``. Raises ValueError if a required field is missing."""
    found = json.loads(text)
    known = {each.name: each for each in fields(cls)}
    needed = {name for name, each in known.items() if each.default is MISSING}
    if not isinstance(found, dict) or not needed <= set(found):
        raise ValueError(f"a {cls.__name__.lower()} must be a JSON object with the fields {sorted(needed)}")
    return {name: value for name, value in found.items() if name in known}


def differences(ours: Layout, theirs: Layout) -> list[FieldDifference]:
    """Return the differences that prevent copying pages between two layouts, or an empty list if they are compatible.

    Layer and head counts are compared for the whole model. Axis order, block size and sharding may differ.
    """
    compared: dict[str, tuple[object, object]] = {
        "kind": (ours.kind.value, theirs.kind.value),
        "layers": (ours.total_layers, theirs.total_layers),
        "tensors": (ours.tensors, theirs.tensors),
        "heads": (ours.total_heads, theirs.total_heads),
        "head_dim": _compare_head_dims(ours, theirs),
        "dtype": (ours.dtype.value, theirs.dtype.value),
        "windows": _windows_of_first_difference(ours, theirs),
    }
    return [FieldDifference(name, str(here), str(there)) for name, (here, there) in compared.items() if here != there]


def render_differences(found: list[FieldDifference]) -> str:
    """Format differences as one line that shows both values of each field."""
    return "; ".join(str(difference) for difference in found)


def shown_order(order: tuple[Axis, ...]) -> str:
    """Format an axis order for a message, outermost axis first."""
    return ", ".join(axis.value for axis in order)


def _compare_head_dims(ours: Layout, theirs: Layout) -> tuple[object, object]:
    """Describe both head sizes at the first shared layer where they differ. The results are equal if none does."""
    if not (ours.layer_dims and theirs.layer_dims):
        return "per layer" if ours.layer_dims else ours.head_dim, "per layer" if theirs.layer_dims else theirs.head_dim
    for layer in (ours.shard & theirs.shard).layers:
        if (here := ours.get_head_dim(layer)) != (there := theirs.get_head_dim(layer)):
            return f"{here} in layer {layer}", f"{there} in layer {layer}"
    return "", ""


def _windows_of_first_difference(ours: Layout, theirs: Layout) -> tuple[str, str]:
    """Describe both window sizes at the first shared layer where they differ. Returns two empty strings if none does."""
    if not ours.windows and not theirs.windows:
        return "", ""
    first = max(ours.first_layer, theirs.first_layer)
    for layer in range(first, min(ours.held_layers.stop, theirs.held_layers.stop)):
        here = ours.window(layer)
        there = theirs.window(layer)
        if here != there:
            return f"{here or 'all'} tokens in layer {layer}", f"{there or 'all'} tokens in layer {layer}"
    return "", ""


def _require_list(value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise ValueError("layout fields layer_dims, layer_order, order and windows must be lists")
    return value
