"""``kvferry bench handoff``: its verification, its targets and a short run."""

import json
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest

pytest.importorskip("kvferry.transfer.native._core")

from kvferry.bench.handoff import report
from kvferry.bench.handoff.config import BenchModel
from kvferry.bench.handoff.pools import Pools, build_layout
from kvferry.bench.handoff.results import Row, check_targets
from kvferry.bench.transfer.memory import WrongBytesError


@pytest.mark.parametrize(("model", "page_bytes"), [(BenchModel.LLAMA, 8 << 10), (BenchModel.DEEPSEEK, 72 << 10)])
def test_verification_finds_wrong_and_stray_bytes(model, page_bytes):
    layout = build_layout(model, 1)
    source, target = np.zeros((2, layout.pool_bytes), np.uint8)
    pools = Pools(layout, source, target, has_payload=True)

    def transfer(flipped=None):
        with pools.transferring(1) as tables:
            pages = pools.list_pages(tables)
            for local, remote in zip(pages.local.tolist(), pages.remote.tolist(), strict=True):
                target[remote : remote + page_bytes] = source[local : local + page_bytes]
            if flipped is not None:
                target[int(pages.remote[3]) + flipped] ^= 1

    transfer()
    with pytest.raises(WrongBytesError, match="layer 3"):
        transfer(100)
    with pytest.raises(WrongBytesError, match="outside"):
        transfer(page_bytes)


def test_targets_use_the_worse_model_and_sidecar(capsys):
    row = Row("llama-70b-tp8", "tcp", 64 << 20, 3.8, 4.0, {"kvferry": 4.0}, 2.0, 0.5, (150, 90), (1, 2), (1, 1), (1, 1), {})
    rows = [row, replace(row, model="deepseek-mla", sequential_gbps=2.0), replace(row, path="noop", notify_ms=1.5)]
    targets = list(check_targets(64 << 20, rows))
    verdicts = [(0.5, False), (1.0, True), (0.5, True), (1.5, False), (90, False), (2, True)]
    assert [(target.value, target.is_met) for target in targets] == verdicts
    report.show(rows, targets)
    output = capsys.readouterr().out
    assert ("NO PAYLOAD MOVED" in output, output.count("MISSED")) == (True, 3)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_command_measures_a_real_and_the_noop_path():
    options = ["--paths=shm,noop", "--models=llama-70b-tp8", "--totals=5MiB", "--rounds=1", "--json"]
    rows = json.loads(subprocess.check_output([sys.executable, "-m", "kvferry.cli", "bench", "handoff", *options]))["rows"]
    assert [(row["path"], row["total"], [*row["raw_gbps"]]) for row in rows] == [
        ("shm", 5 << 20, ["kvferry"]),
        ("noop", 5 << 20, []),
    ]
    for row in rows:
        assert 0 < row["notify_ms"] < row["tail_ms"]
        assert all(0 < gil < 1e3 / rate for gil, rate in zip(row["gil_ms_per_gb"], row["gbps_per_core"], strict=True))
