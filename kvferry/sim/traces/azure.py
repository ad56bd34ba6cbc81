"""Parses request traces in the CSV format of Azure's LLM inference datasets, which have lengths but no prefixes."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice

from kvferry.errors import InvalidRequestError
from kvferry.sim.traces.request import TraceRequest, describe, parse_length

MAX_HEADER_LINES = 20
"""The header must be among this many lines. Titles and comments may precede it."""

_COLUMNS = ("TIMESTAMP", "ContextTokens", "GeneratedTokens")
_FORMAT_HINT = (
    f"Use Mooncake's JSON Lines, or CSV with the header {','.join(_COLUMNS)} and rows like 2023-11-16 18:17:03.98,4808,10."
)
_GROUPED_DIGITS = re.compile(r"\d{1,3}(?:[,.'\u2019\s]\d{3})+")


def parse_azure(lines: Iterator[str], source: str) -> Iterator[TraceRequest]:
    """Yield the requests. Raises InvalidRequestError that names ``source`` and the line."""
    offset, delimiter, header = _find_header(lines, source)
    indices = [header.index(_fold(name)) for name in _COLUMNS]
    rows = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    try:
        for row in rows:
            cells = [cell.strip() for cell in row]
            if not any(cells) or cells[0].startswith("#") or list(map(_fold, cells)) == header:
                continue
            if len(cells) <= max(indices) or any(cells[len(header) :]):
                raise ValueError(f"the row has {len(cells)} fields, but the header has {len(header)}")
            time, *counts = (cells[index] for index in indices)
            yield TraceRequest(_parse_time(time), (), *map(_parse_count, _COLUMNS[1:], counts))
    except (ValueError, csv.Error) as error:
        raise InvalidRequestError(f"{source}, line {offset + rows.line_num}", why=str(error), hint=_FORMAT_HINT) from error


def _find_header(lines: Iterator[str], source: str) -> tuple[int, str, list[str]]:
    """Consume the lines through the header, and return its line number, its delimiter and its folded column names."""
    closest = list(_COLUMNS)
    for number, line in enumerate(islice(lines, MAX_HEADER_LINES), 1):
        for delimiter in ",;\t|":
            with suppress(csv.Error):
                header = list(map(_fold, next(csv.reader([line], delimiter=delimiter))))
                if not (missing := [name for name in _COLUMNS if header.count(_fold(name)) != 1]):
                    return number, delimiter, header
                closest = min(closest, missing, key=len)
    raise InvalidRequestError(
        f"{source} is not a trace", why=f"missing or repeated columns: {', '.join(closest)}", hint=_FORMAT_HINT
    )


def _fold(name: str) -> str:
    return re.sub(r"[\W_]", "", name).lower()


def _parse_count(name: str, text: str) -> int:
    if re.fullmatch(r"\d{1,3}\.000", text):
        raise ValueError(f"{name} {text} is ambiguous; write it without a point")
    return parse_length(name, re.sub(r"\D", "", text) if _GROUPED_DIGITS.fullmatch(text) else text)


def _parse_time(text: str) -> float:
    """Convert a date and time to Unix seconds. A bare number has no known unit, and 01/02/2024 has no known order."""
    if re.match(r"\d{4}[-/]\d\d[-/]\d\d.", text):
        with suppress(ValueError):
            time = datetime.fromisoformat(text.replace("/", "-").upper().removesuffix("UTC").strip())
            return time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    raise ValueError(f"TIMESTAMP must be an ISO 8601 date and time, got {describe(text)}")
