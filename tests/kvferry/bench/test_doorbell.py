"""The doorbell's measurement measures: two processes, every announcement heard, costs in order."""

from __future__ import annotations

from kvferry.bench.doorbell.latency import measure_doorbell


def test_benchmark_measures_the_latency_of_kv_ready_notifications_between_two_processes() -> None:
    cost = measure_doorbell(layers=30)
    for median, worst in (cost.first, cost.next, cost.heard):
        assert 0 < median <= worst
    assert cost.next[0] < cost.heard[0], "nothing is heard before it was rung"
