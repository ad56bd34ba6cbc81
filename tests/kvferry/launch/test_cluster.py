"""The supervision of ``kvferry up``: what its processes inherit, and what it reads of their logs."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvferry.launch import cluster as cluster_module
from kvferry.launch.cluster import Cluster, ProcessSpec, run_directory


async def test_child_processes_do_not_inherit_environment_variables_that_set_kvferry_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVFERRY_VERIFY", "off")
    monkeypatch.setenv("INHERITED", "yes")
    ended = asyncio.Event()
    (tmp_path / "logs").mkdir()
    told = "import os; print([os.environ.get(name) for name in ('KVFERRY_VERIFY', 'INHERITED', 'OWN')])"
    spec = ProcessSpec("child", ("-n1", "-r1", told), "timeit", (("OWN", "too"),))
    cluster = Cluster([spec], tmp_path, lambda _: ended.set())
    await cluster.start()
    try:
        await ended.wait()
    finally:
        await cluster.stop(ended)
    assert "[None, 'yes', 'too']" in cluster.log_path("child").read_text()


def test_only_the_end_of_a_long_log_is_read(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_text("of the life before\nkvferry: of long ago\n" + "a line\n" * 20_000)
    assert cluster_module._read_last_error(log, 19) == ""
    with log.open("a") as file:
        file.write("kvferry: its last words\n")
    assert cluster_module._read_last_error(log, 19) == "its last words"
    assert cluster_module._read_last_error(log, log.stat().st_size) == ""


def test_new_cluster_removes_the_run_directory_of_a_killed_cluster_but_not_of_a_live_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    program = f"""
import signal, tempfile
from kvferry.launch.cluster import run_directory
tempfile.tempdir = {str(tmp_path)!r}
with run_directory(None) as path:
    print(path, flush=True)
    signal.pause()
"""
    with contextlib.ExitStack() as stack:
        processes = [
            stack.enter_context(subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True))
            for _ in range(2)
        ]
        for process in processes:
            stack.callback(process.kill)
        killed, living = (Path(str(process.stdout and process.stdout.readline()).strip()) for process in processes)
        others = tmp_path / "kvferry-chosen"  # by --run-dir, or of a release that locked nothing
        (others / "logs").mkdir(parents=True)
        processes[0].kill()
        processes[0].wait()
        assert killed.exists()
        with run_directory(None) as own:
            assert set(tmp_path.iterdir()) == {living, others, own}
            with run_directory(None):
                assert own.exists()
        assert set(tmp_path.iterdir()) == {living, others}


def test_concurrently_started_clusters_do_not_delete_each_others_run_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def start(_: int) -> bool:
        with run_directory(None) as own:
            time.sleep(0.001)
            return (own / "logs").exists()

    with ThreadPoolExecutor(16) as pool:
        assert all(pool.map(start, range(500)))
    assert not list(tmp_path.iterdir())
