"""``kvferry bench``: selects a benchmark from ``kvferry.bench``, parses its options and runs it."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from dataclasses import dataclass

from kvferry.bench.audit.config import BenchAuditConfig
from kvferry.bench.collective.config import BenchCollectiveConfig
from kvferry.bench.dashboard.config import BenchDashboardConfig
from kvferry.bench.directory.config import BenchDirectoryConfig
from kvferry.bench.disk.config import BenchDiskConfig
from kvferry.bench.eviction.config import BenchEvictionConfig
from kvferry.bench.fleet.config import BenchFleetConfig
from kvferry.bench.handoff.config import BenchHandoffConfig
from kvferry.bench.index.config import BenchIndexConfig
from kvferry.bench.objects.config import BenchObjectsConfig
from kvferry.bench.pool.config import BenchPoolConfig
from kvferry.bench.reuse.config import BenchReuseConfig
from kvferry.bench.router.config import BenchRouterConfig
from kvferry.bench.scale.config import BenchScaleConfig
from kvferry.bench.security.config import BenchSecurityConfig
from kvferry.bench.sglang.config import BenchSglangConfig
from kvferry.bench.store.config import BenchStoreConfig
from kvferry.bench.transfer.config import BenchConfig
from kvferry.bench.turns.config import BenchTurnsConfig
from kvferry.bench.vllm.config import BenchVllmConfig
from kvferry.bench.weights.config import BenchWeightsConfig
from kvferry.common.options import parse
from kvferry.common.redact import redact
from kvferry.common.values import parse_choice
from kvferry.config import Common
from kvferry.errors import ConfigError

__all__ = ["run"]


@dataclass(frozen=True, slots=True)
class _Benchmark:
    """A benchmark's one-line summary, its config class, and the example arguments and main flags of its help."""

    summary: str
    config: type[Common]
    examples: tuple[str, ...]
    main_flags: tuple[str, ...] = ()


