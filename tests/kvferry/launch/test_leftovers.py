"""``kvferry up`` and ``kvferry demo`` leave only their logs behind, however their processes end."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from kvferry.launch import leftovers
from kvferry.launch.cluster import Cluster, ProcessSpec
from tests.support.daemons import eventually
from tests.support.process_table import read_command

# Like an engine, it binds sockets that it never removes, and has a child that would outlive it and keep shared memory in use.
ENGINE = """
import json, os, signal, socket, sys, tempfile
from multiprocessing import shared_memory
from pathlib import Path

run_dir = Path(sys.argv[1])
(run_dir / "prefill-0/store0").mkdir(parents=True, exist_ok=True)
names = "directory.sock", "prefill-0.events", "prefill-0/control.sock", "prefill-0/store0/engine.sock"
paths = [*(run_dir / name for name in names), Path(tempfile.gettempdir(), "zmq")]
listeners = [socket.socket(socket.AF_UNIX) for _ in paths]
for path, listener in zip(paths, listeners):
    path.unlink(missing_ok=True)
    listener.bind(str(path))
    listener.listen()
memory = shared_memory.SharedMemory(create=True, size=1)
if child := os.fork():
    print(json.dumps([child, str(paths[-1]), f"/dev/shm/{memory.name}", os.environ.get("TORCHINDUCTOR_CACHE_DIR")]), flush=True)
signal.pause()
"""


@pytest.fixture
def tmp_path():
    """A short path. Temporary files are redirected only to a run directory in which an engine's sockets would fit."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        yield Path(directory)


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    (tmp_path / "engine.py").write_text(ENGINE)
    for name in ("run/logs", "tmp"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.delenv("TORCHINDUCTOR_CACHE_DIR", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", None)
    spec = ProcessSpec("prefill-0-daemon", (str(tmp_path / "run"),), "engine", (("PYTHONPATH", str(tmp_path)),))
    cluster = Cluster([spec], tmp_path / "run", lambda _: None)
    await cluster.start()
    yield cluster
    await cluster.stop(asyncio.Event())


async def wait_for_start(cluster, number):
    """Return the child, the temporary socket, the shared memory and the compiler cache of the process's nth life."""
    log = cluster.log_path("prefill-0-daemon")

    def read_lives():
        return [json.loads(line) for line in log.read_text().splitlines() if line.startswith("[")] if log.exists() else []

    async def has_started():
        return len(read_lives()) > number and cluster.pids

    await eventually(has_started, "started", 60)
    return read_lives()[number]


def list_existing(*paths):
    return [path for path in paths if Path(path).exists()]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_stopping_a_local_cluster_cleans_up_everything_except_its_logs(cluster, tmp_path, is_killed):
    child, _, memory, cache = await wait_for_start(cluster, 0)
    if is_killed:
        os.kill(cluster.pids["prefill-0-daemon"], signal.SIGKILL)
    await cluster.stop(asyncio.Event())
    left = [path for name in ("run", "tmp") for path in (tmp_path / name).rglob("*") if not path.is_dir()]
    assert left == [cluster.log_path("prefill-0-daemon")]
    assert not list_existing(memory)
    assert not read_command(child)
    assert Path(cache).parent == tmp_path / "tmp"


async def test_restart_removes_the_files_of_a_killed_engine(cluster):
    child, temporary, memory, _ = await wait_for_start(cluster, 0)
    assert list_existing(temporary, memory) == [temporary, memory]
    os.kill(cluster.pids["prefill-0-daemon"], signal.SIGKILL)
    await wait_for_start(cluster, 1)
    assert not list_existing(temporary, memory)
    assert not read_command(child)


def test_resource_tracker_that_is_still_in_exec_is_left_to_exit_by_itself(monkeypatch):
    command = [sys.executable, "-c", "input()", "multiprocessing.resource_tracker"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as tracker:

        def list_members():
            yield {tracker.pid: b""}
            tracker.communicate(b"\n")
            yield {}

        listings = list_members()
        monkeypatch.setattr(leftovers, "_list_group", lambda _: next(listings))
        asyncio.run(leftovers.end_group(tracker.pid))
    assert tracker.returncode == 0


async def test_sockets_of_other_programs_and_of_a_running_cluster_stay(cluster, tmp_path):
    await wait_for_start(cluster, 0)
    with socket.socket(socket.AF_UNIX) as foreign, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as running:
        foreign.bind(str(tmp_path / "run/other.sock"))
        running.bind(str(tmp_path / "run/prefill-0/device.sock"))
        running.listen()
        await cluster.stop(asyncio.Event())
    assert sorted(path.name for path in (tmp_path / "run").rglob("*.sock")) == ["device.sock", "other.sock"]
