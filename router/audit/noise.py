"""Estimates how far healthy computations of a prompt are apart in each layer. Pure.

The noise is measured on the audited prompt itself, so a router needs no history. Two recomputations can be equal bit for bit
although the served prompt, which shared its batch with others, is not. The number formats therefore set a lower bound.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from kvferry.common.protocol.sketches import Floats
from kvferry.router.audit.differences import Stack, measure_difference, pool_heads

# The relative error that one layer adds. The layers' errors are independent, so they grow with the root of the depth.
ROUNDING_16_BITS = 0.014
ROUNDING_FP8_KV = 0.03
ROUNDING_FP8 = 0.055

_FIRST_LAYER_SHARE = 0.125  # The first layer's KV has passed only one product.
_MAX_GROWING_DEPTH = 9  # Later layers add little to a residual stream that has grown.
_CROSS_INSTANCE_FACTOR = 2.0
_OUTLIER_FACTOR = 18.0  # A multiple of the error that one layer adds. It is six times the predicted error of a deep layer.
_WIDE_TYPES = ("float16", "float32", "half", "float", "bf16")


class Noise(NamedTuple):
    """The relative errors to expect in a stack.

    Attributes:
        blocks: ``[layers, blocks]``. Some tokens are noisier than others, for example where two experts are almost tied.
        pages: ``[layers]``: the largest distance that was measured for a single page, or 0.
        outliers: ``[layers]``: the same for a layer and its two neighbors if the number formats cannot explain it, or else 0.
            Such a distance shows heads that amplify rounding, whose worst errors are too rare for a few recomputations to show.
    """

    blocks: Floats
    pages: Floats
    outliers: Floats


def choose_rounding(details: Mapping[str, str]) -> float:
    """Return the error that a layer adds on an engine with these settings. Unknown formats count as FP8.

    So does a mixture of experts. At any precision, rounding sends some tokens to another expert, also in the first layers.
    """
    if details.get("has_experts") != "False":
        return ROUNDING_FP8
    if details.get("quantization") or not details.get("dtype", "").endswith(_WIDE_TYPES):
        return ROUNDING_FP8
    cache_dtype = details.get("cache_dtype") or details.get("kv_cache_dtype") or "auto"
    return ROUNDING_16_BITS if cache_dtype.endswith(("auto", *_WIDE_TYPES)) else ROUNDING_FP8_KV


def predict_noise(stack: Stack, rounding: float) -> Floats:
    """Return the ``[layers, 1]`` errors that the number formats alone explain."""
    predicted: Floats = rounding * np.sqrt(stack.depths.clip(_FIRST_LAYER_SHARE, _MAX_GROWING_DEPTH), dtype=np.float32)
    return predicted[:, None]


def estimate_noise(stack: Stack, rounding: float, pairs: Sequence[tuple[Floats, Floats]]) -> Noise:
    """Return the noise between ``pairs`` of recomputations, or the predicted noise where that is larger."""
    pages = np.zeros(len(stack.values), np.float32)
    blocks = np.zeros(stack.values.shape[:2], np.float32)
    for pair in pairs:
        errors = measure_difference(*pair).errors
        pages = np.maximum(pages, errors.max(axis=(1, 2)))
        blocks = np.maximum(blocks, pool_heads(errors))
    layers = np.maximum(np.median(blocks, axis=1, keepdims=True), predict_noise(stack, rounding))
    padded = np.pad(pages, 1)
    outliers = np.max([padded[:-2], pages, padded[2:]], axis=0)
    outliers[outliers < _OUTLIER_FACTOR * rounding] = 0
    return Noise(np.maximum(blocks, layers), pages, outliers)


def widen_noise(stack: Stack, noise: Noise) -> Noise:
    """Return the most noise that is credible between two instances, given that within each. The first layer gets no more."""
    factors = np.where(stack.depths > 0, np.float32(_CROSS_INSTANCE_FACTOR), np.float32(1))
    return noise._replace(blocks=noise.blocks * factors[:, None])
