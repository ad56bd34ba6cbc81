"""Finds the fields that form a request's prompt, and has the native core split and hash them (``prompts/parts.hpp``). Pure."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec
from xxhash import xxh3_64_intdigest

from kvferry.router import native
from kvferry.router.payloads.bodies import MESSAGE_FIELDS, write
from kvferry.router.payloads.raw import Raw

if TYPE_CHECKING:
    Prompt: TypeAlias = native.Prompt

TOOLS = 0
FIRST_MESSAGE = 2
"""The positions of a prompt's parts. The system prompt is between these."""

Options = tuple[tuple[str, int], ...]
"""The name and the hash of each field that a request sets and that can change the tokens of the same parts."""

_CONTENT_FIELDS = (*MESSAGE_FIELDS, "prompt", "token_ids", "text", "input_ids")
OPTION_FIELDS = frozenset(
    {"chat_template", "chat_template_kwargs", "documents", "mm_processor_kwargs", "truncate_prompt_tokens"}
    | {"reasoning_effort", "reasoning", "thinking", "output_config", "tool_choice", "response_format", "verbosity", "text"}
    | {"add_special_tokens", "truncation", "truncation_side", "media_io_kwargs", "images_config", "video_config"}
    | {"min_dynamic_patch", "max_dynamic_patch", "image_max_dynamic_patch", "video_max_dynamic_patch", "use_audio_in_video"}
    | {"image_data", "video_data", "audio_data"}  # SGLang's /generate has its media beside the text.
)


def split(
    body: Mapping[str, Any],
    encoded: Mapping[str, msgspec.Raw],
    seed: int,
    drops_billing: bool = False,
) -> Prompt:
    """Return the prompt of a request, which need not be valid. The request's buffer cannot be freed while it exists.

    Args:
        encoded: The fields of ``body`` that are already serialized.
        drops_billing: The engine removes the line of the system prompt in which Claude Code sends a hash of each request.
    """
    for name in _CONTENT_FIELDS:
        if body.get(name):
            break
    tools = _serialize(value) if (value := body.get("tools")) else b""
    system = _serialize(value) if (value := body.get("system") or body.get("instructions")) else b""
    text = encoded.get(name) or _serialize(body.get(name))
    return native.prompts.Prompt(seed, tools, system, text, name in MESSAGE_FIELDS, drops_billing)


def hash_options(body: Mapping[str, Any], seed: int) -> Options:
    fields = {name: body[name] for name in OPTION_FIELDS.intersection(body)}
    if isinstance(text := fields.pop("text", None), dict):  # Otherwise it is SGLang's prompt.
        fields |= {"text.format": text.get("format"), "text.verbosity": text.get("verbosity")}
    names = sorted(name for name, value in fields.items() if value or value is False)  # A flag may be on by default.
    return tuple((name, xxh3_64_intdigest(_serialize(fields[name]), seed)) for name in names)


def derive_scope(body: Mapping[str, Any], *, reads_extra_key: bool) -> Hashable:
    """Return what two requests must have in common to share a cache. SGLang separates caches by ``extra_key`` too."""
    salt = str(body.get("cache_salt") or "")
    return (salt, bytes(_serialize(key))) if reads_extra_key and (key := body.get("extra_key")) else salt


def name_part(prompt: Prompt, index: int) -> str:
    number = index - FIRST_MESSAGE + prompt.first_index
    return "the prompt" if prompt.is_text else f"message {number}" if number >= 0 else "the stored conversation"


def _serialize(value: object) -> bytes | memoryview:
    return value.text if type(value) is Raw else write(value) if value else b""
