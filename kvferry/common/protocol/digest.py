"""The hand-off digest, which a decode instance sends so that the prefill instance can check that its KV fits. Pure.

It consists of 16-byte fields in the order of :class:`Field`. A field of zeros means "nothing special", and trailing fields of
zeros are omitted. A text prompt on checkpoint weights therefore has the token field alone.
"""

from __future__ import annotations

from enum import IntEnum
from hashlib import blake2b
from typing import NamedTuple

_FIELD_BYTES = 16
_DEFAULT = bytes(_FIELD_BYTES)
_UNKNOWN = b"\xff" * _FIELD_BYTES


class Field(IntEnum):
    """The fields of a hand-off digest, in wire order."""

    TOKENS = 0
    WEIGHTS = 1
    MEDIA = 2
    ADAPTER = 3
    PROCESSOR = 4


_MAX_BYTES = len(Field) * _FIELD_BYTES


class Mismatch(NamedTuple):
    """The reason that a hand-off is refused, and what the operator can do about it."""

    why: str
    hint: str


_EXPLANATIONS = {
    Field.TOKENS: ("token IDs", "Chat templates may insert the date: give all engines the same time zone and template."),
    Field.WEIGHTS: ("weights", "This is expected during a weight update. If it persists, see the engines' logs."),
    Field.MEDIA: ("media or prompt embeddings", "Give all engines the same --model and multimodal settings."),
    Field.ADAPTER: ("LoRA weights", "Load the adapter from files with the same content on all engines."),
    Field.PROCESSOR: ("media processors", "Start all engines on the same processor files and version of transformers."),
}


def hash_values(*values: object) -> str:
    """Return 32 hex digits that identify ``values``, whose ``repr`` must be the same in every process."""
    return blake2b(repr(values).encode(), digest_size=_FIELD_BYTES).hexdigest()


def with_field(digest: bytes, field: Field, value: str | None) -> bytes:
    """Return ``digest`` with ``field`` set. An empty value changes nothing; None means unknown and never matches."""
    if value == "":
        return digest
    start = field * _FIELD_BYTES
    content = _UNKNOWN if value is None else bytes.fromhex(hash_values(value))
    return digest[:start].ljust(start, b"\0") + content + digest[start + _FIELD_BYTES :]


def find_mismatch(prefill: bytes, decode: bytes) -> Mismatch | None:
    """Return why KV computed for the digest ``prefill`` does not fit a request with the digest ``decode``, or None if it fits."""
    if prefill == decode and len(decode) <= _MAX_BYTES and _UNKNOWN not in decode:
        return None
    decode = decode or prefill[:_FIELD_BYTES]  # A decode instance may send no digest. That skips only the check of the token IDs.
    for field, (subject, hint) in _EXPLANATIONS.items():
        ours = _read(prefill, field)
        theirs = _read(decode, field)
        if _UNKNOWN in (ours, theirs):
            return Mismatch(f"the {'prefill' if ours == _UNKNOWN else 'decode'} instance cannot identify its {subject}", hint)
        if ours != theirs:
            return Mismatch(f"the prefill and decode instances have different {subject}", hint)
    if len(decode) > _MAX_BYTES:
        return Mismatch("the decode instance checks an input that this release does not know", "Upgrade the prefill instance.")
    return None


def _read(digest: bytes, field: Field) -> bytes:
    return digest[field * _FIELD_BYTES : (field + 1) * _FIELD_BYTES] or _DEFAULT
