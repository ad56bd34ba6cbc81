"""Reads and writes the multipart forms of vLLM's audio routes. Pure.

Form parsers disagree about quoting, escapes, charsets and malformed parts. The engine therefore gets a form that the router
wrote from the fields that it checked, never the client's bytes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from email.message import Message
from email.parser import HeaderParser
from email.utils import collapse_rfc2231_value
from urllib.parse import quote

from kvferry.errors import InvalidRequestError
from kvferry.router.payloads.spliced import Piece, Spliced

_MAX_FIELDS = 1000
_MAX_HEADER_BYTES = 4096
_NAME = re.compile(r"[\w.\[\]-]+", re.ASCII)
_MEDIA_TYPE = re.compile(r"[\w.+-]+/[\w.+-]+", re.ASCII)
# The charsets that clients use. Python also has codecs that take quadratic time, such as punycode.
_CHARSET = re.compile(r"utf-?(8|16|32)(-?[bl]e)?|(us-)?ascii|latin-?1|iso-8859-\d+|(windows-|cp)125\d")


@dataclass(frozen=True, slots=True)
class Field:
    """A part of a form. It is UTF-8 text unless it has a ``filename``."""

    name: str
    value: bytes | memoryview
    filename: str | None = None
    media_type: str = ""


def read(content_type: str, raw: bytes) -> list[Field]:
    """Return the fields of a ``multipart/form-data`` body. Raises InvalidRequestError."""
    try:
        header = Message()
        header["content-type"] = content_type
        if header.get_content_type() != "multipart/form-data" or not (boundary := header.get_boundary()):
            raise ValueError("Content-Type must be multipart/form-data with a boundary")
        parts = _split(raw, b"\r\n--" + boundary.encode())
        if not parts or bytes(parts.pop()[:2]) != b"--":
            raise ValueError(f"it has no closing boundary within {_MAX_FIELDS} fields")
        if not _CHARSET.fullmatch(charset := header.get_content_charset("utf-8")):
            raise ValueError("its charset is not supported")
        return [_read_field(part, charset) for part in parts]
    except (ValueError, LookupError, TypeError) as error:
        raise InvalidRequestError("the body is not a valid form", why=ascii(str(error))[1:-1][:200]) from None


def write(fields: Sequence[Field], boundary: str) -> Spliced:
    """Return the body of a form. ``boundary`` must be unpredictable, so that no value contains it."""
    parts: list[Piece] = []
    for field in fields:
        head = f'--{boundary}\r\nContent-Disposition: form-data; name="{field.name}"'
        if field.filename is not None:
            head += f'; filename="{quote(field.filename, safe=" ()+,@[]%", errors="replace")}"'
        if field.media_type:
            head += f"\r\nContent-Type: {field.media_type}"
        parts += (f"{head}\r\n\r\n".encode(), field.value, b"\r\n")
    return Spliced((*parts, f"--{boundary}--\r\n".encode()))


def _split(raw: bytes, delimiter: bytes) -> list[memoryview]:
    """Return what follows each delimiter, up to the next. The first needs no line break before it."""
    parts: list[memoryview] = []
    view = memoryview(raw)
    end = -2 if raw.startswith(delimiter[2:]) else raw.find(delimiter)
    while end != -1:
        start = end + len(delimiter)
        end = raw.find(delimiter, start) if len(parts) < _MAX_FIELDS else -1
        parts.append(view[start : None if end == -1 else end])
    return parts


def _read_field(part: memoryview, charset: str) -> Field:
    if (end := bytes(part[:_MAX_HEADER_BYTES]).find(b"\r\n\r\n")) < 0:
        raise ValueError("a field's headers do not end")
    headers = HeaderParser().parsestr(str(part[:end], errors="replace").lstrip())
    value = part[end + 4 :]
    name = collapse_rfc2231_value(headers.get_param("name", "", "content-disposition"))
    if not _NAME.fullmatch(name):
        raise ValueError("a field has no valid name")
    if (filename := headers.get_param("filename", None, "content-disposition")) is None:
        return Field(name, str(value, charset, "replace").encode(errors="replace"))
    media_type = headers.get_content_type() if "content-type" in headers else ""
    return Field(name, value, collapse_rfc2231_value(filename), media_type if _MEDIA_TYPE.fullmatch(media_type) else "")
