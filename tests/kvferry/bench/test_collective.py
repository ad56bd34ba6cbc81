"""The collective benchmark on two local ranks. tests/system/fabric runs it under torchrun on shaped links."""

import os
import socket
import subprocess
import sys

import pytest

from kvferry.cli import main

pytestmark = pytest.mark.slow

# Forks after the slow import, and corrupts one element of rank 1's all-reduce.
RANKS = """
import os, sys
import torch.distributed as dist
from kvferry.cli import main

def corrupt(tensor, all_reduce=dist.all_reduce):
    all_reduce(tensor)
    tensor[-1] += dist.get_rank()

dist.all_reduce = corrupt
os.environ["RANK"] = os.environ["LOCAL_RANK"] = "0" if os.fork() else "1"
sys.exit(main())
"""


def test_benchmark_report_counts_wrong_elements_in_the_result_of_a_collective(tmp_path):
    flags = ["--backend=gloo", "--sizes=1K,64K", "--iters=2", "--hidden-size=16", "--probe-bytes=1K", f"--plot={tmp_path}/a.svg"]
    flags += ["--with-kv-traffic", "--kv-bytes=256K", "--kv-rates=50Mbit", "--kv-path=tcp"]
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port = str(reserved.getsockname()[1])
        env = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
        command = [sys.executable, "-c", RANKS, "bench", "collective", *flags]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode
    assert "4 wrong elements" in done.stderr
    rows = [line.split() for line in done.stdout.splitlines() if not line.startswith("#")]
    assert [int(row[8]) for row in rows] == ([1] * 2 + [0] * 8) * 2
    assert "per rank over tcp" in done.stdout
    assert "Slow rank: cannot tell" in done.stdout
    assert "moe-combine" in (tmp_path / "a.svg").read_text()


def test_collective_benchmark_started_without_torchrun_tells_the_user_to_use_it(capsys, monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    assert main(["bench", "collective", "--backend=gloo"])
    assert "torchrun --nproc-per-node" in capsys.readouterr().err
