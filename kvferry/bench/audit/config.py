"""Options of ``kvferry bench audit``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.config import Common

__all__ = ["BenchAuditConfig"]

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchAuditConfig(Common):
    """Audit the bfloat16 KV that transformers computes in varied batches and chunks, with and without planted faults."""

    model: str = _workload(
        "HuggingFaceTB/SmolLM2-135M-Instruct", "Directory or Hugging Face name of a model with full attention."
    )
    prompts: int = _workload(1000, "Number of prompts. Three in ten are audited again with a fault.", positive=True)
    input_tokens: int = _workload(96, "Maximum tokens per prompt. At least 33.")
    json: bool = option(False, "Print the results as JSON.", group="output")
