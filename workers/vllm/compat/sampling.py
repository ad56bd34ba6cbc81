"""Reads and sets the sampling settings for which a vLLM server has defaults of its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec


class _Sampling(msgspec.Struct):
    """The sampling settings that a resumed request takes from its previous instance.

    Do not rename the fields, because instances of other kvferry releases compare them by name.
    """

    temperature: float
    top_p: float
    top_k: int
    min_p: float
    repetition_penalty: float
    presence_penalty: float
    frequency_penalty: float
    skip_special_tokens: bool
    stop_token_ids: list[int]
    eos_token_id: int | None
    all_stop_token_ids: list[int]


_SCALARS = tuple(name for name in _Sampling.__struct_fields__ if "token_id" not in name)


def read_sampling(params: Any) -> dict[str, Any]:
    """Return the resolved sampling settings in the ``SamplingParams`` of an ``EngineCoreRequest``."""
    return {name: getattr(params, name) for name in _SCALARS} | {
        "stop_token_ids": sorted(params.stop_token_ids or ()),
        "eos_token_id": params.eos_token_id,
        "all_stop_token_ids": sorted(params.all_stop_token_ids),
    }


def adopt_sampling(params: Any, values: Mapping[str, Any], max_tokens: int, vocab_size: int) -> None:
    """Write another instance's sampling ``values`` and ``max_tokens`` into ``params``, unless they are invalid."""
    from vllm import SamplingParams
    from vllm.exceptions import VLLMClientError

    try:
        sampling = msgspec.convert({**read_sampling(params), **values}, _Sampling)
        scalars = {name: getattr(sampling, name) for name in _SCALARS}
        # Validate the settings here. The engine core would do so when it decodes the request, where an error cannot reach the
        # client.
        SamplingParams(
            n=params.n, min_tokens=params.min_tokens, max_tokens=max_tokens, stop_token_ids=sampling.stop_token_ids, **scalars
        )
    except (msgspec.ValidationError, ValueError, VLLMClientError):
        return
    new_tokens = {*sampling.stop_token_ids, *sampling.all_stop_token_ids} - params.all_stop_token_ids
    if not all(0 <= token < vocab_size for token in new_tokens):
        return
    for name, value in scalars.items():
        setattr(params, name, value)
    params.max_tokens = max_tokens
    params.stop_token_ids = sampling.stop_token_ids
    params._eos_token_id = sampling.eos_token_id
    params._all_stop_token_ids = set(sampling.all_stop_token_ids)
