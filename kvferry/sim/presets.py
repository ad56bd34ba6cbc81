"""Published sizes of some models and GPUs. Timings that are derived from them are estimates, not measurements."""

from __future__ import annotations

from typing import NamedTuple


class Model(NamedTuple):
    """A transformer in 16-bit precision."""

    parameters: int
    layers: int
    heads: int
    kv_heads: int
    head_dim: int
    hidden: int = 0
    vocabulary: int = 0


class Gpu(NamedTuple):
    """Peak dense 16-bit TFLOP/s, bytes of memory, and memory bandwidth in bytes per second.

    Attributes:
        fp8_tflops: The dense FP8 peak, or None for a GPU without FP8 units. ``fp4_tflops`` is the same for FP4.
        nvlink_bandwidth: Bytes per second in each direction to the others of its NVLink domain, which has ``domain_gpus``.
        nic_bandwidth: The same to GPUs of its instance in other domains.
    """

    tflops: float
    memory: float
    bandwidth: float
    fp8_tflops: float | None = None
    fp4_tflops: float | None = None
    nvlink_bandwidth: float = 450e9
    nic_bandwidth: float = 50e9
    domain_gpus: int = 8

    @property
    def is_blackwell(self) -> bool:
        return self.fp4_tflops is not None


MODELS = {
    "llama-3-8b": Model(8_030_000_000, 32, 32, 8, 128, 4096, 128_256),
    "llama-3-70b": Model(70_600_000_000, 80, 64, 8, 128, 8192, 128_256),
    "qwen3-32b": Model(32_800_000_000, 64, 64, 8, 128, 5120, 151_936),
}
GPUS = {
    "a100": Gpu(312, 80e9, 2.0e12, nvlink_bandwidth=300e9, nic_bandwidth=25e9),
    "h100": Gpu(989, 80e9, 3.35e12, fp8_tflops=1979),
    "h200": Gpu(989, 141e9, 4.8e12, fp8_tflops=1979),
    "b200": Gpu(2250, 180e9, 7.7e12, fp8_tflops=4500, fp4_tflops=9000, nvlink_bandwidth=900e9),
    "b300": Gpu(2250, 270e9, 7.7e12, fp8_tflops=4500, fp4_tflops=14000, nvlink_bandwidth=900e9, nic_bandwidth=100e9),
    "gb200": Gpu(2500, 186e9, 8e12, fp8_tflops=5000, fp4_tflops=10000, nvlink_bandwidth=900e9, domain_gpus=72),
    "gb300": Gpu(2500, 279e9, 8e12, fp8_tflops=5000, fp4_tflops=15000, nvlink_bandwidth=900e9, domain_gpus=72),
}
