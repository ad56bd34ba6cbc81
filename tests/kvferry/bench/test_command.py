"""The benchmark runs, verifies what it moved, and prints what scripts read. Its figures are not judged here."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kvferry.cli import main
from kvferry.transfer.verbs.device import discover

COMMAND = [sys.executable, "-m", "kvferry.cli", "bench", "transfer"]


def run(*flags: str, ends: int = 0) -> subprocess.CompletedProcess[str]:
    done = subprocess.run([*COMMAND, *flags], capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == ends, done.stderr
    return done


def rows_of(*flags: str) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    found = json.loads(run(*flags, "--json").stdout)
    assert set(found) == {"rows", "ratios"}
    return found["rows"], found["ratios"]


@pytest.mark.slow
def test_json_output_has_rows_and_ratios() -> None:
    rows, ratios = rows_of("--sizes=4KiB,64KiB", "--total=2MiB", "--rounds=2", "--limit")
    contenders = {("kvferry", "shm"), ("kvferry", "tcp"), ("limit", "shm"), ("limit", "tcp")}
    contenders |= {("limit-2-threads", "shm"), ("limit-memcpy", "shm")}
    expected = {(impl, path, "write", size) for impl, path in contenders for size in (4096, 65536)}
    assert {(row["impl"], row["path"], row["op"], row["size"]) for row in rows} == expected
    for row in rows:
        assert row["error"] is None
        assert row["rounds"] == 2
        assert row["total"] == 2 << 20
        assert row["gbps"] > 0
        assert row["cpu_s_per_gb"] > 0
        assert 0 < row["p50_us"] <= row["p99_us"]
        assert row["peak_mib"] > 2 * 32  # both processes map at least the region they give or take pages of
        assert 0 < row["own_mib"] < row["peak_mib"]
    assert {(ratio["path"], ratio["against"], ratio["size"]) for ratio in ratios} == {
        (path, impl, size) for impl, path in contenders if impl != "kvferry" for size in (4096, 65536)
    }
    by_key = {(row["impl"], row["path"], row["op"], row["size"]): row for row in rows}
    for ratio in ratios:
        ours = by_key["kvferry", ratio["path"], "write", ratio["size"]]
        theirs = by_key[ratio["against"], ratio["path"], "write", ratio["size"]]
        assert ratio["gbps"] == pytest.approx(ours["gbps"] / theirs["gbps"])


@pytest.mark.slow
def test_transfer_benchmark_measures_each_requested_access_pattern_over_shm_and_tcp() -> None:
    rows, _ = rows_of("--sizes=4KiB", "--total=1MiB", "--rounds=1", "--patterns=contiguous")
    assert {row["error"] for row in rows} == {None}
    assert {(row["path"], row["pattern"]) for row in rows} == {("shm", "contiguous"), ("tcp", "contiguous")}


@pytest.mark.slow
def test_a_sweep_measures_each_number_of_streams_and_recommends_one_for_each_size() -> None:
    flags = ("--sweep", "--paths=shm,tcp", "--sizes=4KiB,64KiB", "--total=256KiB", "--rounds=1")
    found = json.loads(run(*flags, "--patterns=scattered,contiguous", "--json").stdout)
    assert {(row["path"], row["error"]) for row in found["rows"]} == {("tcp", None)}
    for pattern in ("scattered", "contiguous"):
        measured = {(row["streams"], row["size"]) for row in found["rows"] if row["pattern"] == pattern}
        assert measured == {(streams, size) for streams in (1, 2, 4, 8) for size in (4096, 65536)}
    assert set(found["enough_streams"]) == {"tcp"}
    assert set(found["enough_streams"]["tcp"]) == {"4096", "65536"}
    assert set(found["enough_streams"]["tcp"].values()) <= {1, 2, 4, 8}


@pytest.mark.slow
def test_transfer_benchmark_writes_a_png_chart_with_the_plot_flag(tmp_path: Path) -> None:
    chart = tmp_path / "rates.png"
    done = run("--sizes=4KiB", "--total=256KiB", "--rounds=1", "--paths=shm", f"--plot={chart}")
    assert chart.read_bytes().startswith(b"\x89PNG")
    assert "kvferry" in done.stdout


@pytest.mark.parametrize(
    ("flag", "says"),
    [
        ("--sizes=5000", "5000"),
        ("--rounds=0", "--rounds"),
        ("--paths=staged", "shm, tcp, rdma"),
        ("--perftest", "--paths rdma"),
        ("--peer=libfabric", "nixl, nixl-tuned, mooncake"),
        ("--streams=0", "--streams"),
        ("--paths=", "--paths needs at least one value"),
        ("--plot=chart.docx", "format .docx"),
        ("--plot=missing/chart.svg", "missing does not exist"),
    ],
)
def test_invalid_benchmark_options_are_refused(flag: str, says: str, capsys) -> None:
    assert main(["bench", "transfer", flag]) == 2
    output = capsys.readouterr()
    assert says in output.err
    assert output.out == ""


@pytest.mark.skipif(bool(discover()), reason="there is an RDMA device")
def test_rdma_without_a_device_is_refused() -> None:
    assert "no RDMA device" in run("--paths=rdma", ends=2).stderr


@pytest.mark.parametrize(("peer", "package"), [("nixl", "nixl-cu12"), ("mooncake", "mooncake-transfer-engine-non-cuda")])
def test_missing_competitor_library_is_reported_with_the_pip_extra_that_installs_it(peer: str, package: str) -> None:
    hide = "import sys; sys.modules.update(nixl_cu12=None, mooncake=None); from kvferry.cli import main; sys.exit(main())"
    command = [sys.executable, "-c", hide, "bench", "transfer", f"--peer={peer}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert package in done.stderr
    assert "kvferry[bench-peers]" in done.stderr


@pytest.mark.slow
def test_table_and_chart_name_baselines_and_thread_counts(tmp_path):
    chart = tmp_path / "chart.svg"
    output = run("--sizes=4KiB", "--total=64KiB", "--rounds=1", "--paths=shm", "--threads=3", "--limit", f"--plot={chart}").stdout
    threads = {words[0]: words[2] for words in map(str.split, output.splitlines()) if words[1:2] == ["shm"]}
    assert threads == {"kvferry": "3", "baseline": "1", "baseline-2-threads": "2", "baseline-memcpy": "1"}
    assert "limit" not in output
    assert "baseline (1 thread)" in chart.read_text()
