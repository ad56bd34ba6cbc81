"""Describes a state dict's names, dtypes and shapes in about 1 KB, so that engines can check a handle without a fetch. Pure.

The parts of the names form a tree, whose equal subtrees are stored once. A model's layers and experts are such subtrees.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from kvferry.errors import InvalidRequestError

MAX_CHARS = 16 << 10
_MAX_DECODED_BYTES = 4 << 20
_MAX_NODES = 4 << 20  # After the equal subtrees have been expanded.
_MAX_NAME_CHARS = 1024


class TensorType(NamedTuple):
    dtype: str
    shape: tuple[int, ...]


class _Node(NamedTuple):
    tensor: TensorType | None
    children: tuple[tuple[str, int], ...]  # The next part of a name, and the index of its node.


def encode_outline(tensors: Mapping[str, TensorType]) -> str:
    """Return the outline, or "" if the tensors are so irregular that it would exceed :data:`MAX_CHARS`."""
    tree: dict[str | None, Any] = {}
    for name, tensor in tensors.items():
        branch = tree
        for part in name.split("."):
            branch = branch.setdefault(part, {})
        branch[None] = tensor
    indices: dict[_Node, int] = {}

    def add(branch: dict[str | None, Any]) -> int:
        children = tuple((part, add(child)) for part, child in branch.items() if part is not None)
        return indices.setdefault(_Node(branch.get(None), children), len(indices))

    if max(map(len, tensors), default=0) > _MAX_NAME_CHARS:
        return ""
    add(tree)
    encoded = msgspec.json.encode(list(indices))
    text = base64.b64encode(zlib.compress(encoded)).decode()
    return text if len(text) <= MAX_CHARS and len(encoded) <= _MAX_DECODED_BYTES else ""


def decode_outline(text: str) -> dict[str, TensorType]:
    """Raises InvalidRequestError."""
    try:
        encoded = zlib.decompressobj().decompress(base64.b64decode(text), _MAX_DECODED_BYTES)
        return _expand(msgspec.json.decode(encoded, type=list[_Node]))
    except (ValueError, IndexError, zlib.error, msgspec.DecodeError):
        hint = "Pass the string that publish_weights returned."
        raise InvalidRequestError("invalid weights handle", hint=hint, field="handle") from None


def _expand(nodes: list[_Node]) -> dict[str, TensorType]:
    tensors = {}
    pending = [("", nodes[-1])]
    num_nodes = 0
    while pending:
        path, node = pending.pop()
        num_nodes += len(node.children)
        if num_nodes > _MAX_NODES or len(path) > 1 + _MAX_NAME_CHARS:
            raise ValueError("the outline is too large")
        if node.tensor:
            tensors[path.removeprefix(".")] = node.tensor
        pending += [(f"{path}.{part}", nodes[index]) for part, index in node.children]
    return tensors
