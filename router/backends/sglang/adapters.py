"""Names a request's LoRA adapter in the way that its route understands. Pure.

SGLang silently runs the base model for any other spelling, such as the adapter's bare name, which its ``/v1/models`` lists.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.errors import InvalidRequestError
from kvferry.router.backends.proxy.request import COMPLETION_PATHS

_MODEL_PATHS = ("/v1/messages", "/v1/score", "/v1/decisions", "/v1/systemone")
_BASE_ONLY_PATHS = ("/v1/responses", "/v1/rerank")


def select_adapter(path: str, body: Mapping[str, Any], base: str, adapter: str) -> Mapping[str, Any]:
    """Return a body with which SGLang applies ``adapter`` to the model ``base``. Raises InvalidRequestError if none does."""
    if path in _BASE_ONLY_PATHS:
        raise InvalidRequestError(
            f"model: {path} does not support LoRA adapters with SGLang",
            why=f"it would run the base model instead of {adapter!r}",
            hint="Use /v1/chat/completions or /v1/score.",
            field="model",
        )
    # SGLang would take the end of a bare name with a colon for the adapter, and prefer it to lora_path.
    is_ambiguous = path in COMPLETION_PATHS and body.get("model") == adapter and ":" in adapter
    if path in _MODEL_PATHS or is_ambiguous:
        return {**body, "model": f"{base}:{adapter}"}
    if path in (*COMPLETION_PATHS, "/generate") and not body.get("lora_path"):
        return {**body, "lora_path": adapter}  # The response then repeats the client's name of the model.
    return body
