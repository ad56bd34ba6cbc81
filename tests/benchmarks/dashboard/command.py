"""``benchmarks dashboard``: first paint, update size and router CPU time. See docs/contributing/benchmarks.md#router."""

from __future__ import annotations

import json
import logging
import os
import time
from pathlib import Path

from kvferry.errors import PeerUnavailableError
from kvferry.launch.http import get
from kvferry.proto.codec.admin import HTTP_PREFIX
from tests.benchmarks.dashboard.config import BenchDashboardConfig
from tests.benchmarks.dashboard.fleet import SimulatedCluster, simulated_cluster
from tests.benchmarks.dashboard.paint import launch_browser, open_page

# The calls of the placement view, with the largest map that the API returns and a full page of prefixes.
_UPDATE: dict[str, dict[str, int]] = {
    "GetCluster": {},
    "ListInstances": {"pageSize": 1000},
    "GetBlockMap": {"maxCells": 8192},
    "ListPrefixes": {},
}


def run(config: BenchDashboardConfig) -> int:
    """Print the measurements. Raises ConfigError without Chromium, and PeerUnavailableError if a sidecar does not respond."""
    with launch_browser():
        pass  # Fail before building the cluster.
    logging.getLogger("kvferry.transfer").setLevel(logging.ERROR)  # Stopping the sidecars makes their peers warn.
    with simulated_cluster(config.nodes, config.blocks) as cluster:
        idle_cores = _measure_cores(cluster.router_pid, config.duration)
        with open_page(f"{cluster.url}/admin#key={cluster.admin_key}") as first_paint_seconds:
            open_cores = _measure_cores(cluster.router_pid, config.duration)
        # Work left over from start-up would inflate the baseline and hide the page's cost.
        idle_cores = min(idle_cores, _measure_cores(cluster.router_pid, config.duration))
        bodies = {method: _call(cluster, method, request) for method, request in _UPDATE.items()}
    instances = json.loads(bodies["ListInstances"])["instances"]
    update_bytes = sum(map(len, bodies.values()))
    num_blocks = sum(tier["counts"]["cached"] for each in instances for tier in each["tiers"])
    if config.json:
        cores = {"router_idle_cores": idle_cores, "router_open_cores": open_cores}
        sizes = {"nodes": len(instances), "blocks": num_blocks, "update_bytes": update_bytes}
        print(json.dumps({**sizes, "first_paint_seconds": first_paint_seconds, **cores}))
    else:
        print(f"{num_blocks:,} cached blocks on {len(instances)} nodes")
        print(f"first paint     {first_paint_seconds:.2f} s")
        print(f"largest update  {update_bytes / 1e6:.2f} MB")
        print(
            f"open page       {open_cores - idle_cores:.1%} of a router core ({open_cores:.1%} with it, {idle_cores:.1%} without)"
        )
    return 0


def _call(cluster: SimulatedCluster, method: str, request: object) -> bytes:
    headers = {"authorization": f"Bearer {cluster.admin_key}"}
    status, body = get(cluster.url + HTTP_PREFIX + method, json.dumps(request).encode(), 60, headers)
    if status != 200 or json.loads(body).get("failures"):
        raise PeerUnavailableError(f"{method} failed", why=body[-300:].decode(errors="replace"))
    return body


def _measure_cores(pid: int, seconds: float) -> float:
    """Return a process's user and system time over the next ``seconds``, as a fraction of one core."""

    def read_ticks() -> int:
        return sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]))

    before = read_ticks()
    started = time.monotonic()
    time.sleep(seconds)
    return (read_ticks() - before) / os.sysconf("SC_CLK_TCK") / (time.monotonic() - started)
