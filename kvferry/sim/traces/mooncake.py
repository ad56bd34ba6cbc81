"""Parses request traces in Mooncake's JSON Lines format.

Each line is one request: ``{"timestamp": milliseconds, "input_length": N, "output_length": N, "hash_ids": [...]}``. The IDs name
the prompt's blocks in order, so requests with a common prefix start with the same IDs. Other fields are ignored.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from kvferry.errors import InvalidRequestError
from kvferry.keys import BlockKey
from kvferry.sim.traces.request import TraceRequest, describe, parse_length

_MAX_EXACT_FLOAT = 2**53  # From here on, different IDs can round to the same float.
_EXAMPLE = '{"timestamp": 1500, "input_length": 1200, "output_length": 80, "hash_ids": [0, 1, 2]}'
_FORMAT_HINT = f"Write one JSON object per line, for example {_EXAMPLE}."


def parse_mooncake(lines: Iterable[str], source: str, block_tokens: int | None) -> Iterator[TraceRequest]:
    """Yield the requests, with their lengths if ``block_tokens`` is given. Raises InvalidRequestError that names the line."""
    for number, line in enumerate(lines, 1):
        text = line.lstrip("\ufeff").rstrip()  # Concatenating files can leave a byte order mark on any line.
        if not text:
            continue
        try:
            yield _parse_with_lengths(text, block_tokens) if block_tokens else _parse_blocks(text)
        except ValueError as error:
            raise InvalidRequestError(f"{source}, line {number}", why=str(error), hint=_FORMAT_HINT) from error


def _parse_blocks(line: str) -> TraceRequest:
    entry = _parse_object(line, "timestamp", "hash_ids")
    return TraceRequest(_parse_timestamp(entry["timestamp"]), _parse_keys(entry["hash_ids"]))


def _parse_with_lengths(line: str, block_tokens: int) -> TraceRequest:
    entry = _parse_object(line, "timestamp", "input_length", "output_length")
    num_prompt, num_output = (parse_length(name, entry[name]) for name in ("input_length", "output_length"))
    keys = () if entry.get("hash_ids") is None else _parse_keys(entry["hash_ids"])
    if keys and abs(len(keys) - num_prompt / block_tokens) > 1:
        raise ValueError(
            f"{len(keys)} hash_ids of {block_tokens} tokens do not match input_length {num_prompt}; set --block-tokens"
        )
    return TraceRequest(_parse_timestamp(entry["timestamp"]), keys, num_prompt, num_output)


def _parse_object(line: str, *required: str) -> dict[str, Any]:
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
        raise ValueError(f"expected a JSON object, got {describe(entry)}")
    for name in required:
        if name not in entry:
            raise ValueError(f"the field {name} is missing")
    return entry


def _parse_timestamp(value: object) -> float:
    """Convert a timestamp in milliseconds to seconds."""
    if isinstance(value, int | float | str) and not isinstance(value, bool):
        with suppress(ValueError, OverflowError):
            if math.isfinite(milliseconds := float(value)):
                return milliseconds / 1000
    raise ValueError(f"timestamp must be a finite number, such as of milliseconds, got {describe(value)}")


def _parse_keys(value: object) -> tuple[BlockKey, ...]:
    if not isinstance(value, list):
        raise ValueError(f"hash_ids must be an array, got {describe(value)}")
    keys = tuple(map(_parse_key, value))
    if len(set(keys)) < len(keys):
        repeated = Counter(keys).most_common(1)[0][0].decode()
        raise ValueError(f"hash_ids repeats {describe(repeated)}, but an ID must identify a block together with its prefix")
    return keys


def _parse_key(value: object) -> BlockKey:
    """Convert a block ID to a key. 7, 7.0 and "7" are the same block."""
    if type(value) is int or (isinstance(value, float) and value.is_integer() and abs(value) < _MAX_EXACT_FLOAT):
        return BlockKey(b"%d" % value)
    if isinstance(value, str) and re.fullmatch(r"[!-~]+", value):
        return BlockKey(value.encode())
    raise ValueError(f"hash_ids must contain exact integers or ASCII hash strings, got {describe(value)}")
