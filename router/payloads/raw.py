"""Reads a large JSON request without parsing its long values, which the router only passes on. Pure.

The core validates the body and gives each name one spelling. The objects whose fields the router checks become dictionaries and
are rewritten, so an engine never sees a duplicate or another spelling of a field that was checked or removed.
"""

from __future__ import annotations

import contextlib
import copy
import json
from collections.abc import Callable, Mapping
from typing import Any

from kvferry.errors import InvalidRequestError
from kvferry.router import native

PROMPT_FIELDS = ("tools", "system", "instructions", "messages", "input", "prompt", "token_ids", "text", "input_ids")

_MAX_FIELDS = 1024
_SHORT_BYTES = 512  # Values up to this size are always parsed.
_MAX_PARSED_BYTES = 256 << 10  # The budget for parsing the longer values of one request.
_MAX_OUTLINE_BYTES = 64 << 10
# These fields are always parsed, because the router needs their whole values.
_NEEDED = ("model", "lora_path", "stop", "previous_response_id", "cache_salt")
# Objects of options, such as sampling_params and its extra_args, are read field by field.
_OPTIONS = ("args", "params", "options")
_MAX_OPTIONS_DEPTH = 2
# What the router looks at in tools, messages and content blocks.
_NESTING = ("content", "output")
_HINTS = ("type", "ttl", "cache_control", "prompt_cache_breakpoint")


class Raw:
    """A long JSON value, as a view of the request's buffer without whitespace or needless escapes.

    Attributes:
        num_tokens: Its length if it is an array of token IDs, otherwise 0.
        num_media_bytes: The size of its inline media, beyond the first 4 KiB of each.
        num_items: Its length if it is an array, otherwise 0.
        num_media: Its content blocks with an image, a video or a sound.
        outline: For a part of the prompt, a small value of the same shape. Strings are empty, numbers are 0, arrays omit repeated
            items after the third, and objects keep only their content and their type and cache hints.
    """

    # Not a dataclass, which msgspec would serialize.
    __slots__ = ("num_items", "num_media", "num_media_bytes", "num_tokens", "outline", "text")

    def __init__(
        self, text: memoryview, num_tokens: int = 0, num_media_bytes: int = 0, num_items: int = 0, num_media: int = 0
    ) -> None:
        self.text = text
        self.num_tokens = num_tokens
        self.num_media_bytes = num_media_bytes
        self.num_items = num_items
        self.num_media = num_media
        self.outline: Any = None

    def drop(self, name: str, through: tuple[str, ...] = ()) -> None:
        """Remove a field from this object or the objects in this array, or else from the objects in their fields ``through``."""
        if not self.num_tokens and self.text[0] in b"[{":
            self.text = self.text[: native.prompts.drop_members(self.text, name, through)]


def outline(body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a request with the outline of each unparsed part of its prompt, for checks that do not read the text."""
    if Raw not in map(type, body.values()):
        return body
    return {name: value.outline if type(value) is Raw and name in PROMPT_FIELDS else value for name, value in body.items()}


def release(body: Mapping[str, Any], depth: int = _MAX_OPTIONS_DEPTH) -> None:
    """Free the buffer of a request that has ended. If it failed, its objects form cycles that keep it until a full collection."""
    for value in body.values():
        if type(value) is Raw:
            with contextlib.suppress(BufferError):  # A thread is still scanning it.
                value.text.release()
        elif depth and type(value) is dict:
            release(value, depth - 1)


def retain(body: Mapping[str, Any], depth: int = _MAX_OPTIONS_DEPTH) -> dict[str, Any]:
    """Return a request that stays readable after :func:`release`, for work that may outlive it. The buffer is not copied."""
    retained = dict(body)
    for name, value in body.items():
        if type(value) is Raw:
            retained[name] = copy.copy(value)
            retained[name].text = memoryview(value.text)
        elif depth and type(value) is dict:
            retained[name] = retain(value, depth - 1)
    return retained


class RawReader:
    """Reads one request. No step holds the GIL for long. ``parse`` is for the values that do not stay :class:`Raw`."""

    def __init__(self, parse: Callable[[bytes], Any]) -> None:
        self._parse = parse
        self._num_fields_left = _MAX_FIELDS
        self._num_bytes_left = _MAX_PARSED_BYTES

    def read(self, raw: bytes | bytearray) -> dict[str, Any] | None:
        """Return the fields, or None for another value than an object. Raises ValueError or InvalidRequestError.

        A bytearray is rewritten in place to an equivalent text, and must not change afterwards.
        """
        if (encoding := json.detect_encoding(raw)) != "utf-8":
            raw = raw.decode(encoding, "surrogatepass").encode("utf-8", "surrogatepass")
        text = memoryview(raw if isinstance(raw, bytearray) else bytearray(raw))
        fields = self._read_fields(text, 0)
        return fields if text[0] == ord("{") else None

    def _read_fields(self, text: memoryview, depth: int) -> dict[str, Any]:
        members = native.prompts.normalize(text, self._num_fields_left)
        self._num_fields_left -= len(members)
        if self._num_fields_left < 0 or any(start - name > _SHORT_BYTES for name, start, *_ in members):
            raise InvalidRequestError(f"a large body may have {_MAX_FIELDS} fields, with names of up to 500 bytes")
        fields: dict[str, Any] = {
            self._parse(bytes(text[name : start - 1])): Raw(text[start:end], *counts) for name, start, end, *counts in members
        }
        for name in sorted(fields, key=lambda name: (name not in _NEEDED, len(fields[name].text))):
            fields[name] = self._read_value(name, fields[name], depth)
        return fields

    def _read_value(self, name: str, value: Raw, depth: int) -> Any:
        if (size := len(value.text)) <= _SHORT_BYTES:
            return self._parse(bytes(value.text))
        if name in PROMPT_FIELDS and not depth:
            shape = b"[0,0]" if value.num_tokens else native.prompts.outline(value.text, _NESTING, _HINTS, _MAX_OUTLINE_BYTES)
            if shape is None:
                raise InvalidRequestError(f"{name}: has too many different block types or cache hints", field=name)
            value.outline = self._parse(shape)
        elif size <= self._num_bytes_left:
            self._num_bytes_left -= size
            return self._parse(bytes(value.text))
        elif name in _NEEDED and not depth:
            raise InvalidRequestError(f"{name}: exceeds {_MAX_PARSED_BYTES >> 10} KiB", field=name)
        elif name.endswith(_OPTIONS) and value.text[0] == ord("{") and depth < _MAX_OPTIONS_DEPTH:
            return self._read_fields(value.text, depth + 1)
        return value
