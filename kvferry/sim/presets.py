"""Published sizes of some models and GPUs. Timings that are derived from them are estimates, not measurements."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["GPUS", "MODELS", "Gpu", "Model"]


class Model(NamedTuple):
    """A transformer in 16-bit precision."""

    parameters: int
    layers: int
    heads: int
    kv_heads: int
    head_dim: int


class Gpu(NamedTuple):
    """Peak dense 16-bit TFLOP/s, bytes of memory, and memory bandwidth in bytes per second.

    ``fp8_tflops`` is the dense FP8 peak, or None for a GPU without FP8 units.
    """

    tflops: float
    memory: float
    bandwidth: float
    fp8_tflops: float | None = None


MODELS = {
    "llama-3-8b": Model(8_030_000_000, 32, 32, 8, 128),
    "llama-3-70b": Model(70_600_000_000, 80, 64, 8, 128),
    "qwen3-32b": Model(32_800_000_000, 64, 64, 8, 128),
}
GPUS = {
    "a100": Gpu(312, 80e9, 2.0e12),
    "h100": Gpu(989, 80e9, 3.35e12, fp8_tflops=1979),
    "h200": Gpu(989, 141e9, 4.8e12, fp8_tflops=1979),
}
