"""The format of published weights: a JSON manifest and the tensors in one byte stream, and the handle that locates it.

Pure (no I/O).
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import numpy as np

from kvferry.errors import InvalidRequestError, LayoutMismatchError, ProtocolError
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.workers.client.memory.arrays import Array, as_array, is_array
from kvferry.workers.client.spec import get_dtype_name, is_foreign

BLOCK_BYTES = 1 << 20
# Sidecars read weights from each other in segments of this many blocks. Larger segments cost less CPU time, but a source allows
# only 10 s per read.
_SEGMENT_BLOCKS = 128
_ALIGNMENT = 64


class Entry(NamedTuple):
    """The place of one tensor in the published bytes.

    Tied tensors have the same ``offset``. ``is_torch`` says whether readers get a torch tensor or a numpy array by default.
    """

    dtype: str
    shape: tuple[int, ...]
    is_torch: bool
    offset: int
    nbytes: int


@dataclass(frozen=True, slots=True)
class Handle:
    """Locates one published set of weights.

    Attributes:
        nonce: A random string that is hashed into the block keys, so that two publications of one version never mix.
        manifest_offset: The byte offset at which the tensors end and their JSON manifest begins.
        sources: The gRPC targets of the sidecar pools that have held these weights, in order of preference.
        outline: The tensors' names and types, if :mod:`kvferry.workers.client.outline` can encode them.
    """

    version: str
    nonce: str
    manifest_offset: int
    nbytes: int
    sources: tuple[str, ...]
    outline: str = ""

    def __str__(self) -> str:
        fields = asdict(self)
        if not self.outline:
            del fields["outline"]
        return json.dumps(fields, separators=(",", ":"))

    @staticmethod
    def parse(text: str) -> Handle:
        try:
            raw = json.loads(text)
            sources = tuple(map(str, raw["sources"]))
            extent = int(raw["manifest_offset"]), int(raw["nbytes"])
            handle = Handle(str(raw["version"]), str(raw["nonce"]), *extent, sources, str(raw.get("outline", "")))
            if sources and 0 <= handle.manifest_offset < handle.nbytes < 1 << 48:
                return handle
        except (ValueError, TypeError, KeyError, OverflowError):
            pass
        raise InvalidRequestError("invalid weights handle", hint="Pass the string that publish_weights returned.", field="handle")

    @property
    def num_blocks(self) -> int:
        return math.ceil(self.nbytes / BLOCK_BYTES)

    def list_segments(self) -> list[tuple[BlockKey, ...]]:
        """Return the weights' block keys, split into the segments that sidecars read from each other in one call."""
        keys = [
            BlockKey(hashlib.blake2b(f"{self.nonce}/{n}".encode(), digest_size=KEY_BYTES).digest())
            for n in range(self.num_blocks)
        ]
        return [tuple(keys[first : first + _SEGMENT_BLOCKS]) for first in range(0, len(keys), _SEGMENT_BLOCKS)]


def check_state_dict(state_dict: Mapping[str, Array]) -> dict[str, Array]:
    """Return the tensors as arrays. Raises InvalidRequestError unless every value is a dense, local tensor of numbers."""
    if not hasattr(state_dict, "items") or not state_dict:
        raise InvalidRequestError("state_dict must be a non-empty mapping of names to tensors", field="state_dict")
    arrays = {name: as_array(tensor, str(name)) for name, tensor in state_dict.items()}
    for name, tensor in arrays.items():
        if not (isinstance(name, str) and is_array(tensor) and _is_plain(tensor)):
            hint = "Gather sharded tensors first, and leave out other state."
            raise InvalidRequestError(f"{name!r} is not a named, dense tensor of numbers", hint=hint, field=str(name))
    return arrays


def build_manifest(state_dict: Mapping[str, Array]) -> tuple[dict[str, Entry], int]:
    """Lay the tensors out in one byte stream. Return each tensor's manifest entry by name, and the stream's size in bytes."""
    entries: dict[str, Entry] = {}
    offsets: dict[object, int] = {}
    end = 0
    for name, tensor in state_dict.items():
        dtype = get_dtype_name(tensor.dtype)
        shape = tuple(tensor.shape)
        is_torch = not isinstance(tensor, np.ndarray)
        memory = (tensor.device, tensor.data_ptr(), tensor.stride()) if is_torch else (tensor.ctypes.data, tensor.strides)
        offset = offsets.setdefault((memory, dtype, shape), end)
        entries[name] = Entry(dtype, shape, is_torch or is_foreign(dtype), offset, tensor.nbytes)
        end = max(end, offset + math.ceil(tensor.nbytes / _ALIGNMENT) * _ALIGNMENT)
    return entries, end


def parse_manifest(data: bytes) -> dict[str, Entry]:
    try:
        return {name: Entry(dtype, tuple(shape), *rest) for name, (dtype, shape, *rest) in json.loads(data).items()}
    except (ValueError, TypeError, AttributeError) as error:
        raise ProtocolError("the manifest of the weights is invalid", why=str(error), hint="Pass the handle unchanged.") from None


def require_same_tensors(entries: Mapping[str, Entry], state_dict: Mapping[str, Array]) -> None:
    """Raise LayoutMismatchError, naming the first few differences, unless all names, dtypes and shapes agree."""
    ours = {name: f"{get_dtype_name(tensor.dtype)}{list(tensor.shape)}" for name, tensor in state_dict.items()}
    theirs = {name: f"{entry.dtype}{list(entry.shape)}" for name, entry in entries.items()}
    if names := [name for name in ours | theirs if ours.get(name) != theirs.get(name)]:
        why = "; ".join(f"{name}: {ours.get(name, 'missing')} here, {theirs.get(name, 'missing')} there" for name in names[:5])
        raise LayoutMismatchError(f"state_dict differs from the published one in {len(names)} tensors", why=why, field=names[0])


def _is_plain(tensor: Any) -> bool:
    if isinstance(tensor, np.ndarray):
        return tensor.dtype.kind in "biufc" or is_foreign(get_dtype_name(tensor.dtype))
    is_special = tensor.is_meta or tensor.is_quantized or tensor.is_nested or hasattr(tensor, "__tensor_flatten__")
    return str(tensor.layout) == "torch.strided" and not is_special
