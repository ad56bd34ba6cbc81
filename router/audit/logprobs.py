"""Compares two computations of one token by their log probabilities. Pure.

This stands in for the audit on the reference engine, which does not sketch its KV.
"""

from __future__ import annotations

from collections.abc import Mapping

NUM_LOGPROBS = 20

MAX_DIFFERENCE = 0.005
"""A larger difference between two log probabilities is not due to rounding in float32.

On eight random prompts with the default model, rounding caused at most 0.00002, and zeroing one block's values in one layer at
least 0.019.
"""


def measure_difference(served: Mapping[str, float], recomputed: Mapping[str, float]) -> float:
    """Return the largest difference between the log probabilities of the likeliest tokens, which both must list.

    Rounding can reorder tokens that are about equally likely, so neither the order nor the sampled token counts.
    """
    return max(_measure_excess(served, recomputed), _measure_excess(recomputed, served))


def _measure_excess(ours: Mapping[str, float], theirs: Mapping[str, float]) -> float:
    max_unlisted = min(theirs.values())
    return max(logprob - theirs.get(token, max_unlisted) for token, logprob in ours.items())
