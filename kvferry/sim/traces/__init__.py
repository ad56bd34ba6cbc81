"""Reads request traces in Mooncake's JSON Lines format and Azure's CSV format.

A *trace* is a recorded sequence of requests with their arrival times and lengths. Read ``request.py`` first.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path

from kvferry.errors import ConfigError, InvalidRequestError
from kvferry.sim.traces.azure import MAX_HEADER_LINES, parse_azure
from kvferry.sim.traces.files import read_lines
from kvferry.sim.traces.mooncake import parse_mooncake
from kvferry.sim.traces.request import BLOCK_TOKENS, TraceRequest
from kvferry.sim.traces.timing import TICKS_PER_SECOND, Timing, detect_timing, state_timing

__all__ = ["BLOCK_TOKENS", "TraceRequest", "load_timed_trace"]


def load_timed_trace(
    path: Path, *, block_tokens: int | None = None, max_requests: int | None = None, unit: str | None = None
) -> tuple[list[TraceRequest], Timing]:
    """Read a trace from a file or pipe. Return its requests in arrival order, and how the timestamps were read.

    The format, compression (gzip, bzip2, xz), encoding (UTF-8, UTF-16, UTF-32) and unit of time are detected from the content.

    Args:
        block_tokens: Tokens per block ID. If given, lengths are required and IDs are optional. Otherwise only the IDs are read.
        max_requests: Stop reading after this many requests.
        unit: Overrides the detection of the unit of time.

    Raises:
        ConfigError: The file cannot be opened.
        InvalidRequestError: The content is malformed. The message names the file, the line and the cause.
    """
    source = str(path)
    try:
        with path.open("rb") as file, closing(read_lines(file, source)) as lines:
            head = list(islice(lines, MAX_HEADER_LINES))
            is_csv = bool(block_tokens) and _is_csv(head)
            all_lines = chain(head, lines)
            parsed = parse_azure(all_lines, source) if is_csv else parse_mooncake(all_lines, source, block_tokens)
            requests = sorted(islice(parsed, max_requests), key=lambda request: request.seconds)
    except OSError as error:
        raise ConfigError(f"the trace {path} cannot be read", why=error.strerror or str(error)) from error
    if is_csv:
        return requests, Timing("ms", "dates and times")
    return _convert_times(requests, source, unit)


def _is_csv(head: Iterable[str]) -> bool:
    initials = {line.lstrip("\ufeff").strip()[:1] for line in head} - {""}
    return bool(initials) and initials.isdisjoint("{[")


def _convert_times(requests: list[TraceRequest], source: str, unit: str | None) -> tuple[list[TraceRequest], Timing]:
    """Correct the times of requests whose timestamps were parsed as milliseconds."""
    assumed_ticks = TICKS_PER_SECOND["ms"]
    try:
        timing = state_timing(unit) if unit else detect_timing(sorted(each.seconds * assumed_ticks for each in requests))
    except ValueError as error:
        hint = "Write all timestamps in one unit."
        raise InvalidRequestError(f"{source} mixes units of time", why=str(error), hint=hint) from error
    scale = assumed_ticks / TICKS_PER_SECOND[timing.unit]
    return [replace(each, seconds=each.seconds * scale) for each in requests], timing
