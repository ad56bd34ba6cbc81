"""``kvferry bench``: selects a benchmark from ``kvferry.bench``, parses its options and runs it."""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kvferry.bench.collective.config import BenchCollectiveConfig
from kvferry.bench.directory.config import BenchDirectoryConfig
from kvferry.bench.handoff.config import BenchHandoffConfig
from kvferry.bench.reuse.config import BenchReuseConfig
from kvferry.bench.router.config import BenchRouterConfig
from kvferry.bench.scale.config import BenchScaleConfig
from kvferry.bench.sglang.config import BenchSglangConfig
from kvferry.bench.transfer.config import BenchConfig
from kvferry.bench.turns.config import BenchTurnsConfig
from kvferry.bench.vllm.config import BenchVllmConfig
from kvferry.common.options import parse
from kvferry.common.redact import redact
from kvferry.common.values import parse_choice
from kvferry.config import Common
from kvferry.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Benchmark:
    """A benchmark's one-line summary, its config class, and the example arguments and main flags of its help."""

    summary: str
    config: type[Common]
    examples: tuple[str, ...]
    main_flags: tuple[str, ...] = ()


_BENCHES = {
    "transfer": Benchmark(
        "Page transfer throughput and latency (the default).",
        BenchConfig,
        ("--peer nixl,mooncake --baseline --plot throughput.svg", "--paths rdma --perftest --json"),
        ("--paths", "--sizes", "--peer", "--sweep", "--plot", "--json"),
    ),
    "turns": Benchmark(
        "TTFT of an agent's turns, beside one engine and NIXL or Mooncake.",
        BenchTurnsConfig,
        ("--model ~/models/my-llama --fastokens", "--engine sglang --model ~/models/my-llama --apis chat --cached-tokens 100k"),
        ("--engine", "--model", "--against", "--apis", "--cached-tokens", "--fastokens", "--json-file"),
    ),
    "handoff": Benchmark(
        "Whole hand-offs through both sidecars, and the software ceiling.",
        BenchHandoffConfig,
        ("--peer nixl,mooncake", "--paths noop"),
        ("--models", "--paths", "--totals", "--ranks", "--staged", "--peer", "--json"),
    ),
    "reuse": Benchmark(
        "TTFT with and without prefix reuse, and with vLLM's other KV stores.",
        BenchReuseConfig,
        ("--engine vllm --model ~/models/my-llama --plot reuse.svg", "--tokens 256,2048 --path tcp"),
        ("--engine", "--model", "--against", "--plot", "--json"),
    ),
    "scale": Benchmark(
        "Start, first use, erase, drain and stalls of a store, by its size.",
        BenchScaleConfig,
        ("--sizes 64MiB,1GiB --blocks 64Ki,1Mi",),
    ),
    "collective": Benchmark(
        "Collectives under torchrun, slow ranks, and interference from KV traffic.",
        BenchCollectiveConfig,
        ("--sizes 1K,1M,256M --plot collectives.svg", "--collectives moe-dispatch --with-kv-traffic --kv-rates off,100Gbit"),
        ("--collectives", "--sizes", "--with-kv-traffic", "--plot", "--json"),
    ),
    "directory": Benchmark("Lookup latency and memory of the placement directory.", BenchDirectoryConfig, ("--against redis",)),
    "router": Benchmark(
        "Prefix hit ratio, CPU time and scaling of the router.", BenchRouterConfig, ("--vllm-router vllm-router",)
    ),
    "sglang": Benchmark(
        "Serving latency of SGLang with kvferry and with Mooncake.",
        BenchSglangConfig,
        ("--input-tokens 2048",),
        ("--model", "--against", "--input-tokens", "--output-tokens", "--concurrency", "--json"),
    ),
    "vllm": Benchmark(
        "Serving latency of vLLM with different KV connectors.",
        BenchVllmConfig,
        ("--model ~/models/my-llama --pool-bytes 2GiB", "--against nixl,kvferry --input-tokens 3000"),
        ("--model", "--against", "--input-tokens", "--output-tokens", "--concurrency", "--json"),
    ),
}
"""The benchmarks, keyed by the name of their subpackage in ``kvferry.bench``."""


def run(arguments: Sequence[str], benchmarks: Mapping[str, Benchmark] = _BENCHES, command: str = "kvferry bench") -> int:
    """Run the benchmark that the first argument names (by default, the first one) and return its exit status."""
    if arguments and arguments[0] in ("-h", "--help", "help"):
        print(_format_usage(benchmarks, command))
        return 0
    name = next(iter(benchmarks))
    if arguments and not arguments[0].startswith("-"):
        try:
            name = parse_choice(arguments[0], benchmarks)
            arguments = arguments[1:]
        except ValueError as error:
            raise ConfigError(f"unknown benchmark {redact(arguments[0])!r}", why=str(error)) from None
    benchmark = benchmarks[name]
    prog = f"{command} {name}"
    examples = "\n".join(["examples:", *(f"  {prog} {example}" for example in benchmark.examples)])
    config = parse(benchmark.config, arguments, prog=prog, examples=examples, main_flags=benchmark.main_flags)
    config.set_up_tool("bench")
    # Some benchmarks need optional packages, so only the selected one is imported.
    package = benchmark.config.__module__.removesuffix(".config")
    status: int = importlib.import_module(f"{package}.command").run(config)
    return status


def _format_usage(benchmarks: Mapping[str, Benchmark], command: str) -> str:
    width = max(map(len, benchmarks))
    lines = [f"  {name:<{width}}  {benchmark.summary}" for name, benchmark in benchmarks.items()]
    footer = f"Run `{command} BENCHMARK --help` for a benchmark's options."
    return "\n".join([f"usage: {command} [BENCHMARK] [options]", "", *lines, "", footer])
