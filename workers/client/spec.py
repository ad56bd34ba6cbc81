"""Describes a client's KV, and derives its layout, fingerprint and block keys. Pure (no I/O)."""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Iterable, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import cache, cached_property
from typing import Any

import numpy as np

from kvferry.common.protocol.client_salts import describe_shard, make_client_salt
from kvferry.errors import InvalidRequestError
from kvferry.keys import NAMED_SALT, BlockKey, Fingerprint, Namespace, block_keys, hash_names
from kvferry.layout import HND, NHD, DType, Kind, Layout

_ABBREVIATIONS = {"fp16": "float16", "half": "float16", "bf16": "bfloat16", "fp32": "float32", "fp64": "float64"}
_BYTE_DTYPES = ("uint8", "int8", "float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz")
# numpy lacks bfloat16 and FP8. Each is represented by a structured dtype with one field that has the type's name.
_RECORDS = {name: np.dtype([(name, "u2" if name == "bfloat16" else "u1")]) for name in ("bfloat16", *_BYTE_DTYPES[2:])}


@cache  # The result is cached, because formatting a numpy dtype is slow.
def _format_dtype(dtype: np.dtype[Any]) -> str:
    return next((name for name, record in _RECORDS.items() if dtype == record), str(dtype))


def get_dtype_name(dtype: Any) -> str:
    """Return torch's name for a dtype of numpy, torch or Paddle, or for a string."""
    if isinstance(dtype, np.dtype):
        return _format_dtype(dtype)
    name = str(np.dtype(dtype) if isinstance(dtype, type) else dtype).lower().removeprefix("torch.").removeprefix("paddle.")
    return _ABBREVIATIONS.get(name, name)


def is_foreign(name: str) -> bool:
    """Return whether ``name`` is bfloat16 or an FP8 type, which numpy lacks."""
    return name in _RECORDS


def get_numpy_dtype(name: str) -> np.dtype[Any]:
    """Return the numpy dtype for a torch-style name, or a stand-in for bfloat16 and FP8. Raises TypeError if it is unknown."""
    return _RECORDS[name] if is_foreign(name) else np.dtype(name)


