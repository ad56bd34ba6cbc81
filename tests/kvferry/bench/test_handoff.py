"""``kvferry bench handoff``: its verification, its accounting and short runs."""

import json
import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

from kvferry.bench.handoff import report
from kvferry.bench.handoff.baseline import importing_from
from kvferry.bench.handoff.config import BenchModel, BenchPath
from kvferry.bench.handoff.drivers.meter import Usage
from kvferry.bench.handoff.pools import Pools, build_layout
from kvferry.bench.handoff.ratios import list_ratios
from kvferry.bench.handoff.results import Case, list_costs, list_rows
from kvferry.bench.handoff.samples import Contender, Dispatch, Sample
from kvferry.bench.transfer.memory import WrongBytesError
from kvferry.cli import main

ROOT = Path(__file__).parents[3]


def run(*options):
    command = [sys.executable, "-m", "kvferry.cli", "bench", "handoff", "--rounds=1", "--json", *options]
    return json.loads(subprocess.check_output(command))


@pytest.mark.parametrize(
    ("model", "page_bytes"), [(BenchModel.LLAMA, 8 << 10), (BenchModel.DEEPSEEK, 72 << 10), (BenchModel.DEEPSEEK_H100, 18 << 10)]
)
def test_verification_finds_wrong_and_stray_bytes(model, page_bytes):
    layout = replace(build_layout(model, [1], num_ranks=2), blocks=4)
    sources, targets = np.zeros((2, 2, layout.pool_bytes), np.uint8)
    pools = Pools(layout, sources, targets)

    def transfer(flipped=None, senders=sources, num_handoffs=1):
        with pools.transferring(1, num_handoffs) as batch:
            for pages in map(pools.list_pages, batch):
                for local, remote in zip(pages.local.tolist(), pages.remote.tolist(), strict=True):
                    targets[:, remote : remote + page_bytes] = senders[:, local : local + page_bytes]
            if flipped is not None:
                targets[1, int(pages.remote[3]) + flipped] ^= 1

    transfer(num_handoffs=2)
    with pytest.raises(WrongBytesError, match="layer 3 of rank 1"):
        transfer(100, num_handoffs=2)
    with pytest.raises(WrongBytesError, match="outside"):
        transfer(page_bytes)
    if model is BenchModel.LLAMA:
        with pytest.raises(WrongBytesError, match="rank 0"):
            transfer(senders=sources[::-1])
    else:  # Every rank has the same latent.
        transfer(senders=sources[::-1])


def test_cpu_meter_counts_background_threads_but_not_the_benchmarks_own_work():
    output = subprocess.check_output([sys.executable, Path(__file__).with_name("metered_work.py")])
    idle, busy = (Usage(*each) for each in json.loads(output))
    assert idle.cpu_seconds < 0.04
    assert idle.num_wakeups < 40
    assert busy.cpu_seconds >= 0.1
    assert busy.num_wakeups >= 100


def test_cpu_costs_are_per_handoff_and_ratios_compare_with_the_best_competing_library(capsys):
    case = Case(BenchModel.LLAMA, BenchPath.NOOP, 1, 10**6, {})
    for contender, cpu in ((Contender("kvferry"), 0.002), (Contender("kvferry", True), 0.003), (Contender("baseline"), 0.008)):
        for dispatch in Dispatch:
            case.handoffs[contender, dispatch].append(Sample((0.001, 0.001), Usage(3 * cpu, 40), (cpu, cpu), (cpu, cpu)))
    case.handoffs[Contender("nixl-tuned"), Dispatch.SEQUENTIAL].append(Sample((0.002,), Usage(0.004, 0)))
    case.handoffs[Contender("nixl-paced"), Dispatch.SEQUENTIAL].append(Sample((0.004,), Usage(0.002, 0)))
    rows = list_rows(case)
    costs = list_costs(case)
    assert (costs[0].cpu_ms, costs[0].wakeups, costs[0].sidecar_cpu_ms, rows[0].gbps_per_core) == (3, 20, (1, 1), (1, 1))
    ratios = list(list_ratios(rows, costs))
    values = {(each.measure, each.numerator, each.denominator): each.values[0] for each in ratios}
    assert values["CPU", "kvferry", "nixl-paced"] == 1.5
    assert values["elapsed", "kvferry", "nixl-tuned"] == 0.5
    assert values["sidecar CPU", "kvferry staged", "kvferry"] == 1.5
    assert values["sidecar CPU", "kvferry", "baseline"] == 0.25
    report.show(rows, costs, ratios)
    output = capsys.readouterr().out
    assert ("NO PAYLOAD MOVED" in output, "busy-polls" in output, "target" in output.lower()) == (True, True, False)


