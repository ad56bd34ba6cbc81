"""Reads a request's retention hints, which vLLM accepts but does not pass to its connectors. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from kvferry.common.values import parse_duration
from kvferry.errors import InvalidRequestError

# The providers' lifetimes for a hint that names no time.
_IN_MEMORY_SECONDS = _EPHEMERAL_SECONDS = 300.0
_BREAKPOINT_SECONDS = 1800.0
_MAX_DURATION_CHARACTERS = 64


def read_retention(body: Mapping[str, Any]) -> float | None:
    """Return the longest retention that a request asks for, in seconds, or None. Raises InvalidRequestError.

    This looks up field names in the body's messages, blocks and tools, and reads none of their text.
    """
    times = []
    if isinstance(params := body.get("kv_transfer_params"), dict) and (given := params.get("retention_seconds")) is not None:
        times.append(_parse_seconds(given, "kv_transfer_params.retention_seconds"))
    if (policy := body.get("prompt_cache_retention")) is not None:
        is_in_memory = _is_word(policy, "inmemory")
        times.append(_IN_MEMORY_SECONDS if is_in_memory else _parse_seconds(policy, "prompt_cache_retention", '"in_memory" or '))
    breakpoint_seconds = _BREAKPOINT_SECONDS
    if (options := body.get("prompt_cache_options")) is not None:
        breakpoint_seconds = _read_ttl(options, "prompt_cache_options", _BREAKPOINT_SECONDS)
        if not _is_word(options.get("mode"), "explicit"):
            times.append(breakpoint_seconds)
    for holder in _walk(body):
        if (control := holder.get("cache_control")) is not None:
            times.append(_read_ttl(control, "cache_control", _EPHEMERAL_SECONDS))
            if not _is_word(control.get("type", "ephemeral"), "ephemeral"):
                raise InvalidRequestError('cache_control.type: must be "ephemeral"', field="cache_control.type")
        if holder.get("prompt_cache_breakpoint"):
            times.append(breakpoint_seconds)
    return max(times, default=None)


def _walk(body: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the body and its tools, content blocks and messages, except plain ones. Schemas and arguments are only data."""
    yield body
    items = [*map(body.get, ("tools", "system", "messages", "input"))]
    for item in items:
        if type(item) is list:
            items += item
        elif type(item) is dict and not (len(item) == 2 and "role" in item and type(item.get("content")) is str):
            yield item
            items += (item.get("content"), item.get("output"))


def _is_word(value: object, word: str) -> bool:
    """Return whether ``value`` spells ``word``, whatever its case and separators."""
    return isinstance(value, str) and value.lower().translate(dict.fromkeys(b"-_ ")) == word


def _read_ttl(hint: object, field: str, default: float) -> float:
    if not isinstance(hint, dict):
        raise InvalidRequestError(f'{field}: must be an object, such as {{"ttl": "30m"}}', field=field)
    return default if hint.get("ttl") is None else _parse_seconds(hint["ttl"], f"{field}.ttl")


def _parse_seconds(value: object, field: str, alternative: str = "") -> float:
    what = f'{field}: must be {alternative}a duration such as "5m", "24h" or a number of seconds'
    try:
        if not isinstance(value, str | int | float) or len(text := str(value)) > _MAX_DURATION_CHARACTERS:
            raise InvalidRequestError(what, field=field)
        return parse_duration(text)
    except ValueError:
        raise InvalidRequestError(what, field=field) from None
