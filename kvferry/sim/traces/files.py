"""Reads the lines of a trace file, detecting its compression and encoding."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import zlib
from collections.abc import Generator

from kvferry.errors import InvalidRequestError

_MAX_LINE_CHARS = 16 << 20  # Bounds memory use on a file without line breaks.
_HEADER_BYTES = 8
_UNSUPPORTED_FORMATS = {b"\x28\xb5\x2f\xfd": "Zstandard", b"PK\x03\x04": "ZIP", b"PAR1": "Parquet"}


def read_lines(file: io.BufferedReader, source: str) -> Generator[str, None, None]:
    """Yield decoded lines. Raises InvalidRequestError that names ``source`` and the line."""
    stream = _decompress(file, source)
    number = 1
    try:
        encoding = json.detect_encoding(stream.peek(_HEADER_BYTES))
        # Undecodable bytes are harmless in ignored fields. Anywhere else, the replacement character fails validation.
        with io.TextIOWrapper(stream, encoding, errors="replace") as text:
            while line := text.readline(_MAX_LINE_CHARS + 1):
                if len(line) > _MAX_LINE_CHARS:
                    why = f"the line is longer than {_MAX_LINE_CHARS:,} characters"
                    raise InvalidRequestError(f"{source}, line {number}", why=why, hint="Write one request per line.")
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
        hint = "Convert it to text, either plain or compressed with gzip, bzip2 or xz."
        raise InvalidRequestError(f"{source} is a {name} file, which is not supported", hint=hint)
    return file
