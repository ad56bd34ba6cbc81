"""Reads request traces in Mooncake's JSON Lines format.

Each line is one request: ``{"timestamp": milliseconds, "hash_ids": [...]}``. The IDs name the prompt's blocks in order, so
requests with a common prefix start with the same IDs. Other fields are ignored.
"""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import math
import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from kvferry.errors import ConfigError, InvalidRequestError
from kvferry.keys import BlockKey

__all__ = ["BLOCK_TOKENS", "TraceRequest", "load_trace", "read_trace"]

BLOCK_TOKENS = 512
"""Tokens per block in the published Mooncake traces."""

_MAX_LINE_CHARS = 16 << 20  # Bounds memory use on a file without line breaks.
_MAX_QUOTED_CHARS = 40
_MAX_EXACT_FLOAT = 2**53  # From here on, different IDs can round to the same float.
_HEADER_BYTES = 8
_UNSUPPORTED_FORMATS = {b"\x28\xb5\x2f\xfd": "Zstandard", b"PK\x03\x04": "ZIP", b"PAR1": "Parquet"}
_FORMAT_HINT = 'Write one JSON object per line, for example {"timestamp": 1500, "hash_ids": [0, 1, 2]}.'


@dataclass(frozen=True, slots=True)
class TraceRequest:
    """One request of a trace: its arrival time in ``seconds`` and the ``keys`` of its prompt's blocks, in order."""

    seconds: float
    keys: tuple[BlockKey, ...]


def load_trace(path: Path) -> list[TraceRequest]:
    """Read a trace from a file or pipe and return its requests in arrival order.

    Compression (gzip, bzip2, xz) and encoding (UTF-8, UTF-16, UTF-32) are detected from the content.

    Raises:
        ConfigError: The file cannot be opened.
        InvalidRequestError: The content is malformed. The message names the file, the line and the cause.
    """
    try:
        with path.open("rb") as file:
            trace = read_trace(_read_lines(file, str(path)), str(path))
    except OSError as error:
        raise ConfigError(f"the trace {path} cannot be read", why=error.strerror or str(error)) from error
    return sorted(trace, key=lambda request: request.seconds)


def read_trace(lines: Iterable[str], source: str = "trace") -> list[TraceRequest]:
    """Parse the lines of a trace, skipping blank ones. Raises InvalidRequestError that names ``source`` and the line."""
    trace = []
    for number, line in enumerate(lines, 1):
        text = line.lstrip("\ufeff").rstrip()  # Concatenating files can leave a byte order mark on any line.
        if not text:
            continue
        try:
            trace.append(_parse_request(text))
        except ValueError as error:
            raise InvalidRequestError(f"{source}, line {number}", why=str(error), hint=_FORMAT_HINT) from error
    return trace


def _read_lines(file: io.BufferedReader, source: str) -> Iterator[str]:
    stream = _decompress(file, source)
    number = 1
    try:
        encoding = json.detect_encoding(stream.peek(_HEADER_BYTES))
        # Undecodable bytes are harmless in ignored fields. Anywhere else, the replacement character fails validation.
        with io.TextIOWrapper(stream, encoding, errors="replace") as text:
            while line := text.readline(_MAX_LINE_CHARS + 1):
                if len(line) > _MAX_LINE_CHARS:
                    why = f"the line is longer than {_MAX_LINE_CHARS:,} characters"
                    raise InvalidRequestError(f"{source}, line {number}", why=why, hint=_FORMAT_HINT)
                yield line
                number += 1
    except (EOFError, OSError, zlib.error, lzma.LZMAError) as error:
        if stream is file:
            raise
        why = f"the compressed data is {'truncated' if isinstance(error, EOFError) else f'corrupt ({error})'}"
        raise InvalidRequestError(f"{source}, line {number}", why=why, hint="Copy or download the file again.") from error


def _decompress(file: io.BufferedReader, source: str) -> io.BufferedReader | gzip.GzipFile | bz2.BZ2File | lzma.LZMAFile:
    header = file.peek(_HEADER_BYTES)
    if header.startswith(b"\x1f\x8b"):
        return gzip.GzipFile(fileobj=file)
    if header.startswith(b"BZh"):
        return bz2.BZ2File(file)
    if header.startswith(b"\xfd7zXZ"):
        return lzma.LZMAFile(file)
    if name := _UNSUPPORTED_FORMATS.get(header[:4]):
        hint = "Convert it to JSON Lines, either plain or compressed with gzip, bzip2 or xz."
        raise InvalidRequestError(f"{source} is a {name} file, which is not supported", hint=hint)
    return file


def _parse_request(line: str) -> TraceRequest:
    """Parse one line, or raise ValueError with the cause."""
    if line == "[":
        raise ValueError("the file is a JSON array; convert it with `jq -c '.[]'`")
    try:
        entry = json.loads(line)
    except json.JSONDecodeError as error:
        raise ValueError(f"invalid JSON at column {error.colno} ({error.msg})") from error
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    except ValueError as error:  # Python limits the length of integer literals.
        raise ValueError("a number has too many digits") from error
    if not isinstance(entry, dict):
        raise ValueError(f"expected a JSON object, got {_describe(entry)}")
    for name in ("timestamp", "hash_ids"):
        if name not in entry:
            raise ValueError(f"the field {name} is missing")
    return TraceRequest(_parse_timestamp(entry["timestamp"]), _parse_keys(entry["hash_ids"]))


def _parse_timestamp(value: object) -> float:
    """Convert a timestamp in milliseconds to seconds."""
    if isinstance(value, int | float | str) and not isinstance(value, bool):
        with suppress(ValueError, OverflowError):
            if math.isfinite(milliseconds := float(value)):
                return milliseconds / 1000
    raise ValueError(f"timestamp must be a finite number of milliseconds, got {_describe(value)}")


def _parse_keys(value: object) -> tuple[BlockKey, ...]:
    if not isinstance(value, list):
        raise ValueError(f"hash_ids must be an array, got {_describe(value)}")
    keys = tuple(map(_parse_key, value))
    if len(set(keys)) < len(keys):
        repeated = Counter(keys).most_common(1)[0][0].decode()
        raise ValueError(f"hash_ids repeats {_describe(repeated)}, but an ID must identify a block together with its prefix")
    return keys


def _parse_key(value: object) -> BlockKey:
    """Convert a block ID to a key. 7, 7.0 and "7" are the same block."""
    if type(value) is int or (isinstance(value, float) and value.is_integer() and abs(value) < _MAX_EXACT_FLOAT):
        return BlockKey(b"%d" % value)
    if isinstance(value, str) and re.fullmatch(r"[!-~]+", value):
        return BlockKey(value.encode())
    raise ValueError(f"hash_ids must contain exact integers or ASCII hash strings, got {_describe(value)}")


def _describe(value: object) -> str:
    """Format a JSON value briefly for an error message."""
    if isinstance(value, list | dict):
        return "an array" if isinstance(value, list) else "an object"
    text = json.dumps(value)
    return text if len(text) <= _MAX_QUOTED_CHARS else f"{text[:_MAX_QUOTED_CHARS]}..."
