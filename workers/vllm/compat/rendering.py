"""Renders requests with the handler of vLLM's ``/render`` routes. Every API server has it, although the routes are optional."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from functools import cache
from typing import Any

METHODS = {
    "/v1/completions": "render_completion_request",
    "/v1/chat/completions": "render_chat_request",
    "/v1/messages": "render_messages_request",
    "/v1/responses": "render_responses_request",
}


def find_render_obstacle(state: Any) -> str | None:
    """Return why the API server whose FastAPI application has ``state`` cannot render requests, or None if it can."""
    handler_type = type(getattr(state, "serving_render", None))
    for name in METHODS.values():
        if _find_request_type(getattr(handler_type, name, None)) is None:
            return f"its API server lacks ServingRender.{name}"
    return None


def can_generate(state: Any) -> bool:
    """Return whether the server has the APIs that generate tokens. That of an embedding model does not."""
    return getattr(state, "openai_serving_chat", None) is not None


async def render(state: Any, path: str, body: object) -> Sequence[int]:
    """Return the prompt tokens of a request to ``path``, or none if vLLM refuses it. vLLM may also raise any exception."""
    method = getattr(state.serving_render, METHODS[path])
    request = _find_request_type(method.__func__).model_validate(body)
    rendered = await method(request)
    if isinstance(rendered, list):  # A completion request can have several prompts, of which only the first is used.
        rendered = rendered[0]
    return getattr(rendered, "token_ids", None) or ()


def find_adapter_path(state: Any, name: str) -> str | None:
    """Return where the LoRA adapter ``name`` was loaded from."""
    adapters = getattr(getattr(state, "openai_serving_models", None), "lora_requests", {})
    return getattr(adapters.get(name), "lora_path", None)


@cache
def _find_request_type(function: Any) -> Any:
    """Return the Pydantic model that a handler takes. The modules of these models move between releases."""
    annotation = inspect.get_annotations(function).get("request") if callable(function) else None
    return annotation if hasattr(annotation, "model_validate") else None
