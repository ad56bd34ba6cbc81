"""Reads what a request says about its own work: the bounds of its output, its samples and its media. Pure.

Only the engine validates a request, so a value that makes no sense counts as absent. No text of the prompt is read.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from kvferry.router.payloads.bodies import MESSAGE_FIELDS, is_batch, is_set
from kvferry.router.payloads.raw import Raw

_MAX_TOKENS = 1 << 20
_MAX_COUNT = 1 << 10
_MAX_DIGITS = 20
_MAX_BLOCK_DEPTH = 3  # A message has a tool's result, which has an image.
_CHAT_BATCH_PATH = "/v1/chat/completions/batch"
# The native core has the same list, for the prompts that stay unparsed.
_MEDIA_TYPES = ("image", "video", "audio", "input_image", "input_video", "input_audio")
_MEDIA_FIELDS = ("image_data", "video_data", "audio_data")


class StatedWork(NamedTuple):
    """The fields of the same names in ``Demand``."""

    max_output_tokens: int = 0
    min_output_tokens: int = 0
    num_samples: int = 1
    num_media: int = 0


class _Api(NamedTuple):
    """How a route limits its output. The first of ``limits`` that is set counts."""

    limits: tuple[str, ...]
    default_limit: int = 0
    minimum: str = "min_tokens"
    has_sampling_params: bool = False


_CHAT = _Api(("max_completion_tokens", "max_tokens"))
_APIS = {
    "/v1/completions": _Api(("max_tokens",), default_limit=16),
    "/v1/chat/completions": _CHAT,
    _CHAT_BATCH_PATH: _CHAT,
    "/v1/responses": _Api(("max_output_tokens",)),
    "/v1/messages": _Api(("max_tokens",)),
    "/cohere/v2/chat": _Api(("max_tokens",)),
    "/inference/v1/generate": _Api(("max_tokens",), has_sampling_params=True),
    "/generate": _Api(("max_new_tokens",), default_limit=128, minimum="min_new_tokens", has_sampling_params=True),
}


def read_stated_work(path: str, body: Mapping[str, Any]) -> StatedWork:
    """Describe a request. One that generates nothing, such as an embedding, ends with its prefill like one of a single token."""
    if path.startswith("/v1/audio/"):
        return StatedWork(num_media=1)
    num_media = min(count_media(body), _MAX_COUNT)
    api = _APIS.get(path)
    if api is None:
        return StatedWork(max_output_tokens=1, num_media=num_media)
    groups = _list_sampling_params(body) if api.has_sampling_params else [body]
    limits = [_read_limit(api, params) for params in groups]
    minimum = min(_read_minimum(api, params, limit) for params, limit in zip(groups, limits, strict=True))
    num_samples = _count_prompts(path, body) * (_read_count(groups[0].get("n")) or 1)
    return StatedWork(max(limits) if all(limits) else 0, minimum, min(num_samples, _MAX_COUNT), num_media)


def _list_sampling_params(body: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return at least one object. SGLang accepts one for each prompt of a batch."""
    params = body.get("sampling_params")
    if type(params) is Raw:  # It is too large to read, and may lift the default limit.
        return [{"max_new_tokens": None}]
    groups = params[:_MAX_COUNT] if isinstance(params, list) else [params]
    return [each for each in groups if isinstance(each, dict)] or [{}]


def _read_limit(api: _Api, params: Mapping[str, Any]) -> int:
    for name in api.limits:
        if (limit := _read_count(params.get(name))) is not None:
            return max(1, limit)
        if api.has_sampling_params and name in params:  # Here, null lifts the default.
            return 0
    return api.default_limit


def _read_minimum(api: _Api, params: Mapping[str, Any], limit: int) -> int:
    if limit and is_set(params, "ignore_eos") and not (params.get("stop") or params.get("stop_token_ids")):
        return limit
    minimum = _read_count(params.get(api.minimum)) or 0
    return min(minimum, limit or minimum)


def _read_count(value: object) -> int | None:
    """Return a number as the engines read it, or None. They also accept ``8.0`` and ``"8"``."""
    if isinstance(value, str) and len(value) <= _MAX_DIGITS and value.isdecimal():
        value = int(value)
    if isinstance(value, (int, float)) and value >= 0:
        return int(min(value, _MAX_TOKENS))
    return None


def _count_prompts(path: str, body: Mapping[str, Any]) -> int:
    if path == _CHAT_BATCH_PATH:
        return max(1, _count_items(body.get("messages")))
    num_prompts = 1 if body.get("prompt") else 0
    if is_batch(body):
        num_prompts = _count_items(body.get("prompt") or body.get("text") or body.get("input_ids"))
    return max(1, num_prompts + _count_items(body.get("prompt_embeds")))


def _count_items(value: object) -> int:
    """Return the length of an array. Any other value that is set counts as one item."""
    if type(value) is Raw:
        return value.num_items or 1
    return len(value) if isinstance(value, list) else int(bool(value))


def count_media(body: Mapping[str, Any]) -> int:
    num_media = 0
    for name in _MEDIA_FIELDS:
        if name in body:
            num_media += _count_items(body[name])
    for name in MESSAGE_FIELDS:
        messages = body.get(name)
        if type(messages) is Raw:
            num_media += messages.num_media
        elif type(messages) is list:
            num_media += _count_media_blocks(messages, _MAX_BLOCK_DEPTH)
    return num_media


def _count_media_blocks(blocks: list[Any], depth: int) -> int:
    num_media = 0
    for block in blocks:
        nested = block
        if type(block) is dict:
            kind = block.get("type")
            num_media += type(kind) is str and kind.startswith(_MEDIA_TYPES)
            nested = block.get("content") or block.get("output")
        elif type(block) is int:  # These are token IDs.
            break
        if depth and type(nested) is list:
            num_media += _count_media_blocks(nested, depth - 1)
    return num_media
