"""Reads request bodies. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic_core import from_json, to_json

from kvferry.errors import InvalidRequestError

__all__ = ["read", "serialize_prompt"]

_PROMPT_FIELDS = ("tools", "system", "instructions", "messages", "input", "prompt", "token_ids", "text", "input_ids")


def read(raw: bytes) -> dict[str, Any]:
    """Parse a JSON object, leaving field validation to the engine. Raises InvalidRequestError."""
    try:
        body = from_json(raw, allow_inf_nan=False)
    except ValueError as error:
        raise InvalidRequestError("the body is not valid JSON", why=str(error)) from error
    if not isinstance(body, dict):
        raise InvalidRequestError("the body must be a JSON object")
    return body


def serialize_prompt(body: Mapping[str, Any]) -> bytes:
    """Serialize the fields that form the prompt, such that prompts with a common prefix have a common byte prefix."""
    return to_json([body[name] for name in _PROMPT_FIELDS if name in body])