@dataclass(frozen=True)
class KVSpec:
    """The model and the shape of its KV. Clients share KV only if their specs agree.

    Attributes:
        model: A name that is unique to the model and its checkpoint, or a complete fingerprint.
        layers: Number of attention layers in this process.
        heads: Number of KV heads of the whole model. Each tensor-parallel rank holds an equal share, and at least one.
        dtype: A dtype of numpy, torch or Paddle, or the name of one.
        block_tokens: Tokens per block.
        latent: Whether each layer has one MLA latent instead of K and V. ``heads`` must then be 1.
        first_layer: Number of layers in earlier pipeline stages.
        layers_after: Number of layers in later pipeline stages.
        head_major: Whether the pages of a paged cache are ``[heads, block_tokens, head_dim]``. Peers need not agree on it.

    Raises:
        InvalidRequestError: A field is invalid.
    """

    model: str | Fingerprint
    _: KW_ONLY
    layers: int
    heads: int
    head_dim: int
    dtype: Any
    block_tokens: int = 16
    latent: bool = False
    tp_rank: int = 0
    tp_size: int = 1
    first_layer: int = 0
    layers_after: int = 0
    head_major: bool = False

    def __post_init__(self) -> None:
        if not self.model or not isinstance(self.model, str | Fingerprint):
            raise InvalidRequestError(f"model must be a non-empty string, got {self.model!r}", field="model")
        sizes = ("layers", "heads", "head_dim", "block_tokens", "tp_size")
        for name in (*sizes, "tp_rank", "first_layer", "layers_after"):
            value = getattr(self, name)
            minimum = int(name in sizes)
            if not isinstance(value, int | np.integer) or value < minimum:
                raise InvalidRequestError(f"{name} must be an integer of at least {minimum}, got {value!r}", field=name)
            object.__setattr__(self, name, int(value))
        if self.heads % self.tp_size and self.tp_size % self.heads:
            raise InvalidRequestError(f"{self.heads} heads cannot be divided among {self.tp_size} ranks", field="tp_size")
        if self.dtype_name not in (supported := {*_BYTE_DTYPES, *(each.value for each in DType)}):
            hint = f"Use one of {', '.join(sorted(supported))}."
            raise InvalidRequestError(f"dtype {self.dtype_name} is not supported", hint=hint, field="dtype")
        try:
            _ = self.layout
        except ValueError as error:
            raise InvalidRequestError("invalid KV spec", why=str(error)) from None

    @cached_property
    def dtype_name(self) -> str:
        return get_dtype_name(self.dtype)

    @cached_property
    def layout(self) -> Layout:
        """The ``Layout`` of this rank's shard of the KV. It describes a block's shape, and leaves the block count unset."""
        return Layout(
            layers=self.layers,
            tensors=1 if self.latent else 2,
            heads=max(1, self.heads // self.tp_size),
            head_dim=self.head_dim,
            dtype=DType("uint8" if self.dtype_name in _BYTE_DTYPES else self.dtype_name),
            block_tokens=self.block_tokens,
            order=HND if self.head_major else NHD,
            kind=Kind.LATENT if self.latent else Kind.HEADS,
            tp_rank=self.tp_rank,
            tp_size=self.tp_size,
            head_copies=max(1, self.tp_size // self.heads),
            first_layer=self.first_layer,
            layers_after=self.layers_after,
        )

    @cached_property
    def shard(self) -> tuple[int, ...]:
        """Identifies this rank's heads and layers, as an input to block key hashes. Ranks that hold the same ones agree on it."""
        return describe_shard(self.layout)

    @cached_property
    def fingerprint(self) -> Fingerprint:
        if isinstance(self.model, str):
            return Fingerprint(self.model, "", self.dtype_name)
        if self.model.dtype == self.dtype_name:
            return self.model
        # Put the KV dtype into the fingerprint, so that different FP8 formats do not match. The layout cannot tell them apart,
        # because it treats them all as uint8.
        return replace(self.model, dtype=f"{self.model.dtype}, KV in {self.dtype_name}")


class KeySpace:
    """Hashes tokens or callers' keys into block keys that are specific to one namespace, model, shard and weight version.

    Do not change the hashing, or blocks that are already stored would no longer be found.
    """

    def __init__(self, spec: KVSpec, namespace: Namespace, weight_version: str) -> None:
        self.namespace = namespace
        self.weight_version = weight_version
        self._spec = spec
        self.token_salt = make_client_salt(spec.layout, weight_version)
        self._scope = self.token_salt.encode()
        root = json.dumps([namespace, spec.fingerprint.to_json(), spec.block_tokens]).encode() + self._scope
        self.name_salt = NAMED_SALT + hashlib.sha256(root).hexdigest()

    def hash_tokens(self, tokens: Sequence[int]) -> tuple[BlockKey, ...]:
        """Return the key of each full block."""
        spec = self._spec
        try:
            struct.pack(f"<{len(tokens)}I", *tokens)
        except (struct.error, TypeError):
            raise InvalidRequestError("tokens must be a flat sequence of integers from 0 to 2**32 - 1", field="tokens") from None
        return tuple(block_keys(self.namespace, spec.fingerprint, spec.block_tokens, tokens, [self._scope]))

    def hash_names(self, names: Iterable[str | bytes]) -> tuple[BlockKey, ...]:
        """Hash each of the caller's keys into a block key. Each is hashed independently, and not chained like token blocks."""
        if isinstance(names, str):
            raise InvalidRequestError("keys must be a sequence, not one string", field="keys")
        try:
            keys = hash_names(self.name_salt, names)
        except TypeError:
            raise InvalidRequestError("keys must be a sequence of strings or bytes", field="keys") from None
        if len(set(keys)) < len(keys):
            raise InvalidRequestError("keys must be distinct", field="keys")
        return tuple(keys)
