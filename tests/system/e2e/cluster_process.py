"""A real ``kvferry up`` as a subprocess, and what a test asks of it over HTTP and /proc."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import httpx

from kvferry.security import get_credentials
from tests.fakes import mock_engine
from tests.support.credentials import join_local_fleet

_START_SECONDS = 280.0
# More than a busy machine takes, and less than requests may by default: what is free only then was never let go.
_UNTIL_QUIET_SECONDS = 30.0


class ClusterProcess:
    """A started ``kvferry up``: ``url`` without /v1, its output so far, its processes."""

    def __init__(self, process: subprocess.Popen[bytes], run_dir: Path) -> None:
        self.process = process
        self.run_dir = run_dir
        self.output = ""
        self.url = ""
        self.http = httpx.Client(timeout=60, trust_env=False)

    def wait_ready(self) -> None:
        """Read the output until the base URL stands there."""
        deadline = time.monotonic() + _START_SECONDS
        while time.monotonic() < deadline:
            self.read_output(0.2)
            found = re.search(r"OpenAI base URL\s+(http://\S+)/v1", self.output)
            if found and "Press Ctrl-C to stop" in self.output:
                self.url = found.group(1)
                return
            if self.process.poll() is not None:
                break
        raise AssertionError(f"kvferry up was not ready:\n{self.output}\n{self.logs()}")

    def read_output(self, seconds: float) -> None:
        """Take in what it has printed, waiting at most ``seconds`` for something."""
        stdout = self.process.stdout
        assert stdout is not None
        while select.select([stdout], [], [], seconds)[0]:
            data = os.read(stdout.fileno(), 65536)
            if not data:
                return
            self.output += data.decode(errors="replace")
            seconds = 0

    def logs(self) -> str:
        """All processes' logs, for a failing test's message."""
        return "\n".join(f"--- {path.name}\n{path.read_text()[-4000:]}" for path in sorted((self.run_dir / "logs").glob("*.log")))

    def list_processes(self) -> dict[str, int]:
        """Return the PID of each supervised process by its name, which is that of the log it writes to."""
        found = {}
        for child in children(self.process.pid):
            with contextlib.suppress(OSError):  # It has just exited.
                found[Path(f"/proc/{child}/fd/2").readlink().stem] = child
        return found

    def pid(self, name: str) -> int:
        """Return the PID of a process such as ``decode-0-worker`` or ``router``. Raises LookupError if it is not running."""
        return self.list_processes()[name]

    @property
    def model(self) -> str:
        return str(self.http.get(f"{self.url}/v1/models").json()["data"][0]["id"])

    def state(self) -> dict[str, Any]:
        state: dict[str, Any] = self.http.get(f"{self.url}/admin/state.json").raise_for_status().json()
        return state

    def complete(self, **body: Any) -> httpx.Response:
        return self.http.post(f"{self.url}/v1/completions", json={"model": self.model, **body})

    def list_workers(self) -> dict[str, str]:
        """Return the URL of each reference worker, by its node. No other engine of ``kvferry up`` serves HTTPS."""
        return {each["node"]: each["name"] for each in self.state()["instances"] if each["name"].startswith("https://")}

    def lists_stores(self) -> bool:
        """Return whether the router knows each reference worker's store, which announces itself apart from the worker."""
        listed = {node["node"] for node in self.state()["nodes"]}
        return all(f"{node}.store0" in listed for node in self.list_workers())

    def read_health(self) -> dict[str, dict[str, Any]]:
        """Return what each reference worker tells its routers, by its node. Raises httpx.TransportError."""
        with httpx.Client(verify=get_router_context(), timeout=60, trust_env=False) as http:
            return {node: http.get(f"{url}/health").raise_for_status().json() for node, url in self.list_workers().items()}

    def held_blocks(self) -> int | None:
        """Blocks that are not free over all pools and reference workers; None while one does not answer."""
        try:
            held = sum(round(each["usage"] * each["num_blocks"]) for each in self.read_health().values())
        except httpx.TransportError:
            return None
        for node in self.state()["nodes"]:
            pool = node.get("pool")
            if pool is None:
                return None
            held += pool["owned"] + pool["leased"] + pool["quarantined"]
        return held

    def wait_whole(self, count: int) -> None:
        """All ``count`` instances are ready, each with its transfer pool and its store."""

        def all_back() -> bool:
            try:
                nodes = self.state()["nodes"]
            except httpx.TransportError:  # the router is not back
                return False
            return len(nodes) == 2 * count and all(node["worker"] and node["pool"] and node["pool"]["total"] for node in nodes)

        wait_until(all_back, 200, f"all {count} nodes are back\n{self.logs()}")
        wait_until(lambda: bool(self.http.get(f"{self.url}/ready").json()["whole"]), 60, "all instances serve")

    def wait_quiet(self, seconds: float = _UNTIL_QUIET_SECONDS) -> None:
        """Nothing is held by anybody, no request counts as running."""
        wait_until(lambda: self.held_blocks() == 0, seconds, f"all blocks are free: {json.dumps(self.state()['nodes'])}")
        metrics = f"{self.url}/metrics"
        wait_until(lambda: "kvferry_requests_running 0.0" in self.http.get(metrics).text, seconds, "no request is running")

    def resources(self) -> dict[str, tuple[int, int]]:
        """The most open descriptors and the most threads of a process, by its kind."""
        found: dict[str, tuple[int, int]] = {}
        for name, pid in self.list_processes().items():
            kind = name.rpartition("-")[2]
            descriptors, threads = found.get(kind, (0, 0))
            found[kind] = max(descriptors, _entries(pid, "fd")), max(threads, _entries(pid, "task"))
        return found

    def defects(self) -> list[str]:
        """Lines of all logs that speak of a defect."""
        return [
            f"{log.name}: {line}"
            for log in sorted((self.run_dir / "logs").glob("*.log"))
            for line in log.read_text().splitlines()
            if self.is_defect(log, line)
        ]

    def is_defect(self, log: Path, line: str) -> bool:
        return " ERROR " in line or line.startswith("Traceback")

    def stop(self, number: int = signal.SIGINT, seconds: float = 20.0) -> int:
        self.process.send_signal(number)
        status = self.process.wait(seconds)
        self.read_output(0)
        return status


