"""The engines of the scenarios: step curves that were fitted to GPU measurements, with settings that operators choose."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from kvferry.sim.model.linear import build_linear_engine
from kvferry.sim.model.timing import EngineSpec
from tests.sim.placement.deployments import DEPLOYMENTS, estimate_deployment

DENSE = "llama-70b-4xh100"
EXPERTS = "gpt-oss-120b-h200"
PACED = "paced-vllm"
_BLOCK_TOKENS = 256  # vLLM's 16 would cost far more CPU time, and lengthen a hit by less than this.
_MIN_KV_TOKENS = 64 * 1024
# A tiny model on a CPU, whose steps sleep.
_PACED_ENGINE = replace(
    build_linear_engine(step_seconds=0.15, token_seconds=0.0015),
    request_seconds=0.005,
    kv_bytes_per_token=1024,
    kv_tokens=_MIN_KV_TOKENS,
    block_tokens=_BLOCK_TOKENS,
    max_batched_tokens=2048,
    max_sequences=128,
    host_bandwidth=1e9,
)


def get_engine(name: str) -> EngineSpec:
    return _PACED_ENGINE if name == PACED else estimate_deployment(name)


def draw_engine(rng: Random, *, has_speculation: bool) -> tuple[str, EngineSpec]:
    """Return a deployment's name and engine. Small batches and caches are frequent, so that a few hundred requests fill them."""
    name = rng.choice(sorted(DEPLOYMENTS))
    num_drafts = rng.choice((1, 3))
    engine = estimate_deployment(name, speculative_tokens=num_drafts if has_speculation else 0)
    return name, replace(
        engine,
        kv_tokens=max(_MIN_KV_TOKENS, engine.kv_tokens // rng.choice((1, 1, 2, 4))),
        block_tokens=_BLOCK_TOKENS,
        max_batched_tokens=rng.choice((2048, 8192, 8192, 16384)),
        max_sequences=rng.choice((16, 32, 64, 128, 256, 1024)),
        max_adapters=rng.choice((1, 2, 2, 4, 8)),
    )
