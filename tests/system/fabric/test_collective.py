"""kvferry bench collective under torchrun, with one rank per host. The links are slow enough that CPU load hardly matters."""

import json
import sys

import pytest

pytestmark = pytest.mark.timeout(600)


def run_bench(network, name, megabits, *flags):
    """Return the results from hosts whose egress is shaped to the given rates."""
    hosts = [network.add_host(f"{name}{rank}") for rank in range(len(megabits))]
    processes = []
    for rank, (host, rate) in enumerate(zip(hosts, megabits, strict=True)):
        assert host.start("tc", *f"tc qdisc add dev eth0 root tbf rate {rate}mbit burst 32kb latency 100ms".split()).wait() == 0
        torchrun = f"-m torch.distributed.run --nnodes {len(hosts)} --node-rank {rank} --master-addr {hosts[0].ip}"
        command = f"{torchrun} -m kvferry.cli bench collective --backend gloo --json".split()
        processes.append(
            host.start("bench", "env", "GLOO_SOCKET_IFNAME=eth0", "OMP_NUM_THREADS=1", sys.executable, *command, *flags)
        )
    for host, process in zip(hosts, processes, strict=True):
        assert process.wait() == 0, host.log.read_text()
    return next(json.loads(line) for line in hosts[0].log.read_text().splitlines() if line.startswith("{"))


def test_bandwidth_limited_rank_is_reported_as_slow(network):
    results = run_bench(network, "capped", [100, 100, 20, 100], "--sizes=1K", "--iters=1", "--hidden-size=8", "--probe-bytes=1M")
    slowest = results["rank_rates"][0]
    print(slowest)
    assert results["slow_ranks"] == [2]
    assert (slowest["rank"], slowest["direction"]) == (2, "send")
    assert slowest["gbps"] == pytest.approx(20e-3 / 8, rel=0.25)


def test_healthy_ranks_are_not_reported_as_slow(network):
    flags = "--sizes=1K,2M", "--iters=3", "--warmup-iterations=1", "--probe-bytes=1M", "--dtype=bf16"
    results = run_bench(network, "healthy", [100] * 4, *flags)
    print(results["rank_rates"][0], [series["rows"][-1]["busbw"] for series in results["series"]])
    assert results["slow_ranks"] == []
    for series in results["series"]:
        row = series["rows"][-1]
        if series["collective"].startswith("moe"):
            assert row["imbalance"] > 1.05
        else:
            assert 0.3 < row["busbw"] / (100e-3 / 8) < 1.05  # Bus bandwidth is comparable to the link rate.


def test_kv_rate_cap_reduces_the_slowdown_of_a_concurrent_all_reduce(network):
    kv = "--with-kv-traffic", "--kv-rates=off,100Mbit,20Mbit", "--kv-bytes=2M", "--kv-path=tcp"
    results = run_bench(network, "shared", [200] * 2, "--collectives=all-reduce", "--sizes=4M", "--probe-bytes=0", *kv)
    loads = [(series["kv"]["gbps"] * 8e3, series["rows"][0]["slowdown"]) for series in results["series"][1:]]
    for cap, (megabits, slowdown) in zip(("off", "100Mbit", "20Mbit"), loads, strict=True):
        print(f"cap {cap}: KV at {megabits:.1f} Mbit/s, all-reduce takes {slowdown:.2f} times as long")
    (uncapped_rate, uncapped), (half_rate, _), (tenth_rate, tenth) = loads
    assert half_rate < 101
    assert 10 < tenth_rate < 20.2 < uncapped_rate
    assert tenth < 0.8 * uncapped
