"""Reads and corrects the token counts in the responses and events of the OpenAI, Anthropic and native APIs. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

import msgspec

_MAX_USAGE_BYTES = 4096
# Quotes inside JSON strings are escaped, so generated text cannot match.
_CACHE_COUNTS = re.compile(rb'"cache(?:d|_read_input|_creation_input)_tokens": ?\d')


class Counts(msgspec.Struct):
    """The tokens of a request. ``prompt`` includes ``cached``, which is None if the engine does not report it."""

    prompt: int
    output: int
    cached: int | None


def find_usage(body: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the object with the counts. The Anthropic and Responses APIs nest it in their events."""
    for holder in (body, body.get("message"), body.get("response")):
        if isinstance(holder, dict) and isinstance(usage := holder.get("usage") or holder.get("meta_info"), dict):
            return usage
    return None


def find_trailing_usage(raw: bytes) -> dict[str, Any] | None:
    """Return a response's last ``usage`` object without parsing the rest, which can be megabytes of embeddings."""
    if (start := raw.rfind(b'"usage":')) < 0:
        return None
    usage, _ = json.JSONDecoder().raw_decode(raw[start + 8 : start + _MAX_USAGE_BYTES].decode(errors="replace").lstrip())
    return usage if isinstance(usage, dict) else None


def count(usage: Mapping[str, Any]) -> Counts:
    """Return the counts in any API's ``usage``. Anthropic's divides the prompt among several ``*input_tokens`` fields."""
    prompt = usage.get("prompt_tokens") or sum(value or 0 for name, value in usage.items() if name.endswith("input_tokens"))
    details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details") or usage
    cached = details.get("cached_tokens", usage.get("cache_read_input_tokens"))
    return Counts(int(prompt), int(usage.get("completion_tokens") or usage.get("output_tokens") or 0), cached)


def has_cache_counts(output: bytes) -> bool:
    """Return whether a response or a batch of events says how much of the prompt was cached."""
    return _CACHE_COUNTS.search(output) is not None


def adopt_prompt_usage(usage: dict[str, Any], prefill: Mapping[str, Any]) -> None:
    """Replace what ``usage`` says about the prompt with the prefill instance's account of the same prompt.

    To the decode instance, the whole prompt was a cache hit, and it wrote nothing to its cache.
    """
    ours = _get_prompt_fields(usage)
    theirs = _get_prompt_fields(prefill)
    if ours != theirs and ours.keys() == theirs.keys() and count(usage).prompt == count(prefill).prompt:
        for name, value in theirs.items():
            if isinstance(value, dict):  # A stream omits the null fields that an unstreamed response has.
                usage[name] |= {key: each for key, each in value.items() if each is not None}
            else:
                usage[name] = value


def set_cached_tokens(usage: dict[str, Any], num_cached: int) -> None:
    """Correct the cached tokens in any API's ``usage``, if it reports them. Anthropic's parts still add up to the prompt."""
    if details := usage.get("prompt_tokens_details") or usage.get("input_tokens_details"):
        details["cached_tokens"] = num_cached
    elif usage.get("cache_read_input_tokens") not in (None, num_cached):
        num_uncached = count(usage).prompt - num_cached
        if num_uncached < 0:
            return
        if num_written := usage.get("cache_creation_input_tokens"):
            usage["cache_creation_input_tokens"] = min(num_written, num_uncached)
        usage["cache_read_input_tokens"] = num_cached
        usage["input_tokens"] = num_uncached - (usage.get("cache_creation_input_tokens") or 0)


def _get_prompt_fields(usage: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in usage.items() if value is not None and ("prompt_" in name or "input_" in name)}
