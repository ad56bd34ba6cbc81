"""Starts a local Ray cluster that requires a token."""

import secrets
import tempfile
from pathlib import Path

from tests.sglang.support.servers import ports, wait_until
from tests.system.stacks.fleet import ENVIRONMENT, RAY_PYTHON

TOKEN = secrets.token_hex(32)
RAY_ENVIRONMENT = ENVIRONMENT | {
    "RAY_AUTH_TOKEN": TOKEN,
    "RAY_DEDUP_LOGS": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Makes 127.0.0.1 the node's address.
    "RAY_metrics_report_interval_ms": "1000",
    "RAY_prestart_worker_first_driver": "0",
    "RAY_enable_worker_prestart": "0",
    # Ray's defaults are too short for a busy machine.
    "RAY_worker_register_timeout_seconds": "300",
    "RAY_SERVE_PROXY_HEALTH_CHECK_TIMEOUT_S": "300",
    "RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S": "300",
}


def start_cluster(servers, *flags, **variables):
    """Start a Ray head. Return the URL of its metrics, and the environment of its clients."""
    address = f"127.0.0.1:{next(ports)}"
    metrics = next(ports)
    scratch = servers.enter_context(tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True))  # short, for sockets
    command = [
        *(RAY_PYTHON, "-m", "ray.scripts.scripts", "start", "--head", "--block", "--disable-usage-stats", "--num-cpus=8"),
        *("--node-ip-address=127.0.0.1", f"--port={address.partition(':')[2]}", f"--metrics-export-port={metrics}"),
        *("--include-dashboard=false", f"--object-store-memory={100 << 20}", f"--temp-dir={scratch}", *flags),
    ]
    environment = RAY_ENVIRONMENT | variables
    # Without this file, Ray asks cloud metadata servers where it runs, even if usage statistics are off.
    Path(scratch, "ray_bootstrap_config.yaml").write_text("{}")
    head = servers.start("head", command, metrics, environment | {"HOME": scratch, "PYTHONUNBUFFERED": "1"})

    def has_started():
        if head.process.poll() is not None:  # On a busy machine, Ray can miss its own fixed limit of 30 s.
            assert "timed out during startup" in head.log.read_text(), head.log.read_text()
            head.log.unlink()
            head.start()
        return "Ray runtime started" in head.log.read_text()

    wait_until(has_started, "Ray has started", 300)
    return f"{head.url}/metrics", environment | {"RAY_ADDRESS": address}
