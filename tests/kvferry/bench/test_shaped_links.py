"""The benchmark of shaped links: its scores, its links and a short run. A busy machine can only make a link slower."""

import functools
import json
import os
import random
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from kvferry.errors import ConfigError
from tests.benchmarks.network import report
from tests.benchmarks.network.calibration import Calibration, calibrate
from tests.benchmarks.network.config import BenchLink
from tests.benchmarks.network.network import SHAPES, Shape, create_network
from tests.benchmarks.network.runner import LinkResult
from tests.benchmarks.network.workload import Job, compute_best_mean, score_round
from tests.benchmarks.runner import run_benchmark

COMMAND = (sys.executable, "-m", "tests.benchmarks", "network")
RATE = 50_000_000


@pytest.fixture(scope="module")
def privileges():
    if subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode:
        pytest.skip("network namespaces need root")


def search_best_mean(jobs):
    """Try every way to give each whole second to a job that has arrived."""

    @functools.cache
    def search(now, remaining):
        if not any(remaining):
            return 0
        waiting = [index for index, job in enumerate(jobs) if remaining[index] and job.arrival <= now]
        choices = [(*remaining[:index], remaining[index] - 1, *remaining[index + 1 :]) for index in waiting]
        return len(waiting) + min(search(now + 1, choice) for choice in choices or [remaining])

    return search(0, tuple(job.link_seconds for job in jobs)) / len(jobs)


def test_best_mean_equals_an_exhaustive_search(run_seed):
    rng = random.Random(run_seed)
    for _ in range(50):
        jobs = [Job(rng.randrange(8), 1, rng.randint(1, 4)) for _ in range(4)]
        assert compute_best_mean(jobs) == search_best_mean(jobs)


def test_report_of_a_short_handoff_that_waits_behind_a_long_one(capsys):
    score = score_round([Job(0, 7, 7), Job(2, 1, 1, is_short=True)], ends=[7, 10])
    report.show([LinkResult("shared", RATE, Calibration(0.1, 1, 1), {"kvferry": [score]}, {"mooncake": "it crashed"})])
    output = " ".join(capsys.readouterr().out.split())
    assert "shared kvferry 80% 80% 7.50 1.67 7000" in output  # At best they take 8 s and 1 s.
    assert "mooncake failed on the shared link: it crashed" in output


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--link-rate=0", "--link-rate"),
        ("--link-rate=1Mbit", "--link-rate is too low"),
        ("--link-rate=900Tbit", "fit in memory"),
        ("--staged --staging-bytes=1MiB", "--staging-bytes is too small"),
    ],
)
def test_options_that_cannot_run_are_refused(flags, message, capsys):
    assert run_benchmark(["network", "--links=shared", *flags.split()]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("link", "max_flow_share", "min_round_trip_ms"),
    [(BenchLink.PER_FLOW, 1 / 16, 0), (BenchLink.DELAYED, 1, 2), (BenchLink.INCAST, 1, 0)],
)
def test_link_limits_bare_sockets_and_is_removed(privileges, link, max_flow_share, min_round_trip_ms):
    own = Path("/proc/thread-self/ns/net").readlink()
    with create_network(SHAPES[link], RATE) as network:
        sockets = calibrate(network, RATE, seconds=0.1)
    assert sockets.one_flow_share < 1.4 * max_flow_share  # The burst allowance counts in so short a time.
    assert sockets.many_flows_share < 1.4
    assert sockets.round_trip_ms > min_round_trip_ms
    assert Path("/proc/thread-self/ns/net").readlink() == own
    assert "net:[" not in os.path.realpath(network.receiver.namespace.path)


def test_missing_iproute2_is_named(privileges, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="needs `ip`"), create_network(Shape(), RATE):
        pass


@pytest.mark.slow
@pytest.mark.extended
def test_missing_privileges_are_explained(privileges):
    command = ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin", *COMMAND, "--links=shared"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "unshare --net --map-root-user" in result.stderr


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(300)
def test_every_contenders_payload_crosses_the_shaped_link(privileges):
    peers = [peer for peer, module in (("nixl-tuned", "nixl_cu12"), ("mooncake", "mooncake")) if find_spec(module)]
    flags = ("--links=shared", "--link-rate=200Mbit", "--ranks=2", "--staged", "--rounds=1", "--json")
    (link,) = json.loads(subprocess.check_output([*COMMAND, *flags, f"--peer={','.join(peers)}"]))["links"]
    assert list(link["rounds"]) == ["kvferry", "kvferry staged", *peers], link["errors"]
    for (score,) in link["rounds"].values():
        assert 0 < score["link_share"] < 1.01
        assert score["ratio_to_best"] > 0.99
