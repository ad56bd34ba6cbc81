"""Decides whether an instance can continue a response with the same model, prompt and settings. Pure.

The check has two halves. The API server compares what it knows once it has resolved the request, and adopts the earlier token
limit and sampling settings. The scheduler compares the weights and the adapter, because those can change while the request waits.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence

import msgspec
import numpy as np
import xxhash

from kvferry.common.prefixes.prompt_keys import pack_tokens
from kvferry.common.protocol.trails import Computation, Difference

_EXPLANATIONS: dict[str, str] = {
    Difference.WEIGHTS: "the instance has other weights than produced the response, or cannot identify them",
    Difference.ADAPTER: "the instance has another adapter than produced the response, or cannot identify it",
    Difference.PROMPT: "the instance builds another prompt from the request, so its template, tokenizer or media differ",
    Difference.CONTEXT_LENGTH: "the instance's context length is too short for the rest of the response",
    Difference.ROOM: "the instance has no room for it in its KV cache or its batch",
    Difference.EVENTS: "the instance did not repeat the stream's earlier events, so its parsers or settings differ",
}


def digest_prompt(tokens: Sequence[int], media: Iterable[str] = ()) -> str:
    """Return the digest by which instances compare a prompt. ``media`` identifies content that the tokens do not describe."""
    state = xxhash.xxh3_128(msgspec.msgpack.encode(list(media)))
    state.update(pack_prompt(tokens))
    return state.hexdigest()


def pack_prompt(tokens: Sequence[int]) -> array[int]:
    """Return token IDs as an array of int64, which is ``tokens`` itself if that is one. Raises OverflowError."""
    if isinstance(tokens, array) and tokens.typecode == "q":
        return tokens
    try:
        packed = pack_tokens(tokens)
    except OverflowError:  # The placeholders of media can have any ID.
        return array("q", tokens)
    wide = array("q", [0]) * len(packed)
    np.asarray(wide)[:] = packed
    return wide


def find_request_difference(earlier: Computation, own: Computation, max_output_tokens: int, *, is_prefill: bool) -> str | None:
    """Return why an API server cannot continue after ``earlier``, or None if it can.

    Args:
        own: What the server has resolved, with the earlier prompt if it got that. Its weights and adapter are ignored.
        max_output_tokens: The most that the instance can generate after this prompt, whatever its defaults.
        is_prefill: The request only computes KV.
    """
    if own.prompt != earlier.prompt:
        return Difference.PROMPT
    if earlier.processor and own.processor != earlier.processor:
        return Difference.PROMPT
    if is_prefill:
        return None
    if max_output_tokens < earlier.max_tokens:
        return Difference.CONTEXT_LENGTH
    if not earlier.sampling.keys() <= own.sampling.keys():
        return Difference.SAMPLING
    for name in sorted(earlier.settings.keys() | own.settings.keys()):
        if earlier.settings.get(name) != own.settings.get(name):
            return name
    return None


def find_model_difference(earlier: Computation, weights: str, adapter: str) -> str | None:
    """Return why a step with these ``weights`` and this ``adapter`` cannot continue after ``earlier``, or None if it can."""
    if not weights or weights != earlier.weights:
        return Difference.WEIGHTS
    if adapter != earlier.adapter:
        return Difference.ADAPTER
    return None


def describe_difference(difference: str) -> str:
    return _EXPLANATIONS.get(difference, f"the instance differs in its {difference} from the one that produced the response")
