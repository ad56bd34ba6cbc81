"""Sketches with the noise that ``benchmarks audit`` measures on a trained mixture of experts in FP8, at any size."""

import numpy as np

from kvferry.common.protocol.sketches import NUM_PROJECTIONS, Part

FP8 = {"dtype": "torch.bfloat16", "cache_dtype": "fp8", "quantization": "fp8"}


def draw_kv(seed, shape):
    """Return the projections and norms of ``(layers, blocks, heads)`` pages of norm 1."""
    values = np.random.default_rng(seed).standard_normal((*shape, NUM_PROJECTIONS + 1), np.float32) / NUM_PROJECTIONS**0.5
    values[..., -1] = 1
    return values


def shift(kv, error, seed):
    """Move each page by about ``error`` of its norm, which hardly changes that norm."""
    offsets = draw_kv((seed, 1), kv.shape[:3])
    offsets[..., -1] = offsets[..., 0] / 4
    return (kv + error * offsets).astype(np.float32)


def compute(kv, seed, level=1.0):
    """Add one computation's rounding. At ``level`` 1, two computations differ as those of Granite 1B-A400M in FP8 do."""
    by_layer = np.interp(np.arange(len(kv)), (0, 1, 2, 3, 12), (0, 0.05, 0.09, 0.12, 0.15))
    by_block = np.random.default_rng(seed).lognormal(0, 0.2, kv.shape[1])
    return shift(kv, level * np.outer(by_layer, by_block)[..., None, None] / 2**0.5, seed)


def split(kv, num_ranks=1, tensor="values"):
    """Return the parts that the ranks would send."""
    blocks = tuple(range(kv.shape[1]))
    parts = []
    for rank, share in enumerate(np.split(kv, num_ranks, axis=2)):
        for layer, values in enumerate(share):
            parts.append(Part(f"layer {layer}", tensor, rank, rank * values.shape[1], 16, blocks, values))
    return parts
