"""Reads request traces in Mooncake's JSON Lines format and Azure's CSV format.

A *trace* is a recorded sequence of requests with their arrival times and lengths. Read ``request.py`` first.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain, islice
from pathlib import Path

from kvferry.errors import ConfigError
from kvferry.sim.traces.azure import MAX_HEADER_LINES, parse_azure
from kvferry.sim.traces.files import read_lines
from kvferry.sim.traces.mooncake import parse_mooncake
from kvferry.sim.traces.request import BLOCK_TOKENS, TraceRequest

__all__ = ["BLOCK_TOKENS", "TraceRequest", "load_trace", "read_trace"]


def load_trace(path: Path, *, block_tokens: int | None = None, max_requests: int | None = None) -> list[TraceRequest]:
    """Read a trace from a file or pipe and return its requests in arrival order.

    The format, compression (gzip, bzip2, xz) and encoding (UTF-8, UTF-16, UTF-32) are detected from the content.

    Args:
        block_tokens: Tokens per block ID. If given, lengths are required and IDs are optional. Otherwise only the IDs are read.
        max_requests: Stop reading after this many requests.

    Raises:
        ConfigError: The file cannot be opened.
        InvalidRequestError: The content is malformed. The message names the file, the line and the cause.
    """
    try:
        with path.open("rb") as file, closing(read_lines(file, str(path))) as lines:
            return sorted(islice(_parse(lines, str(path), block_tokens), max_requests), key=lambda request: request.seconds)
    except OSError as error:
        raise ConfigError(f"the trace {path} cannot be read", why=error.strerror or str(error)) from error


def read_trace(lines: Iterable[str], source: str = "trace") -> list[TraceRequest]:
    """Parse the times and block IDs of a Mooncake trace. Raises InvalidRequestError that names ``source`` and the line."""
    return list(parse_mooncake(lines, source, None))


def _parse(lines: Iterator[str], source: str, block_tokens: int | None) -> Iterator[TraceRequest]:
    head = list(islice(lines, MAX_HEADER_LINES))
    initials = {line.lstrip("\ufeff").strip()[:1] for line in head} - {""}
    if block_tokens and initials and initials.isdisjoint("{["):
        return parse_azure(chain(head, lines), source)
    return parse_mooncake(chain(head, lines), source, block_tokens)
