"""Runs the benchmarks of single components, whose figures are in docs/contributing/benchmarks.md."""

import sys

from kvferry.cli import benches, exit_status
from kvferry.cli.benches import Benchmark
from kvferry.errors import KvferryError
from tests.benchmarks.audit.config import BenchAuditConfig
from tests.benchmarks.dashboard.config import BenchDashboardConfig
from tests.benchmarks.disk.config import BenchDiskConfig
from tests.benchmarks.eviction.config import BenchEvictionConfig
from tests.benchmarks.fleet.config import BenchFleetConfig
from tests.benchmarks.index.config import BenchIndexConfig
from tests.benchmarks.network.config import BenchNetworkConfig
from tests.benchmarks.objects.config import BenchObjectsConfig
from tests.benchmarks.pool.config import BenchPoolConfig
from tests.benchmarks.security.config import BenchSecurityConfig
from tests.benchmarks.store.config import BenchStoreConfig
from tests.benchmarks.weights.config import BenchWeightsConfig

BENCHMARKS = {
    "index": Benchmark(
        "Sidecar CPU to store and hit a prompt, by tensor-parallel size.", BenchIndexConfig, ("--tp-sizes 1,2,8",)
    ),
    "pool": Benchmark("Stalls and heap of a sidecar with millions of blocks.", BenchPoolConfig, ("--blocks 262144",)),
    "store": Benchmark(
        "Batch put and get through the Python client, and reads from a second sidecar.",
        BenchStoreConfig,
        ("--against mooncake,mooncake-local,redis", "--paths shm,tcp"),
    ),
    "audit": Benchmark("Faults that the KV audit finds, its false findings and its cost.", BenchAuditConfig, ("--prompts 6",)),
    "weights": Benchmark("Weight distribution, compared with a gloo broadcast.", BenchWeightsConfig, ("--layers 64 --path shm",)),
    "dashboard": Benchmark(
        "First paint, update size and router CPU of the dashboard.", BenchDashboardConfig, ("--nodes 8 --blocks 100k",)
    ),
    "disk": Benchmark("Disk tier throughput, compared with raw I/O.", BenchDiskConfig, ("--disk-dir /var/tmp",)),
    "objects": Benchmark("Upload and restore rates of the object tier.", BenchObjectsConfig, ("--object-url s3://BUCKET/bench",)),
    "eviction": Benchmark(
        "Hit ratios of the eviction policies on a trace.", BenchEvictionConfig, ("--trace trace.jsonl.gz --blocks 1000,10000",)
    ),
    "fleet": Benchmark("Memory, CPU and stalls of a router over hundreds of instances.", BenchFleetConfig, ("--instances 1000",)),
    "network": Benchmark("Concurrent hand-offs over shaped links.", BenchNetworkConfig, ("--links per-flow --staged",)),
    "security": Benchmark("Cost of mTLS, HTTPS and API keys in TTFT and throughput.", BenchSecurityConfig, ("--path shm",)),
}


def run_benchmark(arguments):
    """Run the benchmark that the first argument names, and return its exit status."""
    try:
        return benches.run(arguments, BENCHMARKS, "python -m tests.benchmarks")
    except KvferryError as error:
        print(error, file=sys.stderr)
        return exit_status(error)
