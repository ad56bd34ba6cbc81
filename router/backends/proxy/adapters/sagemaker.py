"""Translates between SageMaker's adapter routes, which vLLM also has, and vLLM's own. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.errors import InvalidRequestError

LOAD_PATH = "/adapters"
UNLOAD_PATH = "/adapters/{adapter_name}"

_ALIAS_HEADER = "x-amzn-sagemaker-adapter-alias"
_VLLM_FIELDS = {"name": "lora_name", "src": "lora_path"}


def translate_load(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body for ``/v1/load_lora_adapter``. Raises InvalidRequestError.

    vLLM acts on no other field of SageMaker's request. ``model`` is the router's, and selects the base model.
    """
    body = {"model": fields["model"]} if "model" in fields else {}
    for name, vllm_name in _VLLM_FIELDS.items():
        value = fields.get(name)
        if not (isinstance(value, str) and value):
            raise InvalidRequestError(f"{name}: must be a string that is not empty", field=name)
        body[vllm_name] = value
    return body


def confirm(name: str, headers: Mapping[str, str], *, is_load: bool) -> bytes:
    """Return the body of a successful response."""
    verb = "registered" if is_load else "unregistered"
    return f"Adapter {headers.get(_ALIAS_HEADER) or name} {verb}".encode(errors="replace")
