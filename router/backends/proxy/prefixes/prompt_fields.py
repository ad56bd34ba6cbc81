"""Knows which fields of a request determine its prompt, on each API. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from xxhash import xxh3_128_digest

from kvferry.router import native
from kvferry.router.fleet.instances import VLLM
from kvferry.router.misses.prompts import OPTION_FIELDS
from kvferry.router.payloads.bodies import MESSAGE_FIELDS, splice, write
from kvferry.router.payloads.raw import Raw

CONTENT_FIELDS = {
    "/v1/completions": "prompt",
    "/v1/chat/completions": "messages",
    "/v1/messages": "messages",
    "/v1/responses": "input",
    "/inference/v1/generate": "token_ids",
}
"""The field that grows with each turn of a conversation, by API."""
MEDIA_FIELDS = ("features", "content_parts", "image_data", "video_data", "audio_data")
"""The media that the engines' own APIs take beside the prompt."""

_FIRST_BLOCK_BYTES = 512  # The text of the first message starts within these.
_BILLING_HEADER = b'"x-anthropic-billing-header'
_REST_OF_LINE = re.compile(rb'[^"\\]{0,1024}')
_SYSTEM_FIELDS = ("system", "instructions")
_SCOPE_FIELDS = (*_SYSTEM_FIELDS, "tools", "model", "add_generation_prompt", "continue_final_message", *sorted(OPTION_FIELDS))
# The types of the content parts that hold no media. To render any other, the engine might download and process a file.
_TEXT_TYPES = frozenset(
    {"text", "input_text", "output_text", "refusal", "thinking", "redacted_thinking", "reasoning_text", "summary_text"}
    | {"tool_use", "tool_result", "tool_reference", "tool_addition", "tool_removal"}
)


def has_media(shape: Mapping[str, Any]) -> bool:
    """Return whether a request's prompt has anything but text, given the request's ``outline``."""
    if any(map(shape.get, MEDIA_FIELDS)):
        return True
    parts: list[Any] = []
    for name in MESSAGE_FIELDS:
        for message in _list_objects(shape.get(name)):
            parts += _list_objects(message.get("content"))
            parts += _list_objects(message.get("output"))
    while parts:
        part = parts.pop()
        kind = part.get("type")
        if not isinstance(kind, str) or kind not in _TEXT_TYPES:
            return True
        parts += _list_objects(part.get("content"))
    return False


def ignores_billing_header(engine: str, path: str, body: Mapping[str, Any]) -> bool:
    """Return whether the engine leaves Claude Code's billing header out of a request's prompt.

    vLLM drops it from the system prompt of a conversation, except from a block of the Responses API.
    """
    if engine != VLLM:
        return False
    if path != "/v1/responses":
        return path in ("/v1/chat/completions", "/v1/messages")
    items = body.get("input")
    text = items.text if type(items) is Raw else write(items[:1] if isinstance(items, list) else None)
    return b'"text":' + _BILLING_HEADER not in bytes(text[:_FIRST_BLOCK_BYTES])


def drop_billing_header(prompt: bytes) -> bytes:
    """Return a serialized prompt without the line in which Claude Code sends a hash of each request."""
    start = prompt.find(_BILLING_HEADER)
    if start < 0 or prompt.endswith(b"\\", 0, start):  # An escaped quote is part of a text.
        return prompt
    line = _REST_OF_LINE.match(prompt, start + len(_BILLING_HEADER))
    return prompt[:start] + memoryview(prompt)[line.end() if line else start :]


def hash_scope(path: str, body: Mapping[str, Any], engine: str = VLLM) -> bytes:
    """Identify the tenant, and everything except the conversation that determines a request's tokens."""
    settings = bytes(splice({name: body[name] for name in _SCOPE_FIELDS if name in body}))
    owner = bytes(splice({path: body.get("cache_salt")}))  # Left unhashed, so that no collision can join two tenants.
    if ignores_billing_header(engine, path, body):
        settings = drop_billing_header(settings)
    return xxh3_128_digest(settings) + owner


def shorten_preamble(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return a request without most of what precedes its conversation, for rendering an excerpt of that.

    The last tool stays, because some templates render messages differently if there are tools.
    """
    short = {name: value for name, value in body.items() if name not in _SYSTEM_FIELDS}
    tools = body.get("tools")
    if type(tools) is Raw and tools.text[0] == ord("["):
        last = native.prompts.find_item(tools.text, len(tools.text) - 2)
        short["tools"] = Raw(memoryview(b"[" + tools.text[last:]))
        choice = body.get("tool_choice")
        if isinstance(choice, dict) and choice.get("type") != "none":  # It may name a tool that was left out.
            del short["tool_choice"]
    return short


def _list_objects(value: object) -> list[dict[str, Any]]:
    items = value if isinstance(value, list) else [value]
    return [each for each in items if isinstance(each, dict)]