_BENCHES = {
    "transfer": _Benchmark(
        "Page transfer throughput and latency (the default).",
        BenchConfig,
        ("--peer nixl,mooncake --baseline --plot throughput.svg", "--paths rdma --perftest --json"),
        ("--paths", "--sizes", "--peer", "--sweep", "--plot", "--json"),
    ),
    "turns": _Benchmark(
        "TTFT of an agent's turns, beside one engine and NIXL or Mooncake.",
        BenchTurnsConfig,
        ("--model ~/models/my-llama --fastokens", "--engine sglang --model ~/models/my-llama --apis chat --cached-tokens 100k"),
        ("--engine", "--model", "--against", "--apis", "--cached-tokens", "--fastokens", "--json-file"),
    ),
    "handoff": _Benchmark(
        "Whole hand-offs through both sidecars, and the software ceiling.",
        BenchHandoffConfig,
        ("--peer nixl,mooncake", "--paths noop", "--links shared,per-flow --staged"),
        ("--models", "--paths", "--totals", "--ranks", "--staged", "--peer", "--json"),
    ),
    "reuse": _Benchmark(
        "TTFT with and without prefix reuse, and with vLLM's other KV stores.",
        BenchReuseConfig,
        ("--engine vllm --model ~/models/my-llama --plot reuse.svg", "--tokens 256,2048 --path tcp"),
        ("--engine", "--model", "--against", "--plot", "--json"),
    ),
    "index": _Benchmark(
        "Sidecar CPU to store and hit a prompt, by tensor-parallel size.", BenchIndexConfig, ("--tp-sizes 1,2,8",)
    ),
    "pool": _Benchmark("Stalls and heap of a sidecar with millions of blocks.", BenchPoolConfig, ("--blocks 262144",)),
    "scale": _Benchmark(
        "Start, first use, erase, drain and stalls of a store, by its size.",
        BenchScaleConfig,
        ("--sizes 64MiB,1GiB --blocks 64Ki,1Mi",),
    ),
    "store": _Benchmark(
        "Batch put and get through the Python client, and reads from a second sidecar.",
        BenchStoreConfig,
        ("--against mooncake,mooncake-local,redis", "--paths shm,tcp"),
    ),
    "audit": _Benchmark("Faults that the KV audit finds, its false findings and its cost.", BenchAuditConfig, ("--prompts 6",)),
    "weights": _Benchmark(
        "Weight distribution, compared with a gloo broadcast.", BenchWeightsConfig, ("--layers 64 --path shm",)
    ),
    "collective": _Benchmark(
        "Collectives under torchrun, slow ranks, and interference from KV traffic.",
        BenchCollectiveConfig,
        ("--sizes 1K,1M,256M --plot collectives.svg", "--collectives moe-dispatch --with-kv-traffic --kv-rates off,100Gbit"),
        ("--collectives", "--sizes", "--with-kv-traffic", "--plot", "--json"),
    ),
    "dashboard": _Benchmark(
        "First paint, update size and router CPU of the dashboard.", BenchDashboardConfig, ("--nodes 8 --blocks 100k",)
    ),
    "directory": _Benchmark("Lookup latency and memory of the placement directory.", BenchDirectoryConfig, ("--against redis",)),
    "disk": _Benchmark("Disk tier throughput, compared with raw I/O.", BenchDiskConfig, ("--disk-dir /var/tmp",)),
    "objects": _Benchmark(
        "Upload and restore rates of the object tier.", BenchObjectsConfig, ("--object-url s3://BUCKET/bench",)
    ),
    "eviction": _Benchmark(
        "Hit ratios of the eviction policies on a trace.", BenchEvictionConfig, ("--trace trace.jsonl.gz --blocks 1000,10000",)
    ),
    "router": _Benchmark(
        "Prefix hit ratio, CPU time and scaling of the router.", BenchRouterConfig, ("--vllm-router vllm-router",)
    ),
    "fleet": _Benchmark(
        "Memory, CPU and stalls of a router over hundreds of instances.", BenchFleetConfig, ("--instances 1000",)
    ),
    "security": _Benchmark("Cost of mTLS, HTTPS and API keys in TTFT and throughput.", BenchSecurityConfig, ("--path shm",)),
    "sglang": _Benchmark(
        "Serving latency of SGLang with kvferry and with Mooncake.",
        BenchSglangConfig,
        ("--input-tokens 2048",),
        ("--model", "--against", "--input-tokens", "--output-tokens", "--concurrency", "--json"),
    ),
    "vllm": _Benchmark(
        "Serving latency of vLLM with different KV connectors.",
        BenchVllmConfig,
        ("--model ~/models/my-llama --pool-bytes 2GiB", "--against nixl,kvferry,kvferry-split --input-tokens 3000"),
        ("--model", "--against", "--input-tokens", "--output-tokens", "--concurrency", "--json"),
    ),
}
"""The benchmarks, keyed by the name of their subpackage in ``kvferry.bench``."""


def run(arguments: Sequence[str]) -> int:
    """Run the benchmark that the first argument names (by default, transfer) and return its exit status."""
    if arguments and arguments[0] in ("-h", "--help", "help"):
        print(_format_usage())
        return 0
    name = "transfer"
    if arguments and not arguments[0].startswith("-"):
        try:
            name = parse_choice(arguments[0], _BENCHES)
            arguments = arguments[1:]
        except ValueError as error:
            raise ConfigError(f"unknown benchmark {redact(arguments[0])!r}", why=str(error)) from None
    benchmark = _BENCHES[name]
    prog = f"kvferry bench {name}"
    examples = "\n".join(["examples:", *(f"  {prog} {example}" for example in benchmark.examples)])
    config = parse(benchmark.config, arguments, prog=prog, examples=examples, main_flags=benchmark.main_flags)
    config.set_up_tool("bench")
    # Some benchmarks need optional packages, so only the selected one is imported.
    status: int = importlib.import_module(f"kvferry.bench.{name}.command").run(config)
    return status


def _format_usage() -> str:
    width = max(map(len, _BENCHES))
    lines = [f"  {name:<{width}}  {benchmark.summary}" for name, benchmark in _BENCHES.items()]
    footer = "Run `kvferry bench BENCHMARK --help` for a benchmark's options."
    return "\n".join(["usage: kvferry bench [BENCHMARK] [options]", "", *lines, "", footer])
