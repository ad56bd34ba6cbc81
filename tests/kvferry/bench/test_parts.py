"""The benchmark's judgement: the same work on both sides, wrong bytes caught, foreign failures survived, figures right."""

from __future__ import annotations

import os
import signal
import time
from dataclasses import replace
from pathlib import Path as FilePath

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.bench.transfer import processes
from kvferry.bench.transfer.child import ChildSpec
from kvferry.bench.transfer.config import BenchConfig, BenchPattern
from kvferry.bench.transfer.contenders.registry import Impl
from kvferry.bench.transfer.memory import Regions, WrongBytesError
from kvferry.bench.transfer.processes import Pair, PairError
from kvferry.bench.transfer.results import Row, Sample, SampleSet, ratios, recommend_streams, summarize_samples
from kvferry.bench.transfer.runner import Contender, Runner
from kvferry.bench.transfer.workload import Task, Warmup, Workload, region_bytes
from kvferry.types import Path
from tests.system.e2e.cluster_process import wait_until

PATTERNS = [BenchPattern.SCATTERED, BenchPattern.CONTIGUOUS]
REGION = 1 << 20
SIZE = 4096


@pytest.fixture(scope="module")
def regions() -> Regions:
    return Regions(REGION)


def work(*, pages: int = 32, batches: int = 1, pattern: BenchPattern = BenchPattern.SCATTERED) -> Workload:
    return Workload(pattern, SIZE, pages * SIZE, REGION, 3, batches)


def carry_out(regions: Regions, task: Workload) -> None:
    """Byte by byte as the offsets say, with nothing of any implementation."""
    for batch in task.pages():
        for local, remote, length in zip(batch.local.tolist(), batch.remote.tolist(), batch.lengths.tolist(), strict=True):
            mine = regions.initiator.array[local : local + length]
            theirs = regions.target.array[remote : remote + length]
            theirs[:] = mine


@given(
    pattern=st.sampled_from(PATTERNS),
    pages=st.integers(1, 64),
    batches=st.integers(1, 64),
    seed=st.integers(0, 1000),
)
def test_benchmark_workload_deterministically_copies_distinct_pages_from_the_lower_to_the_upper_half_of_memory(
    pattern: BenchPattern, pages: int, batches: int, seed: int
) -> None:
    batches = min(batches, pages)
    task = Workload(pattern, SIZE, pages * SIZE, REGION, seed, batches)
    found = task.pages()
    again = task.pages()
    assert len(found) == batches
    assert all(np.array_equal(a.local, b.local) and np.array_equal(a.remote, b.remote) for a, b in zip(found, again, strict=True))
    assert sum(batch.nbytes for batch in found) == pages * SIZE
    taken, put = (np.concatenate([getattr(batch, name) for batch in found]) for name in ("local", "remote"))
    assert len(set(taken.tolist())) == len(set(put.tolist())) == pages
    assert taken.max() + SIZE <= REGION // 2 <= put.min()
    assert put.max() + SIZE <= REGION
    if pattern is BenchPattern.CONTIGUOUS:
        assert set(np.diff(put.astype(np.int64)).tolist()) <= {SIZE}


@given(total=st.integers(1, 1 << 32), sizes=st.lists(st.sampled_from([64, 4096, 65536, 1 << 20]), min_size=1))
def test_benchmark_buffers_are_whole_pages_and_fit_a_transfer_in_each_half(total: int, sizes: list[int]) -> None:
    half, rest = divmod(region_bytes(total, sizes), 2)
    assert rest == 0
    assert half >= 2 * total
    assert all(half % size == 0 for size in sizes)


