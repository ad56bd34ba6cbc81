"""Options of ``kvferry bench vllm``."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial

from kvferry.common.options import option, some_of
from kvferry.common.values import parse_number
from kvferry.config import UpConfig
from kvferry.config.local import ParallelConfig

_workload = partial(option, group="workload")


class VllmSetup(Enum):
    """A serving configuration: one aggregated vLLM instance, or prefill and decode instances joined by a KV connector."""

    SINGLE = "single"
    NIXL = "nixl"
    NIXL_QUIET = "nixl-quiet"
    NIXL_TUNED = "nixl-tuned"
    MOONCAKE = "mooncake"
    KVFERRY = "kvferry"
    KVFERRY_NIXL = "kvferry-nixl"
    KVFERRY_CONTROL = "kvferry-control"


class LoadClient(Enum):
    """The program that sends the requests."""

    VLLM = "vllm"
    BUILTIN = "builtin"


def _parse_fraction(text: str) -> float:
    """Parse a fraction written as 0.5 or 50%."""
    text = text.strip()
    return parse_number(text[:-1]) / 100 if text.endswith("%") else parse_number(text)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchVllmConfig(ParallelConfig):
    """Compare KV connectors and aggregated serving on real vLLM instances, with the same prompts for each."""

    against: tuple[VllmSetup, ...] = option(
        tuple(
            setup for setup in VllmSetup if setup not in (VllmSetup.NIXL_TUNED, VllmSetup.KVFERRY_NIXL, VllmSetup.KVFERRY_CONTROL)
        ),
        "Setups to compare. single: one aggregated instance. nixl, mooncake, kvferry: disaggregated serving with that "
        "connector. nixl-quiet: NIXL without its progress thread. nixl-tuned: also with the other settings of `bench transfer`. "
        "kvferry-nixl: kvferry on its NIXL device path, with the UCX settings of nixl-tuned. "
        "kvferry-control: a second copy of kvferry, which shows the noise.",
        some_of(*VllmSetup),
        group="comparison",
        metavar="SETUP",
    )
    vllm_args: str = option(
        "",
        "Extra arguments for every vLLM server, quoted as for a shell.",
        lambda text: shlex.join(shlex.split(text)),
        group="comparison",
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
    also_known: bool = _workload(False, "Run the rounds twice on the same engines: without --known, and then with it.")
    client: LoadClient = _workload(
        LoadClient.VLLM, "Load generator. `vllm bench serve` takes seconds to start for each round, so short rounds suit builtin."
    )
    json: bool = option(False, "Print the results as JSON.", group="output")

    def warnings(self) -> Iterator[str]:
        yield from UpConfig.warnings(self)
        yield from self._ignored("in this benchmark", "port", "prefill_block_tokens", "decode_block_tokens", "chunk_tokens")
        if self.known:
            yield from self._ignored("with --known", "also_known")
