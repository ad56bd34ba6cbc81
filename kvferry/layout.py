"""Memory layout of a worker's KV cache, and the shard of the model that its rank holds.

A pool is one contiguous array over the axes layer, tensor (K or V), block, token and head, in the layout's order, with
``head_dim`` elements innermost. In the default order, :data:`NHD`, each page (one layer's K or V for one block) is contiguous and
the pages of one layer's tensor are adjacent, as in the per-layer tensors of paged-attention engines.

Pipeline parallelism gives a rank a range of layers, and tensor parallelism gives it an equal share of the KV heads. With more
ranks than heads, ``head_copies`` consecutive ranks hold the same heads. An MLA latent is one head, replicated on every rank.

Field names and enum values are stored data; see docs/compatibility.md before changing them.
"""

from __future__ import annotations

import json
from dataclasses import MISSING, dataclass, fields, replace
from enum import Enum
from typing import Any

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
    "differences",
    "known_fields",
    "render_differences",
    "select_stored_fields",
    "shown_order",
]

_ADDRESS_LIMIT = 1 << 63  # Offsets are int64.
_MAX_NUMBER = (1 << 31) - 1
_NUM_V1_FIELDS = 15


class DType(Enum):
    """Element type of the KV cache. The values are torch dtype names."""

    FLOAT64 = "float64"
    FLOAT32 = "float32"
    FLOAT16 = "float16"
    BFLOAT16 = "bfloat16"

    @property
    def itemsize(self) -> int:
        """Bytes per element."""
        return {"float64": 8, "float32": 4}.get(self.value, 2)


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
        if max(1, self.blocks) * self.block_bytes >= _ADDRESS_LIMIT:
            raise ValueError("layout field blocks is too large: the pool's size must fit in a signed 64-bit offset")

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
        return self.layers * self.tensors * self.page_bytes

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
        strides, step = {}, self.row_bytes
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
        dtype, kind = DType(raw.pop("dtype")), Kind(raw.pop("kind", Kind.HEADS))
        order = tuple(Axis(name) for name in _require_list(raw.pop("order", list(NHD))))
        windows = tuple(_require_list(raw.pop("windows", [])))
        if not all(type(value) is int and abs(value) <= _MAX_NUMBER for value in (*raw.values(), *windows)):
            raise ValueError(f"layout fields other than dtype, kind and order must be integers of at most {_MAX_NUMBER}")
        return Layout(dtype=dtype, kind=kind, order=order, windows=windows, **raw)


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
    found, known = json.loads(text), {each.name: each for each in fields(cls)}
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
        "head_dim": (ours.head_dim, theirs.head_dim),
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


def _windows_of_first_difference(ours: Layout, theirs: Layout) -> tuple[str, str]:
    """Describe both window sizes at the first shared layer where they differ. Returns two empty strings if none does."""
    if not ours.windows and not theirs.windows:
        return "", ""
    first = max(ours.first_layer, theirs.first_layer)
    for layer in range(first, min(ours.held_layers.stop, theirs.held_layers.stop)):
        here, there = ours.window(layer), theirs.window(layer)
        if here != there:
            return f"{here or 'all'} tokens in layer {layer}", f"{there or 'all'} tokens in layer {layer}"
    return "", ""


def _require_list(value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise ValueError("layout fields order and windows must be lists")
    return value
