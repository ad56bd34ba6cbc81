"""Keeps the KV of an EAGLE or MTP drafter correct. A drafter's KV for a token depends on the tokens that follow."""

from __future__ import annotations

from copy import copy

from kvferry.workers.vllm.compat.types import Request, VllmConfig


def count_lookahead(engine: VllmConfig) -> int:
    """Return the number of later tokens on which an EAGLE or MTP drafter's KV for a token depends, or 0 without one."""
    if hasattr(engine, "num_hash_lookahead_tokens"):
        return int(engine.num_hash_lookahead_tokens)
    config = engine.speculative_config
    if config is None or config.method not in ("eagle", "eagle3", "mtp"):
        return 0
    # Gemma 4's MTP drafter reads the target model's KV, so no KV depends on later tokens.
    if hasattr(config, "use_gemma4_mtp") and config.use_gemma4_mtp():
        return 0
    return int(getattr(engine, "num_prefill_lookahead_tokens", 1))


def force_token(request: Request, token: int) -> None:
    """Force a prefill request, whose output is discarded, to sample ``token``.

    A request with a grammar is left unchanged, because the grammar could reject the token and fail the request.
    """
    if request.use_structured_output:
        return
    # Edit a copy of the SamplingParams, because the samples of one request may share them.
    params = copy(request.sampling_params)
    params.allowed_token_ids = [token]
    params.min_tokens = 0
    params._bad_words_token_ids = None
    request.sampling_params = params


def rewind(request: Request, num_tokens: int) -> None:
    """Make vLLM keep only the first ``num_tokens`` tokens of a request's newly received KV, and recompute the rest."""
    request.num_computed_tokens = min(request.num_computed_tokens, num_tokens)
