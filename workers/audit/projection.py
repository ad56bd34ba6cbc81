"""Computes random projections of KV pages on their device, so that the router can compare them with a recomputation."""

from __future__ import annotations

import hashlib
import zlib
from array import array
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import torch

from kvferry.common.protocol.sketches import NUM_PROJECTIONS
from kvferry.workers.device.small_copies import upload

SCALED_LATENT_BYTES = 656

_MAX_BLOCKS = 256  # At most this many blocks per layer are projected, which bounds the time and the size of a sketch.
_NUM_EDGE_BLOCKS = 16


def derive_seed(tokens: Sequence[int]) -> int:
    """Return the seed of :func:`choose_blocks`, which is the same for all computations of a prompt."""
    return zlib.crc32(np.asarray(tokens if isinstance(tokens, array) else array("q", tokens), np.int64).data)


@lru_cache(maxsize=16)
def choose_blocks(positions: range, seed: int) -> tuple[int, ...]:
    """Return the blocks to sketch: all of a short prompt, and otherwise both ends and a sample of the rest."""
    if len(positions) <= _MAX_BLOCKS:
        return tuple(positions)
    edge = _NUM_EDGE_BLOCKS
    middle = positions[edge:-edge]
    num_chosen = _MAX_BLOCKS - 2 * edge
    # This draws the same numbers as `random.Random(seed)`, so that all releases choose the same blocks.
    draws = np.random.RandomState([seed & 0xFFFFFFFF]).random_sample(len(middle))
    chosen = np.sort(np.argpartition(draws, num_chosen)[:num_chosen]).tolist()
    return (*positions[:edge], *(middle[index] for index in chosen), *positions[-edge:])


def decode_scaled_latent(rows: torch.Tensor) -> torch.Tensor:
    """Convert DeepSeek V3.2's rows to float32. Each has 512 fp8 values, a float32 scale per 128 of them, and 64 in bfloat16."""
    values, scales, rope = (each.contiguous() for each in torch.split(rows, [512, 16, 128], -1))
    scaled = values.view(torch.float8_e4m3fn).float() * scales.view(torch.float32).repeat_interleave(128, -1)
    return torch.cat((scaled, rope.view(torch.bfloat16).float()), -1)


def project(pages: torch.Tensor) -> torch.Tensor:
    """Return the projections and the norm along the last axis.

    This is a count sketch: each element is added to one of the projections with a random sign. It preserves distances as well as
    a dense random matrix does, and needs no matrix product.
    """
    pages = pages.float()
    if num_missing := -pages.shape[-1] % NUM_PROJECTIONS:
        pages = torch.nn.functional.pad(pages, (0, num_missing))
    signed = pages * _draw_signs(pages.shape[-1], pages.device)
    projections = torch.unflatten(signed, -1, (-1, NUM_PROJECTIONS)).sum(-2)
    return torch.cat((projections, torch.linalg.vector_norm(pages, dim=-1, keepdim=True)), -1)


@lru_cache(maxsize=16)
def _draw_signs(count: int, device: torch.device) -> torch.Tensor:
    """Return pseudo-random signs that are the same on all hosts and in all versions."""
    bits = np.unpackbits(np.frombuffer(hashlib.shake_128(b"kvferry sketch").digest(count // 8), np.uint8))
    return upload(bits.astype(np.int8) * np.int8(2) - np.int8(1), device)
