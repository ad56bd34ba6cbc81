"""Options of ``kvferry bench vllm``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial

from kvferry.config import UpConfig
from kvferry.options import option, some_of
from kvferry.values import parse_number

__all__ = ["BenchVllmConfig", "VllmSetup"]

_workload = partial(option, group="workload")


class VllmSetup(Enum):
    """A serving configuration: one aggregated vLLM instance, or prefill and decode instances joined by a KV connector."""

    SINGLE = "single"
    NIXL = "nixl"
    NIXL_QUIET = "nixl-quiet"
    MOONCAKE = "mooncake"
    KVFERRY = "kvferry"
    KVFERRY_SPLIT = "kvferry-split"


def _parse_fraction(text: str) -> float:
    """Parse a fraction written as 0.5 or 50%."""
    text = text.strip()
    return parse_number(text[:-1]) / 100 if text.endswith("%") else parse_number(text)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchVllmConfig(UpConfig):
    """Compare KV connectors and aggregated serving on real vLLM instances, under load from ``vllm bench serve``."""

    against: tuple[VllmSetup, ...] = option(
        tuple(VllmSetup),
        "Setups to compare. single: one aggregated instance. nixl, mooncake, kvferry: disaggregated serving with that "
        "connector. nixl-quiet: NIXL without its progress thread. kvferry-split: kvferry with split prefill, which is off in "
        "all other setups.",
        some_of(*VllmSetup),
        group="comparison",
        metavar="SETUP",
    )
    rounds: int = _workload(5, "Number of rounds. Each setup runs once per round.", positive=True)
    prompts: int = _workload(20, "Requests per round.", positive=True)
    input_tokens: int = _workload(512, "Tokens per prompt.", positive=True)
    vary: float = _workload(
        0.0,
        "Vary prompt lengths in both directions by up to this fraction, such as 0.5 or 50%.",
        _parse_fraction,
        metavar="FRACTION",
    )
    output_tokens: int = _workload(32, "Tokens per completion. At least 2.")
    concurrency: int = _workload(2, "Maximum number of requests in flight.", positive=True)
    known: bool = _workload(
        False, "Load each prompt into the prefill instances' prefix cache before timing it.", aliases=("--warm-cache",)
    )
    json: bool = option(False, "Print the results as JSON.", group="output")

    def warnings(self) -> Iterator[str]:
        yield from UpConfig.warnings(self)
        yield from self._ignored("in this benchmark", "port", "prefill_block_tokens", "decode_block_tokens", "chunk_tokens")
