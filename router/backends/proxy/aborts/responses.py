"""Builds what an engine responds to a request that is aborted before its first token. Pure.

No instance has reported the prompt's length, so the usage is zero.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.router.payloads.bodies import is_batch, is_set, write
from kvferry.router.payloads.sse import DONE

_MAX_SAMPLES = 1024
_USAGE = {"prompt_tokens": 0, "completion_tokens": 0, "total_tokens": 0}


def build_aborted(path: str, request: Mapping[str, Any], id_: str, model: str, created: int) -> bytes | None:
    """Return the body or the whole stream, or None for a batch and for an API that has no finish reason for an abort."""
    num_samples = _count_samples(request)
    if is_batch(request) or num_samples is None:
        return None
    is_stream = is_set(request, "stream")
    if path == "/generate":
        reason = {"type": "abort", "message": "Aborted"}
        meta = {"id": id_, "finish_reason": reason, "prompt_tokens": 0, "completion_tokens": 0, "cached_tokens": 0}
        result = {"text": "", "output_ids": [], "meta_info": meta}
        if is_stream:
            return _frame([result] if num_samples == 1 else [result | {"index": index} for index in range(num_samples)])
        return write(result if num_samples == 1 else [result] * num_samples)
    identity = {"id": id_, "created": created, "model": model}
    output: dict[str, Any]
    if path == "/v1/completions":
        identity["object"] = "text_completion"
        output = {"text": ""}
    elif path == "/v1/chat/completions":
        identity["object"] = "chat.completion.chunk" if is_stream else "chat.completion"
        output = {"delta" if is_stream else "message": {"role": "assistant", "content": ""}}
    elif path == "/inference/v1/generate":
        identity["request_id"] = identity.pop("id")
        output = {"token_ids": []}
    else:
        return None
    if is_set(request, "return_token_ids"):
        output["token_ids"] = []
    choices = [{"index": index, **output, "logprobs": None, "finish_reason": "abort"} for index in range(num_samples)]
    if not is_stream:
        return write({**identity, "choices": choices, "usage": _USAGE})
    chunks = [{**identity, "choices": [choice]} for choice in choices]
    options = request.get("stream_options")
    if isinstance(options, dict) and is_set(options, "include_usage"):
        chunks.append({**identity, "choices": [], "usage": _USAGE})
    return _frame(chunks)


def _count_samples(request: Mapping[str, Any]) -> int | None:
    """Return ``n``, or None if it is invalid. No engine has checked it."""
    sampling = request.get("sampling_params")
    n = (sampling if isinstance(sampling, dict) else request).get("n")
    if n is None:
        return 1
    return n if type(n) is int and 0 < n <= _MAX_SAMPLES else None


def _frame(chunks: list[Any]) -> bytes:
    return b"".join(b"data: %b\n\n" % write(each) for each in chunks) + DONE
