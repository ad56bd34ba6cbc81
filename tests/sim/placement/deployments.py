"""Typical published deployments, for simulations that should cover engines of different shapes."""

from __future__ import annotations

from dataclasses import replace

from kvferry.sim.config import SimOptions
from kvferry.sim.estimate import estimate_engine
from kvferry.sim.model.timing import EngineSpec

DEPLOYMENTS = {
    "llama-8b-h100": SimOptions(model="llama-3-8b", gpus_per_instance=1),
    "qwen3-32b-2xh100": SimOptions(model="qwen3-32b", gpus_per_instance=2),
    "llama-70b-4xh100": SimOptions(model="llama-3-70b-fp8", gpus_per_instance=4, kv_cache_dtype="fp8"),
    "llama-70b-b200": SimOptions(model="llama-3-70b-fp8", gpu="b200", gpus_per_instance=1, kv_cache_dtype="fp8"),
    "gpt-oss-120b-h200": SimOptions(model="gpt-oss-120b", gpu="h200", gpus_per_instance=1),
    "qwen3-30b-2xh100": SimOptions(model="qwen3-30b-a3b", gpus_per_instance=2),
    "qwen3-235b-4xh200": SimOptions(model="qwen3-235b-fp8", gpu="h200", gpus_per_instance=4),
    "deepseek-8xh200": SimOptions(model="deepseek-v3", gpu="h200", gpus_per_instance=8),
}


def estimate_deployment(name: str, *, speculative_tokens: int = 0) -> EngineSpec:
    """Describe an instance of one of ``DEPLOYMENTS`` that drafts this many tokens per step."""
    return estimate_engine(replace(DEPLOYMENTS[name], speculative_tokens=speculative_tokens))