def get_router_context() -> ssl.SSLContext:
    """Return the TLS context with which this process calls a cluster's workers."""
    join_local_fleet()
    return get_credentials().get().client


def children(pid: int) -> list[int]:
    """Direct child processes that are not zombies."""
    found = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found += [int(child) for child in (task / "children").read_text().split()]
    return [child for child in found if command_line(child)]


def command_line(pid: int) -> list[str]:
    try:
        return [part.decode() for part in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0") if part]
    except (FileNotFoundError, ProcessLookupError):
        return []


def _entries(pid: int, what: str) -> int:
    return sum(1 for _ in Path(f"/proc/{pid}/{what}").iterdir())


def run_up(
    arguments: Sequence[str], env: dict[str, str] | None = None, seconds: float = 200.0
) -> subprocess.CompletedProcess[str]:
    """``kvferry up`` that is expected to end by itself."""
    return subprocess.run(
        [sys.executable, "-m", "kvferry.cli", "up", *arguments],
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
        env={**os.environ, **(env or {})},
    )


@contextlib.contextmanager
def started(
    model: Path,
    run_dir: Path,
    *arguments: str,
    env: dict[str, str] | None = None,
    mock: bool = False,
    python: str = sys.executable,
    cls: type[ClusterProcess] = ClusterProcess,
) -> Iterator[ClusterProcess]:
    """Run a cluster on a free port and yield it once it is ready. ``mock`` selects the torch-free mock engine."""
    module = mock_engine.MODULE if mock else "kvferry.cli"
    command = [python, "-m", module, "up", "--port=0", f"--model={model}", f"--run-dir={run_dir}", *arguments]
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env={**os.environ, "COLUMNS": "200", **(env or {})}
    )
    cluster = cls(process, run_dir)
    try:
        cluster.wait_ready()
        wait_until(cluster.lists_stores, 60, "the router lists each worker's store")
        yield cluster
    finally:
        cluster.http.close()
        if process.poll() is None:
            cluster.stop()
        assert process.stdout is not None
        process.stdout.close()


def wait_until(condition: Callable[[], bool], seconds: float, what: str) -> float:
    """Poll until ``condition``; how long it took. Fails the test after ``seconds``."""
    begun = time.monotonic()
    while not condition():
        if time.monotonic() - begun > seconds:
            raise AssertionError(f"not within {seconds} s: {what}")
        time.sleep(0.05)
    return time.monotonic() - begun
