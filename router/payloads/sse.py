"""Reads server-sent events as the WHATWG HTML standard defines them, and rewrites them in one normal form. Pure.

All other code in the router handles only that form, which is what vLLM and SGLang write. Lines end with LF, and a space follows
each field's colon. An event has at most one each of ``event``, ``id`` and ``retry``, then its data, and then one blank line. A
JSON object takes a single data line. A comment is a block of its own. ``relay/events.cpp`` in the native core writes the same.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

DONE = b"data: [DONE]\n\n"

_BOM = b"\xef\xbb\xbf"
_DATA = b"data: "
_PING = b"event: ping\n"
_COMMENT_LINES = re.compile(rb"(?::[^\n]*\n)+")


class Batch(NamedTuple):
    """Whole blocks in normal form: either events, or keep-alives, which are comments, pings and events with empty data."""

    text: bytes
    is_keep_alive: bool = False


class BlockReader:
    """Cuts a stream into blocks, which are the lines up to a blank one. An unfinished block at the end is never returned."""

    def __init__(self) -> None:
        self._rest: list[bytes] = []  # An event can be megabytes, so its parts are not joined here.
        self._opening: bytes | None = b""  # The stream's first bytes, while they may be a byte order mark.
        self._follows_cr = False

    @property
    def is_between_blocks(self) -> bool:
        return not self._rest and self._opening is None

    def feed(self, part: bytes) -> list[bytes]:
        """Take the next bytes, and return the pieces of the blocks that they complete, with LF line ends."""
        part = self._convert_line_ends(self._skip_bom(part))
        if self._rest and self._rest[-1].endswith(b"\n") and part.startswith(b"\n"):
            end = max(part.rfind(b"\n\n") + 2, 1)
        else:
            # Most parts of a long event have no line end, and searching for one byte is much faster than for two.
            blank_line = part.rfind(b"\n\n") if b"\n" in part else -1
            end = blank_line + 2 if blank_line >= 0 else 0
        pieces = []
        if end:
            pieces = [*self._rest, part[:end]]
            self._rest = []
            part = part[end:]
        if not self._rest:
            part = part.lstrip(b"\n")
            if comments := _COMMENT_LINES.match(part):  # A keep-alive needs no blank line.
                pieces += comments[0], b"\n"
                part = part[comments.end() :]
        if part:
            self._rest.append(part)
        return pieces

    def _skip_bom(self, part: bytes) -> bytes:
        if self._opening is None:
            return part
        opening = self._opening + part
        self._opening = opening if _BOM.startswith(opening) else None
        return opening.removeprefix(_BOM) if self._opening is None else b""

    def _convert_line_ends(self, part: bytes) -> bytes:
        """A CR ends its line at once, so that no event waits for an LF that may never come."""
        start = self._follows_cr and part.startswith(b"\n")
        self._follows_cr = part.endswith(b"\r")
        return part[start:].replace(b"\r\n", b"\n").replace(b"\r", b"\n") if b"\r" in part else part[start:]


def normalize(pieces: Sequence[bytes]) -> list[Batch]:
    """Return the events and keep-alives in the result of :meth:`BlockReader.feed`, in order."""
    text = b"".join(pieces)  # A large join releases the GIL.
    if is_normal(text, 0, len(text)):
        return [Batch(text)]
    blocks = filter(None, map(_normalize_block, text.split(b"\n\n")))
    return [Batch(b"".join(run), is_keep_alive) for is_keep_alive, run in groupby(blocks, _is_keep_alive)]


def is_normal(text: bytes, start: int, end: int) -> bool:
    """Return whether a span is certainly whole events in normal form. It is quick, and accepts only the engines' usual ones."""
    if text.find(b"\r", start, end) >= 0:
        return False
    while start < end:
        if text.startswith(b"event: ", start) and not text.startswith((_PING, b"event: \n"), start):
            start = text.find(b"\n", start, end) + 1 or end
        stop = text.find(b"\n", start, end)
        if stop < 0 or not text.startswith((b"data: {", DONE), start) or not text.startswith(b"\n\n", stop, end):
            return False
        start = stop + 2
    return True


def split_events(events: bytes) -> list[bytes]:
    """Return each event of a batch, with its blank line."""
    return [event + b"\n\n" for event in events.split(b"\n\n")[:-1]]


def split_event(event: bytes) -> tuple[bytes, bytes]:
    """Return the lines that precede an event's data, and all that follows ``data: ``. Without data, the second is empty."""
    if event.startswith(_DATA):
        return b"", event[len(_DATA) :]
    head, found, data = event.partition(b"\n" + _DATA)
    return head + found[:1], data


def _normalize_block(block: bytes) -> bytes:
    fields = dict.fromkeys((b"event", b"id", b"retry"), b"")
    lines = []
    comment = b""
    for line in block.split(b"\n"):
        name, _, value = line.partition(b":")
        value = value.removeprefix(b" ")
        if name == b"data":
            lines.append(value)
        elif line.startswith(b":"):
            comment = line + b"\n\n"
        elif name == b"event" or (name == b"id" and b"\0" not in value) or (name == b"retry" and value.isdigit()):
            fields[name] = b"%b: %b\n" % (name, value) if value or name == b"id" else b""
    if not lines:
        return comment
    return b"".join((*fields.values(), *(b"data: %b\n" % line for line in _compact_json(lines)), b"\n"))


def _compact_json(lines: list[bytes]) -> list[bytes]:
    """Rewrite a JSON object that spans lines or is indented, because the router finds its fields without parsing it."""
    if (len(lines) > 1 or lines[0][:1].isspace()) and (data := b"\n".join(lines)).lstrip().startswith(b"{"):
        with contextlib.suppress(ValueError, RecursionError):
            return [json.dumps(json.loads(data), separators=(",", ":")).encode()]
    return lines


def _is_keep_alive(block: bytes) -> bool:
    return block.startswith((b":", _PING)) or split_event(block)[1].isspace()
