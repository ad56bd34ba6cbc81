"""Samples tokens from logits.

As in transformers, temperature is applied first, then top_k, then top_p. As in the OpenAI API, log probabilities describe the
model's distribution before these adjustments.
"""

from __future__ import annotations

import hashlib
import struct

import torch

from kvferry.common.protocol.generation import SamplingParams, Token, TokenLogprob
from kvferry.errors import InternalError

_UINT64 = 2**64 - 1


def sample(logits: torch.Tensor, params: SamplingParams, position: int) -> Token:
    """Sample the token at ``position``, counted from the start of the prompt, from ``logits`` of shape ``[vocab]``.

    Temperature 0 is greedy. Otherwise the token comes from inverse-CDF sampling in token ID order at ``uniform(seed, position)``,
    so any worker with the same logits samples the same token.

    Raises:
        InternalError: The largest logit is NaN or infinite.
    """
    logits = logits.float()
    if not bool(logits.max().isfinite()):
        raise InternalError(
            "the model's logits are not finite", why="numeric overflow or corrupt weights", hint="Try --dtype float32"
        )
    if params.temperature == 0:
        chosen = int(logits.argmax())
    else:
        cumulative = restricted(logits, params).softmax(-1).cumsum(-1)
        at = uniform(params.seed, position) * float(cumulative[-1])
        # Pick the first token whose cumulative probability exceeds the draw. This never selects a zero-probability token.
        chosen = int(torch.searchsorted(cumulative, at, right=True))
    if params.top_logprobs is None:
        return Token(chosen)
    logprobs = logits.log_softmax(-1)
    top = logprobs.topk(min(params.top_logprobs, logits.numel()))
    likely = tuple(TokenLogprob(i, p) for i, p in zip(top.indices.tolist(), top.values.tolist(), strict=True))
    return Token(chosen, float(logprobs[chosen]), likely)


def restricted(logits: torch.Tensor, params: SamplingParams) -> torch.Tensor:
    """Apply temperature (which must be positive), top_k and top_p. Returns float64 logits with excluded tokens at -inf."""
    logits = logits.double()
    logits = (logits - logits.max()) / params.temperature  # Subtracting the maximum avoids overflow at tiny temperatures.
    if 0 < params.top_k < logits.numel():
        logits = logits.masked_fill(logits < logits.topk(params.top_k).values[-1], -torch.inf)
    if params.top_p < 1:
        ascending, order = logits.sort()
        # Exclude the least likely tokens up to a total probability of 1 - top_p, but always keep the most likely token.
        excluded = ascending.softmax(-1).cumsum(-1) <= 1 - params.top_p
        excluded[-1] = False
        logits = logits.masked_fill(torch.zeros_like(excluded).scatter(0, order, excluded), -torch.inf)
    return logits


def uniform(seed: int, position: int) -> float:
    """Return a deterministic pseudo-random number in [0, 1) for a seed and token position.

    It is the upper 53 bits of BLAKE2b-64 over the seed (mod 2^64) and position as little-endian uint64s, divided by 2^53.
    """
    digest = hashlib.blake2b(struct.pack("<QQ", seed & _UINT64, position), digest_size=8).digest()
    return (int.from_bytes(digest, "little") >> 11) * 2.0**-53
