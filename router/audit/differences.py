"""Lines up the sketches of a prompt, however their heads are divided among ranks, and measures their distances. Pure."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from kvferry.common.protocol.sketches import Floats, Part

_TINY = np.float32(1e-30)


class Key(NamedTuple):
    """Names one tensor of a layer."""

    layer: str
    tensor: str
    block_tokens: int


Tensors = dict[Key, list[Part]]
"""A sketch, with the parts of all ranks for each tensor."""


class Difference(NamedTuple):
    """How the pages of a stack differ from a reference, relative to their norms. Both arrays are ``[layers, blocks, heads]``.

    Attributes:
        errors: The distances. They are infinite where a page is not finite.
        gains: By how much the norms are larger.
    """

    errors: Floats
    gains: Floats


class Stack:
    """One kind of tensor, such as the keys, in all layers that have the same blocks and heads of it.

    Attributes:
        depths: For each of ``keys``, the number of layers before it.
        heads: Their numbers in the model. A head that several ranks have appears once for each of them.
        values: ``[layers, blocks, heads, projections and norm]``.
    """

    def __init__(self, tensors: Tensors, keys: Sequence[Key], blocks: Sequence[int], depths: Sequence[int]) -> None:
        self.keys = keys
        self.blocks = tuple(blocks)
        self.depths = np.array(depths)
        self.heads = _list_heads(tensors[keys[0]])
        self.values = np.stack([self._join_ranks(tensors[key]) for key in keys])
        self.num_distinct_heads = len({head.tobytes() for head in self.values[0, 0]})
        self._tensors = tensors

    def align(self, other: Tensors) -> Floats | None:
        """Return another sketch's values in the shape of ``values``, or None unless it has them all, and they are finite."""
        blocks = set(self.blocks)
        heads = _list_heads(other.get(self.keys[0], []))
        if (columns := self._match_heads(heads)) is None:
            return None
        for key in self.keys:
            if _list_heads(other.get(key, [])) != heads or not blocks <= _find_common_blocks(other[key]):
                return None
        values = np.stack([self._join_ranks(other[key]) for key in self.keys])[:, :, columns]
        return values if np.isfinite(values).all() else None

    def locate_head(self, layer: int, column: int) -> tuple[Part, int]:
        """Return the part that has one of ``heads``, and the head's index in that part."""
        for part in self._tensors[self.keys[layer]]:
            if column < part.values.shape[1]:
                break
            column -= part.values.shape[1]
        return part, column

    def _match_heads(self, theirs: Sequence[int]) -> list[int] | None:
        """Return where each of ``heads`` is among another sketch's."""
        if set(theirs) == set(self.heads):
            return [theirs.index(head) for head in self.heads]
        if not theirs or self._tensors[self.keys[0]][0].is_state:
            return None
        # With more ranks than heads, vLLM numbers each replica of a head separately.
        return [column * len(theirs) // len(self.heads) for column in range(len(self.heads))]

    def _join_ranks(self, parts: Sequence[Part]) -> Floats:
        shares = []
        for part in parts:
            rows = slice(None) if part.blocks == self.blocks else np.searchsorted(part.blocks, self.blocks)
            shares.append(part.values[rows])
        return np.concatenate(shares, axis=1)


def group_parts(parts: Sequence[Part]) -> Tensors:
    tensors: Tensors = {}
    for part in parts:
        tensors.setdefault(Key(part.layer, part.tensor, part.block_tokens), []).append(part)
    return tensors


def order_layer(name: str) -> str:
    """Return a key that sorts layers by depth."""
    return re.sub("[0-9]+", lambda digits: digits[0].zfill(6), name)


def build_stacks(served: Tensors, reference: Tensors) -> tuple[list[Stack], list[Key]]:
    """Return what both sketches have of ``served``, and the tensors of either that cannot be compared."""
    layers = sorted({key.layer for key in (*served, *reference)}, key=order_layer)
    depths = {layer: depth for depth, layer in enumerate(layers)}
    unmatched = [key for key in reference if key not in served]
    shapes = defaultdict(list)
    for key in sorted(served, key=lambda key: depths[key.layer]):
        heads = _list_heads(served[key])
        others = reference.get(key, [])
        common = _find_common_blocks(served[key] + others)
        if common and set(heads) == set(_list_heads(others)):
            shapes[key.tensor, key.block_tokens, tuple(heads), tuple(_list_heads(others)), tuple(sorted(common))].append(key)
        else:
            unmatched.append(key)
    stacks = []
    for (*_, blocks), keys in shapes.items():
        stacks.append(Stack(served, keys, blocks, [depths[key.layer] for key in keys]))
    return stacks, unmatched


def measure_difference(values: Floats, expected: Floats) -> Difference:
    """Compare two aligned stacks, of which ``expected`` is finite."""
    norms = expected[..., -1]
    # A page with few tokens is measured against a typical one, because single tokens are noisier.
    typical = np.sort(norms, axis=1)[:, norms.shape[1] // 2, None]
    scales = np.maximum(norms, typical) + _TINY
    with np.errstate(all="ignore"):
        offsets = (values - expected) / scales[..., None]
        gains = offsets[..., -1]
        errors = np.maximum(np.linalg.norm(offsets[..., :-1], axis=-1), abs(gains))
    is_finite = np.isfinite(errors)
    return Difference(np.where(is_finite, errors, np.inf), np.where(is_finite, gains, 0))


def pool_heads(errors: Floats) -> Floats:
    """Return the root mean square over the heads. An error counts as at most 10."""
    pooled: Floats = np.sqrt(np.square(np.minimum(errors, 10)).mean(axis=-1))
    return pooled


def _list_heads(parts: Sequence[Part]) -> list[int]:
    heads: list[int] = []
    for part in parts:
        heads += range(part.first_head, part.first_head + part.values.shape[1])
    return heads


def _find_common_blocks(parts: Sequence[Part]) -> set[int]:
    return set.intersection(*map(set, {part.blocks for part in parts}))