def test_processes_of_a_baseline_import_its_checkout(tmp_path):
    package = tmp_path / "kvferry"
    package.mkdir()
    (package / "__init__.py").touch()
    code = "import kvferry; print(kvferry.__file__)"
    with importing_from(tmp_path):
        found = subprocess.check_output([sys.executable, "-c", f"import sys; sys.path = {sys.path}; {code}"], text=True)
    assert Path(found.strip()) == package.resolve() / "__init__.py"
    assert str(tmp_path.resolve()) not in sys.path


@pytest.mark.parametrize(("flag", "message"), [("--baseline=/nowhere", "not a checkout"), ("--totals=100TiB", "fit in memory")])
def test_handoff_benchmark_refuses_options_that_it_cannot_run(flag, message, capsys):
    assert main(["bench", "handoff", flag]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_handoff_benchmark_measures_shared_memory_and_the_noop_transport():
    rows = run("--paths=shm,noop", "--models=llama-70b-tp8", "--totals=5MiB")["rows"]
    assert [(row["path"], row["total"], [*row["raw_gbps"]]) for row in rows] == [
        ("shm", 5 << 20, ["kvferry"]),
        ("noop", 5 << 20, []),
    ]
    for row in rows:
        assert 0 < row["notify_ms"] < row["tail_ms"]
        assert all(0 < gil < 1e3 / rate for gil, rate in zip(row["gil_ms_per_gb"], row["gbps_per_core"], strict=True))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_handoff_benchmark_compares_direct_device_rdma_with_transfer_from_host_memory():
    result = run("--paths=noop", "--models=llama-70b-tp8", "--totals=5MiB", "--device-path=rdma")
    assert [row["direct_path"] for row in result["rows"]] == ["", "rdma"]
    assert [(each["measure"], each["numerator"], each["denominator"]) for each in result["ratios"]] == [
        ("sidecar CPU", "kvferry rdma", "kvferry")
    ]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_handoff_benchmark_compares_staged_multi_rank_costs_with_a_baseline_checkout_and_nixl():
    peers = ["--peer=nixl-tuned"] if find_spec("nixl_cu12") else []
    options = ("--paths=tcp", "--models=deepseek-mla-h100", "--totals=1,2", "--ranks=2", "--staged-only", f"--baseline={ROOT}")
    costs = run(*options, *peers)["costs"]
    assert [cost["impl"] for cost in costs] == ["kvferry", "baseline", *(["nixl-tuned", "nixl-paced"] if peers else [])]
    for cost in costs:
        assert cost["total"] == 2 * 61 * (18 << 10)
        assert cost["cpu_ms"] > sum(cost["sidecar_cpu_ms"])


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not find_spec("nixl_cu12"), reason="nixl-cu12 is not installed")
def test_handoff_benchmark_compares_kvferry_over_nixl_with_plain_nixl():
    result = run("--paths=shm", "--models=llama-70b-tp8", "--totals=5MiB", "--device-path=staged,nixl", "--peer=nixl-tuned")
    assert [(row["is_staged"], row["direct_path"], row["notify_ms"] is None) for row in result["rows"]] == [
        (False, "", False),
        (True, "", False),
        (False, "nixl", True),
    ]
    measures = {each["measure"] for each in result["ratios"] if each["numerator"] == "kvferry nixl"}
    assert measures >= {"CPU", "elapsed"}
