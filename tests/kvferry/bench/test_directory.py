"""``kvferry bench directory`` fills each kind, finds all again, and prints what scripts read. Only what a block takes in Redis is
judged here: times are those of the machine."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from kvferry.cli import main
from tests.system.e2e.cluster_process import wait_until

COMMAND = [sys.executable, "-m", "kvferry.cli", "bench", "directory", "--json"]


def run(*flags: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND, *flags], capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.slow
def test_json_output_has_a_row_for_each_measurement() -> None:
    kinds = ["embedded", "grpc"] + ["redis"] * (shutil.which("redis-server") is not None)
    done = run("--blocks=6000", "--nodes=10", f"--against={','.join(kinds)}")
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)["rows"]
    assert [row["against"] for row in rows] == kinds
    for row in rows:
        assert (row["blocks"], row["nodes"]) == (6000, 10)
        assert 0 < row["lookup_p50_ms"] <= row["lookup_p99_ms"]
        assert row["bytes_per_block"] >= 0
        assert row["report_seconds"] > 0


@pytest.mark.slow
def test_embedded_directorys_memory_is_not_hidden_by_what_the_benchmark_has_freed() -> None:
    """One block in 16 has an entry of 8 bytes."""
    done = run("--blocks=200000", "--nodes=1", "--against=embedded")
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout)["rows"]
    assert 0.5 < row["bytes_per_block"] < 16


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
def test_a_block_takes_less_than_16_bytes_in_redis() -> None:
    """Keys of 16 bytes, one node each. The 65,536 hashes that they are packed in weigh something too, so it takes many blocks."""
    done = run("--blocks=500000", "--nodes=50", "--against=redis")
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout)["rows"]
    assert 1 < row["bytes_per_block"] < 16


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        (["--blocks=100"], "too few"),
        (["--against=http://x", "--blocks=60000"], "http://x"),
        (["--against=x"], "or a redis:// URL"),
    ],
)
def test_invalid_benchmark_options_are_refused(flags: list[str], why: str) -> None:
    done = run(*flags)
    assert done.returncode == 2
    assert why in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
def test_redis_password_is_not_printed(tmp_path_factory):
    socket = tmp_path_factory.mktemp("redis") / "sock"
    command = ["redis-server", "--port", "0", "--unixsocket", socket, "--save", "", "--requirepass", "hunter2"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(socket.exists, 30, "Redis listens")
            done = run("--blocks=512", "--nodes=1", f"--against=unix://:hunter2@{socket}?socket_timeout=60")
        finally:
            server.kill()
    assert done.returncode == 0, done.stderr
    assert "hunter2" not in done.stdout + done.stderr


@pytest.mark.timeout(45)
def test_unreachable_redis_fails_without_the_startup_wait(tmp_path, capsys):
    assert main(["bench", "directory", f"--against=unix://{tmp_path}/absent"]) == 1
    assert "absent" in capsys.readouterr().err
