"""The four tests that tell a fault from rounding. Pure.

Rounding starts small, grows with depth, spreads to all later layers and hardly changes a norm. Each test looks for a difference
that breaks one of those patterns. ``python -m tests.benchmarks audit`` measures the effect of the constants.

Now and then, rounding sends a token to another expert or makes it an attention sink. Such a *diverged* token has wholly different
KV from some layer on, at any precision, and is too rare for a few recomputations to show. The limits allow for it.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvferry.common.protocol.sketches import NUM_PROJECTIONS, Floats
from kvferry.router.audit.differences import Difference, Stack, pool_heads
from kvferry.router.audit.noise import Noise

_NUM_EARLY_LAYERS = 3

# Multiples of the noise.
_EARLY_FACTOR = 1.15
_DEEP_FACTOR = 2.0
_LAYER_FACTOR = 2.0
_PAGE_FACTOR = 5.0
_MEASURED_PAGE_FACTOR = 1.5
_UNSTABLE_PAGE_FACTOR = 3.0
_SCALE_FACTOR = 0.2

_NUM_DEVIATIONS = 4.0
_MIN_PAGE_LIMIT = 0.2
_MAX_PAGE_LIMIT = 0.6  # A foreign page is off by about 1.
_UNSTABLE_PAGE_NOISE = 0.45  # In such a layer, rounding decides which token a head attends to.
_MIN_SCALE_LIMIT = 0.02

# The most that diverged tokens do to a block of 16, and how that relates to the block's error.
_DIVERGED_BLOCK_ERROR = 0.6
_DIVERGED_PAGE_ERROR = 1.2
_DIVERGED_GAIN = 0.065
_DIVERGED_PAGE_FACTOR = 2.5
_DIVERGED_GAIN_FACTOR = 0.3


class Result(NamedTuple):
    """One test of a stack.

    Attributes:
        scores: ``[layers, blocks, heads]``: the evidence against each page, as a multiple of the limit.
        limit: The relative error from which the test fails, where it is least sensitive.
    """

    scores: Floats
    limit: float


def find_early_layers(stack: Stack) -> NDArray[np.intp]:
    """Return the first layers whose KV depends on earlier tokens. They have the least noise of those."""
    later = np.flatnonzero(stack.depths > 0)
    return later[:_NUM_EARLY_LAYERS] if len(later) else np.arange(1)


def check_blocks(stack: Stack, difference: Difference, noise: Noise) -> Result:
    """Find a block that is off in the early layers or in most layers, such as one that was computed after another prefix."""
    pooled = pool_heads(difference.errors)
    early = find_early_layers(stack)
    early_limits = _EARLY_FACTOR * _allow_for_sampling(stack, len(early)) * noise.blocks
    deep_limits = np.maximum(_DEEP_FACTOR * _allow_for_sampling(stack, len(pooled)) * noise.blocks, _DIVERGED_BLOCK_ERROR)
    # A page is blamed only if its block, its layer in that block and the page itself are all over the limit.
    errors = np.minimum(pooled[..., None], difference.errors)
    early_scores = np.minimum((pooled / early_limits)[early].mean(axis=0)[:, None], errors / early_limits[..., None])
    deep_scores = np.minimum(np.median(pooled / deep_limits, axis=0)[:, None], errors / deep_limits[..., None])
    return Result(np.maximum(early_scores, deep_scores), float(early_limits[early].mean(axis=0).max()))


def check_layers(stack: Stack, difference: Difference, noise: Noise) -> Result:
    """Find a layer that is off in half of the blocks, as with other weights or another adapter."""
    limits = _LAYER_FACTOR * noise.blocks
    if len(stack.blocks) < 3:  # One block would decide.
        is_deep = stack.depths > _NUM_EARLY_LAYERS
        limits[is_deep] = np.maximum(limits[is_deep], _DIVERGED_BLOCK_ERROR)
    limits *= _allow_for_sampling(stack, len(stack.blocks))
    scores = np.quantile(pool_heads(difference.errors) / limits, 0.5, axis=1, method="higher")
    return Result(np.minimum(scores[:, None, None], difference.errors / limits[..., None]), float(limits.max()))


def check_pages(stack: Stack, difference: Difference, noise: Noise) -> Result:
    """Find a single page that is far off. If rounding had moved it, the rest of its layer or the next one would be off too."""
    pooled = pool_heads(difference.errors)
    neighbors = np.concatenate((pooled[1:], pooled[-2:-1])) if len(pooled) > 1 else noise.blocks
    typical = np.quantile(difference.errors, 0.5, axis=(1, 2), method="lower")
    limits = np.clip(_PAGE_FACTOR * np.maximum(typical[:, None], neighbors), _MIN_PAGE_LIMIT, _MAX_PAGE_LIMIT)
    limits = np.maximum(limits, np.minimum(_DIVERGED_PAGE_FACTOR * _find_max_nearby(pooled), _DIVERGED_PAGE_ERROR))
    factors = np.where(noise.pages > _UNSTABLE_PAGE_NOISE, _UNSTABLE_PAGE_FACTOR, _MEASURED_PAGE_FACTOR)
    limits = np.maximum(limits, (factors * noise.pages)[:, None])
    limits = np.maximum(limits, _UNSTABLE_PAGE_FACTOR * noise.outliers[:, None])
    scores = difference.errors / limits[..., None]
    is_erased = (stack.values[..., -1] == 0) & (difference.errors > _MIN_PAGE_LIMIT)
    scores[is_erased] = np.inf
    return Result(scores, float(limits.max()))


def check_scale(difference: Difference, noise: Noise) -> Result:
    """Find a head whose norms are too large or too small in most layers of a block, as with a wrong quantization scale."""
    limits = np.maximum(_SCALE_FACTOR * noise.blocks, _MIN_SCALE_LIMIT)
    limits = np.maximum(limits, np.minimum(_DIVERGED_GAIN_FACTOR * pool_heads(difference.errors), _DIVERGED_GAIN))
    own_scores = difference.gains / limits[..., None]
    scores = abs(np.median(own_scores, axis=0))
    return Result(np.minimum(scores, abs(own_scores)), float(np.median(limits, axis=0).max()))


def _find_max_nearby(errors: Floats) -> Floats:
    """Return the largest of ``[layers, blocks]`` errors in the two layers before and the two after each layer."""
    padded = np.pad(errors, ((2, 2), (0, 0)))
    nearby: Floats = np.max([padded[start : start + len(errors)] for start in (0, 1, 3, 4)], axis=0)
    return nearby


def _allow_for_sampling(stack: Stack, num_pooled: int) -> float:
    """Return by what factor the projections may overstate a distance that is pooled over this many layers or blocks."""
    num_projections = NUM_PROJECTIONS * stack.num_distinct_heads * num_pooled
    return 1 + _NUM_DEVIATIONS / math.sqrt(2 * num_projections)
