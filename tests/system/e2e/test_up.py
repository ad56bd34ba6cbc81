"""``kvferry up`` itself: what it refuses, what it restarts, what it leaves behind (nothing)."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from threading import Event

import pytest

from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import children, command_line, run_up, started, wait_until

pytestmark = pytest.mark.e2e

MARK = "TEST_OF_UP"
SHM = Path("/dev/shm")  # looked at, not written


@dataclass(frozen=True)
class Refusal:
    """Arguments that cannot work, and what the one line must name."""

    arguments: tuple[str, ...]
    says: tuple[str, ...]


REFUSALS: dict[str, Callable[[Path], Refusal]] = {
    "missing-model": lambda d: Refusal((f"--model={d}/absent",), (f"{d}/absent", "no such directory")),
    "not-a-model": lambda d: Refusal((f"--model={d}",), ("config.json",)),
    "more-memory-than-there-is": lambda d: Refusal(
        (f"--model={tiny_llama(d / 'model')}", "--pool-bytes=900TiB"), ("shared memory", "--pool-bytes")
    ),
    "pool-below-one-block": lambda d: Refusal(
        (f"--model={tiny_llama(d / 'model')}", "--pool-bytes=8KiB"), ("block", "--pool-bytes")
    ),
    "unwritable-run-dir": lambda d: Refusal(
        (
            f"--model={tiny_llama(d / 'model')}",
            f"--run-dir={_file(d)}/run",
        ),
        (f"{d}/file/run", "--run-dir"),
    ),
    "no-workers": lambda d: Refusal((f"--model={tiny_llama(d / 'model')}", "--decode=0"), ("--decode",)),
    "bad-size": lambda d: Refusal(("--pool-bytes=lots",), ("--pool-bytes", "lots")),
    "bad-path": lambda d: Refusal(("--path=pigeon",), ("--path", "auto, shm, rdma, tcp")),
}


def _list_errors(stderr: str) -> list[str]:
    """Return the lines other than those that show the progress of start-up."""
    return [line for line in stderr.splitlines() if line.strip() and not re.match(r"[\d:]{8} (starting|loading) the ", line)]


def _file(directory: Path) -> Path:
    path = directory / "file"
    path.write_text("")
    return path


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.extended] * (name == "pool-below-one-block")) for name in REFUSALS]
)
def test_up_refuses_bad_options_in_one_line_and_leaves_nothing(name: str, tmp_path: Path) -> None:
    refusal = REFUSALS[name](tmp_path)
    done = run_up(["--port=0", *refusal.arguments], env={MARK: str(tmp_path)})
    assert done.returncode == 2, done
    lines = _list_errors(done.stderr)
    assert len(lines) == 1, done.stderr
    assert lines[0].startswith("kvferry: ")
    for part in refusal.says:
        assert part in lines[0], lines[0]
    assert _marked_processes(tmp_path) == []


def test_refuses_an_occupied_port(tmp_path: Path) -> None:
    model = tiny_llama(tmp_path / "model")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = run_up([f"--port={port}", f"--model={model}"])
    assert done.returncode == 2
    assert f"port {port}" in done.stderr
    assert "--port" in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1


@pytest.mark.parametrize("size", ["8m", "24m"], ids=["too-small-for-one", "too-small-for-two"])
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("unshare"), reason="mounting a small /dev/shm needs root and unshare")
@pytest.mark.extended
def test_refuses_an_arena_larger_than_dev_shm(size: str, tmp_path: Path) -> None:
    model = tiny_llama(tmp_path / "model")
    up = [sys.executable, "-m", "kvferry.cli", "up", "--port=0", f"--model={model}", f"--arena-dir={SHM}", "--pool-bytes=64MiB"]
    script = f"mount -t tmpfs -o size={size} tmpfs /dev/shm && {shlex.join(up)}; status=$?; ls -A /dev/shm; exit $status"
    done = subprocess.run(["unshare", "--mount", "sh", "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2, done
    assert "16.0 MiB" in done.stderr, "the pool for hand-offs, which has a quarter of --pool-bytes"
    assert "/dev/shm" in done.stderr
    assert "--pool-bytes" in done.stderr
    assert len(_list_errors(done.stderr)) == 1
    assert done.stdout.strip() == "", "nothing is left in /dev/shm"


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("unshare"), reason="mounting a small /dev/shm needs root and unshare")
@pytest.mark.extended
def test_a_small_dev_shm_does_not_matter_to_anonymous_shared_memory(tmp_path: Path) -> None:
    model = tiny_llama(tmp_path / "model", max_position_embeddings=8192)
    demo = [sys.executable, "-m", "kvferry.cli", "demo", "--json", f"--model={model}", "--pool-bytes=64MiB"]
    script = f"mount -t tmpfs -o size=1m tmpfs /dev/shm && exec {shlex.join(demo)}"
    done = subprocess.run(["unshare", "--mount", "sh", "-c", script], capture_output=True, text=True, timeout=250, check=False)
    assert done.returncode == 0, done


_HANG_UP = pytest.param(
    signal.SIGHUP,
    id="the terminal closes",
    marks=pytest.mark.skipif(signal.getsignal(signal.SIGHUP) is signal.SIG_IGN, reason="SIGHUP is ignored here, as by nohup"),
)


@pytest.mark.parametrize("number", [pytest.param(signal.SIGINT, marks=pytest.mark.extended), signal.SIGTERM, _HANG_UP])
def test_stopping_leaves_no_processes_or_files(number: signal.Signals, tmp_path: Path) -> None:
    mock = number != signal.SIGINT  # Workers get SIGTERM in every case, so one case covers the real worker's shutdown.
    model = tiny_llama(tmp_path / "model")
    before = set(SHM.iterdir())
    with started(model, tmp_path / "run", "--pool-bytes=64MiB", env={MARK: str(tmp_path)}, mock=mock) as cluster:
        processes = children(cluster.process.pid)
        assert len(processes) == 5
        status = cluster.stop(number)
    assert status == 0, cluster.output
    assert not [pid for pid in processes if command_line(pid)]
    assert _marked_processes(tmp_path) == []
    assert [path for path in (tmp_path / "run").rglob("*") if path.is_socket()] == []
    assert [path for path in set(SHM.iterdir()) - before if "kvferry" in path.name] == []


@pytest.mark.extended
def test_interrupted_demo_does_not_report_success(tmp_path: Path) -> None:
    model = tiny_llama(tmp_path / "model")
    command = [sys.executable, "-m", "kvferry.cli", "demo", f"--model={model}", f"--run-dir={tmp_path / 'run'}"]
    with subprocess.Popen([*command, "--pool-bytes=64MiB"]) as demo:
        wait_until((tmp_path / "run" / "logs" / "router.log").exists, 60, "it begins")
        demo.send_signal(signal.SIGINT)
        assert demo.wait(60) == 130


def test_killing_the_supervisor_ends_its_child_processes(tmp_path: Path) -> None:
    model = tiny_llama(tmp_path / "model")
    with started(model, tmp_path / "run", "--pool-bytes=64MiB", mock=True) as cluster:
        processes = children(cluster.process.pid)
        cluster.process.kill()
        cluster.process.wait()
        wait_until(lambda: not [pid for pid in processes if command_line(pid)], 60, "all processes have ended")


def test_a_dead_process_is_restarted_and_the_event_is_shown(tmp_path: Path) -> None:
    model = tiny_llama(tmp_path / "model")
    with started(model, tmp_path / "run", "--pool-bytes=64MiB", mock=True) as cluster:
        body = {"model": cluster.model, "prompt": [5, 6, 7], "max_tokens": 4, "ignore_eos": True}
        os.kill(cluster.pid("decode-0-worker"), signal.SIGKILL)
        wait_until(lambda: "decode-0-worker ended (killed by SIGKILL)" in _output(cluster), 60, cluster.output)
        wait_until(lambda: "decode-0-worker starts again" in _output(cluster), 60, cluster.output)
        # It may be back before the router's next health check, so /ready need not show the gap. No other worker decodes.
        wait_until(lambda: cluster.http.post(f"{cluster.url}/v1/completions", json=body).is_success, 200, "it serves again")
        wait_until(lambda: cluster.http.get(f"{cluster.url}/ready").status_code == 200, 200, "ready again")


@pytest.mark.extended
def test_drained_node_finishes_migrates_its_blocks_and_restarts(tmp_path: Path) -> None:
    model = tiny_llama(tmp_path / "model")
    with (
        started(model, tmp_path / "run", "--pool-bytes=64MiB", "--prefill=2", mock=True) as cluster,
        ThreadPoolExecutor(4) as threads,
    ):
        before = {node["node"]: node["incarnation"] for node in cluster.state()["nodes"]}
        over = Event()

        def ask(number: int) -> list[int]:
            """Request after request, until the node has left and one more. Each prompt is new: only one node has its blocks."""
            found: list[int] = []
            while not over.is_set():
                prompt = [5 + number, 5 + len(found) % 200, 5 + len(found) // 200] * 15
                found.append(cluster.complete(prompt=prompt, max_tokens=20, ignore_eos=True).status_code)
            return found

        def cached() -> int:
            pools = [node["pool"] for node in cluster.state()["nodes"] if node["node"] == "prefill-0.store0"]
            return int(pools[0]["cached"]) if pools and pools[0] else 0

        asking = [threads.submit(ask, number) for number in range(4)]
        probed = cached()
        wait_until(lambda: cached() > probed, 60, "there is something to hand over")
        command = [sys.executable, "-m", "kvferry.cli", "drain", "prefill-0", f"--router={cluster.url}", "--json"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
        over.set()
        assert done.returncode == 0, done
        (outcome,) = json.loads(done.stdout)
        assert (outcome["cut_off"], outcome["error"]) == (0, None)
        assert outcome["handed_over"] > 0, outcome
        assert outcome["successor"] == f"prefill-1.store0@{before['prefill-1'][:8]}"
        assert {status for answers in asking for status in answers.result()} == {200}
        wait_until(lambda: "prefill-0-daemon ended (status 0)" in _output(cluster), 60, cluster.output)

        def is_back() -> bool:
            nodes = {node["node"]: (node["incarnation"], node["state"]) for node in cluster.state()["nodes"]}
            life, state = nodes.get("prefill-0", (before["prefill-0"], ""))
            return bool(life != before["prefill-0"] and state == "ready")

        wait_until(is_back, 200, "a new life of it serves")


def _output(cluster: object) -> str:
    cluster.read_output(0.05)  # type: ignore[attr-defined]
    return str(cluster.output)  # type: ignore[attr-defined]


def _marked_processes(mark: Path) -> list[int]:
    """Processes that inherited our mark in their environment, whoever started them in between."""
    found = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            if entry.name.isdigit() and f"{MARK}={mark}".encode() in (entry / "environ").read_bytes().split(b"\0"):
                found.append(int(entry.name))
    return found
