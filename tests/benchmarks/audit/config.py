"""Options of ``python -m tests.benchmarks audit``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.config import Common

PRECISIONS = ("bfloat16", "fp8-kv", "fp8")

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchAuditConfig(Common):
    """Audit the KV that transformers computes in unequal chunks and at unequal TP sizes, with and without planted faults."""

    model: str = _workload(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        "Directory or Hugging Face name of a model, or random-hybrid for a narrow Qwen3.5 with 64 layers and random weights.",
    )
    precision: str = _workload("all", "With fp8, both the KV and the activations are in FP8.", choices=("all", *PRECISIONS))
    prompts: int = _workload(24, "Number of prompts per precision. Each gives 12 healthy comparisons.", positive=True)
    input_tokens: int = _workload(48, "Maximum tokens per prompt, which the first six have. At least 33.")
    seed: int = _workload(0, "Seed of the prompts.")
    json: bool = option(False, "Print the results as JSON.", group="output")
