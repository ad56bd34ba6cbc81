"""Builds requests and reads responses in SGLang's bootstrap protocol. Pure."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from pydantic_core import from_json, to_json

from kvferry.errors import InvalidRequestError
from kvferry.router.backends.proxy.failover.dialect import Dialect

__all__ = ["DIALECT", "build_pair", "is_batch", "merge_prompt_logprobs", "sanitize"]

# These name other requests' hand-offs, or addresses to which the engine would connect.
_ROUTING_FIELDS = (
    *("bootstrap_host", "bootstrap_port", "bootstrap_room", "bootstrap_pair_key", "decode_tp_size"),
    *("http_worker_ipc", "encoder_urls", "encoder_handoff"),
)
_ID_FIELDS = ("rid", "request_id")
# SGLang does not salt these, so they could refer to another tenant's state.
_UNSALTED_FIELDS = (*_ID_FIELDS, "mm_hashes", "mm_content_hashes", "session_id", "kv_hints")
_STATEFUL_FIELDS = ("background", "previous_response_id", "session_params")
_PROMPT_LOGPROBS = ("input_token_logprobs", "input_top_logprobs", "input_token_ids_logprobs")

DIALECT = Dialect(
    paths=("/v1/completions",),
    neutral={
        **dict.fromkeys(("json_schema", "regex", "ebnf", "stop_regex", "suffix", "custom_logit_processor", "watermark")),
        **dict.fromkeys(("return_hidden_states", "return_routed_experts"), False),
        "repetition_penalty": 1,  # Unlike vLLM, SGLang applies it only to the output.
    },
    omits_ids=True,
    holds_back_text=False,
    usage={"reasoning_tokens": 0},
)


def sanitize(body: dict[str, Any], *, is_confined: bool) -> None:
    """Remove the fields that a client must not set. Raises InvalidRequestError for requests that a pair cannot serve."""
    for name in (*_ROUTING_FIELDS, *(_UNSALTED_FIELDS if is_confined else ())):
        body.pop(name, None)
    for name in filter(body.get, _STATEFUL_FIELDS):
        raise InvalidRequestError(f"{name}: is not supported with SGLang", why="the two instances share no state", field=name)
    streams_logprobs = body.get("stream") and body.get("return_logprob") and body.get("logprob_start_len") not in (None, -1)
    if streams_logprobs or (body.get("echo") and body.get("logprobs") is not None):
        field = "logprob_start_len" if streams_logprobs else "echo"
        raise InvalidRequestError(f"{field}: with SGLang, prompt logprobs need /generate without streaming", field=field)


def is_batch(body: Mapping[str, Any]) -> bool:
    prompt = body.get("prompt") or body.get("text") or body.get("input_ids")
    return isinstance(prompt, list) and len(prompt) > 1 and not isinstance(prompt[0], int)


def build_pair(body: Mapping[str, Any], host: str, port: int, room: int, *, is_retry: bool) -> tuple[bytes, bytes]:
    """Return the prefill and decode bodies. SGLang gives the prompts of a batch consecutive rooms.

    A retry omits the client's request ID, which an instance would refuse while it still has the previous attempt.
    """
    decode = {name: value for name, value in body.items() if not (is_retry and name in _ID_FIELDS)}
    decode |= {"bootstrap_host": host, "bootstrap_port": port, "bootstrap_room": room}
    prefill = {name: value for name, value in decode.items() if name not in ("stream", "stream_options", "return_token_ids")}
    return to_json(prefill), to_json(decode)


def merge_prompt_logprobs(prefill: bytes, decode: bytes) -> bytes:
    """Copy the prompt's logprobs, which only the prefill instance computes, into a ``/generate`` response."""
    with contextlib.suppress(ValueError, KeyError, TypeError):
        sources, merged = from_json(prefill), from_json(decode)
        for source, target in zip(sources, merged, strict=True) if isinstance(merged, list) else [(sources, merged)]:
            target["meta_info"] |= {name: source["meta_info"][name] for name in _PROMPT_LOGPROBS if name in source["meta_info"]}
        return to_json(merged)
    return decode
