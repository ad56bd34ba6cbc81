"""Confines the IDs that a client gives its media to its tenant, because vLLM's media caches ignore ``cache_salt``. Pure.

Such an ID is the ``uuid`` of a content part. Anywhere else, as in a message, a document or a schema, that is the user's data.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterator, Mapping
from typing import Any

from kvferry.errors import InvalidRequestError
from kvferry.router.payloads.raw import Raw

# The fields of a message, a tool result or a document to score from which vLLM reads content parts.
_PART_FIELDS = ("content", "output", "reasoning")
# vLLM reads no content parts from these, nor from *args. Any other field may hold them on one of its routes, now or later.
_DATA_FIELDS = (
    *("prompt", "token_ids", "metadata", "tools", "response_format", "structured_outputs", "sampling_params"),
    *("state", "questions", "data"),
)
_KEY = b'"uuid":'  # The only spelling in unparsed text.

_Holder = tuple[dict[str, Any] | Raw, tuple[str, ...]]


def scope_media_ids(body: Mapping[str, Any], tenant: str) -> None:
    """Start each ID with a digest of ``tenant``. Raises InvalidRequestError if one is not a string."""
    prefix = f"tenant-{hashlib.sha256(tenant.encode()).hexdigest()[:32]}-"
    for holder, through in find_parts(body):
        if isinstance(holder, Raw):
            _scope_unparsed(holder, through, prefix.encode())
        elif isinstance(given := holder.get("uuid"), str):
            holder["uuid"] = prefix + given
        elif given is not None:
            raise _explain_invalid()


def refuse_features(body: Mapping[str, Any]) -> None:
    """Raise InvalidRequestError for precomputed media, whose hashes could be those of another tenant's."""
    if body.get("features"):
        raise InvalidRequestError("features: needs an API key that is not confined to a tenant", field="features")


def find_parts(body: Mapping[str, Any]) -> Iterator[_Holder]:
    """Yield each parsed content part, and each unparsed value with the fields that lead to its parts, as for ``Raw.drop``."""
    for name, value in body.items():
        if name not in _DATA_FIELDS and not name.endswith("args"):
            yield from _walk(value, () if name == "content_parts" else _PART_FIELDS)


def _walk(value: object, through: tuple[str, ...]) -> Iterator[_Holder]:
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, list):
            pending += item
        elif isinstance(item, dict) and through:
            yield from _walk([item.get(name) for name in through], ())
        elif isinstance(item, dict | Raw):
            yield item, through


def _scope_unparsed(raw: Raw, through: tuple[str, ...], prefix: bytes) -> None:
    """Edit the IDs without parsing the value, which may be large.

    Each ``uuid`` member is split into an empty one and a marker with its value. ``Raw.drop`` removes the empty one from content
    parts only, so the markers that then stand alone are IDs.
    """
    if not re.search(_KEY, raw.text):
        return
    marker = b'"%b":' % secrets.token_hex(8).encode()
    split = _KEY + b"0," + marker
    marked = Raw(memoryview(bytearray(raw.text).replace(_KEY, split)))
    marked.drop("uuid", through)
    text = bytearray(marked.text).replace(split, _KEY)
    del marked
    text = text.replace(marker + b'"', _KEY + b'"' + prefix)
    text = text.replace(marker + b"null", _KEY + b"null")
    if marker in text:
        raise _explain_invalid()
    raw.text = memoryview(text)


def _explain_invalid() -> InvalidRequestError:
    return InvalidRequestError("uuid: must be a string in a content part", hint="Quote it, or remove it.", field="uuid")