def test_warm_up_touches_each_page_of_the_region_once() -> None:
    remote = np.concatenate([batch.remote for batch in Warmup(REGION, SIZE).pages()])
    assert sorted(remote.tolist()) == list(range(REGION // 2, REGION, SIZE))


@pytest.mark.parametrize("pattern", PATTERNS)
def test_validation_passes_an_intact_transfer(regions: Regions, pattern: BenchPattern) -> None:
    task = work(batches=4, pattern=pattern)
    check = regions.before(task)
    carry_out(regions, task)
    check.verify()
    regions.check_sources()


def test_transfer_validation_catches_one_wrong_byte(regions: Regions) -> None:
    task = work()
    destination = regions.target.array
    _, put = task.sides()
    for page, byte in ((0, 0), (17, 2048), (31, SIZE - 1)):
        check = regions.before(task)
        carry_out(regions, task)
        destination[int(put[page]) + byte] ^= 1
        with pytest.raises(
            WrongBytesError, match=f"1 of 32 pages are wrong, the first is page {page}, in which some bytes differ"
        ):
            check.verify()


def test_transfer_validation_catches_a_missing_page(regions: Regions) -> None:
    carry_out(regions, work())  # an earlier round's bytes do not pass for this one's
    check = regions.before(work())
    with pytest.raises(WrongBytesError, match="32 of 32 pages are wrong, the first is page 0, which was never written"):
        check.verify()


def test_transfer_validation_catches_a_write_outside_the_target_pages(regions: Regions) -> None:
    task = work()
    _, put = task.sides()
    beside = next(
        int(offset) + SIZE for offset in put if int(offset) + SIZE not in set(put.tolist()) and int(offset) + SIZE < REGION
    )
    check = regions.before(task)
    carry_out(regions, task)
    regions.target.array[beside] ^= 0xFF
    with pytest.raises(WrongBytesError, match="adjacent"):
        check.verify()


def test_transfer_validation_catches_a_changed_source_buffer(regions: Regions) -> None:
    regions.initiator.array[12345] ^= 1
    try:
        with pytest.raises(WrongBytesError, match="source pages were modified"):
            regions.check_sources()
    finally:
        regions.initiator.array[12345] ^= 1


def plan(regions: Regions, directory: FilePath, path: Path) -> ChildSpec:
    return ChildSpec(
        impl=Impl.KVFERRY,
        path=path,
        conductor=os.getpid(),
        mine=regions.target.fd,
        theirs=regions.initiator.fd,
        region=REGION,
        directory=directory,
        threads=1,
        streams=2,
        target_pid=0,
        log=directory / "log",
    )


@pytest.mark.parametrize("path", [Path.SHM, Path.TCP])
def test_benchmark_transfers_data_intact_between_two_processes_and_reports_the_timing(
    regions: Regions, tmp_path: FilePath, path: Path
) -> None:
    pair = Pair(plan(regions, tmp_path, path))
    try:
        for number in range(2):
            task = work(batches=4)
            check = regions.before(task)
            with pair.turn():
                taken = pair.measure(Task(number + 1, task, turns=2))
            check.verify()
            assert len(taken.each) == 8
            assert sum(taken.each) <= taken.seconds
            assert taken.cpu_seconds > 0
    finally:
        pair.close()


def test_benchmark_processes_are_suspended_until_it_is_their_turn_to_be_measured(regions: Regions, tmp_path: FilePath) -> None:
    pair = Pair(plan(regions, tmp_path, Path.SHM))
    try:
        pids = [child.pid for child in pair._children]
        wait_until(lambda: [_state(pid) for pid in pids] == ["T", "T"], 30, "both are stopped")  # a signal takes its moment
        with pair.turn():
            assert "T" not in [_state(pid) for pid in pids]
    finally:
        pair.close()
    assert not any(FilePath(f"/proc/{pid}").exists() for pid in pids)


def test_crash_of_a_benchmark_subprocess_is_reported_with_its_signal(regions: Regions, tmp_path: FilePath) -> None:
    pair = Pair(plan(regions, tmp_path, Path.SHM))
    try:
        os.kill(pair._initiator.pid, signal.SIGSEGV)
        with pytest.raises(PairError, match="SIGSEGV"), pair.turn():
            pair.measure(Task(1, work()))
    finally:
        pair.close()


def test_benchmark_subprocess_that_does_not_reply_is_reported_and_killed(
    regions: Regions, tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair(plan(regions, tmp_path, Path.SHM))
    pid = pair._target.pid
    monkeypatch.setattr(processes, "_REPLY_TIMEOUT_SECONDS", 0.3)
    monkeypatch.setattr(processes, "_EXIT_TIMEOUT_SECONDS", 0.3)
    begun = time.monotonic()
    try:
        with pytest.raises(PairError, match="did not reply"):
            pair.measure(Task(1, work()))  # it is stopped: not its turn
    finally:
        monkeypatch.setattr(pair, "signal", lambda number: None)  # nor does it wake up to end
        pair.close()
    assert time.monotonic() - begun < 30
    assert not FilePath(f"/proc/{pid}").exists()


def _state(pid: int) -> str:
    return FilePath(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0]


def row(impl: str, gbps: float | None, cpu: float, p50: float) -> Row:
    return Row(impl, "shm", "write", "scattered", SIZE, 1 << 20, gbps, cpu, p50, p50, 5, 1.0, 1.0)


def test_comparison_with_another_library_reports_the_ratios() -> None:
    rows = [
        row("kvferry", 6.0, 0.4, 4.0),
        row("nixl", 2.0, 0.5, 16.0),
        row("mooncake", None, 0.0, 0.0),
    ]
    (found,) = ratios(rows)
    assert (found.against, found.gbps, found.op) == ("nixl", 3.0, "write")
    assert found.cpu == pytest.approx(0.8)
    assert found.p50 == pytest.approx(0.25)


def test_recommended_stream_count_is_the_lowest_with_nearly_the_best_throughput_for_each_size() -> None:
    rates: dict[int, dict[int, tuple[float | None, float | None]]] = {
        4096: {1: (1.0, 8.0), 2: (3.9, 8.0), 4: (4.0, 8.0), 8: (4.1, 7.0)},
        65536: {1: (9.6, 9.6), 2: (9.4, 9.4), 4: (10.0, 10.0), 8: (None, None)},
    }
    rows = [
        replace(row("kvferry", gbps, 0.1, 5.0), path="rdma", size=size, streams=streams)
        for size, by_streams in rates.items()
        for streams, pair in by_streams.items()
        for gbps in pair
    ]
    assert recommend_streams([*rows, row("kvferry", 9.0, 0.1, 5.0)]) == {"rdma": {4096: 2, 65536: 1}}


def test_result_row_reports_the_medians_of_its_samples() -> None:
    samples = [
        Sample(10**9, seconds, cpu, peak, 1.0) for seconds, cpu, peak in ((1.0, 3.0, 7.0), (0.5, 1.0, 9.0), (0.1, 2.0, 8.0))
    ]
    found = summarize_samples(row("nixl", None, 0, 0), SampleSet(samples, latencies=[n * 1e-6 for n in range(1, 101)]))
    assert (found.gbps, found.cpu_s_per_gb, found.peak_mib, found.rounds) == (2.0, 2.0, 9.0, 3)
    assert found.p50_us == pytest.approx(51)
    assert found.p99_us == pytest.approx(100)


def test_a_benchmarked_implementation_that_dies_is_dropped_and_the_others_continue(tmp_path: FilePath) -> None:
    config = BenchConfig(sizes=(SIZE,), total=64 * SIZE, rounds=2)
    conductor = Runner(config, Regions(region_bytes(config.total, config.sizes)), tmp_path)
    steps = 0

    def advance() -> None:
        nonlocal steps
        steps += 1
        if steps == len(conductor.contenders) + 1:  # all are started, and one round has begun
            pair = conductor._pairs[Contender(Impl.KVFERRY, Path.SHM)]
            assert isinstance(pair, Pair)
            os.kill(pair._initiator.pid, signal.SIGKILL)

    try:
        conductor.run(advance)
    finally:
        conductor.close()
    assert steps == conductor.steps
    rows = list(conductor.rows())
    assert len(rows) == 2
    for row in rows:
        if row.path == "shm":
            assert row.rounds < 2
            assert row.error is not None
            assert "SIGKILL" in row.error
        else:
            assert (row.rounds, row.error) == (2, None)
