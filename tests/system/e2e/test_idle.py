"""What a cluster costs while nobody asks it anything."""

from __future__ import annotations

import time

import pytest

from kvferry.bench.transfer.child import cpu_clock
from tests.system.e2e.cluster_process import ClusterProcess

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

_MOST = 0.005
_WINDOW_SECONDS = 10.0
_WINDOWS = 6


def test_idle_sidecar_with_a_worker_uses_at_most_half_a_percent_of_a_core(shared_cluster: ClusterProcess) -> None:
    """Its CPU time, which others on the machine can make longer but not shorter: the calmest window counts."""
    clocks = {name: cpu_clock(shared_cluster.pid(f"{name}-daemon")) for name in ("prefill-0", "decode-0")}
    least = dict.fromkeys(clocks, 1.0)
    for _ in range(_WINDOWS):
        begun = time.monotonic()
        before = {name: clock() for name, clock in clocks.items()}
        time.sleep(_WINDOW_SECONDS)
        for name, clock in clocks.items():
            least[name] = min(least[name], (clock() - before[name]) / (time.monotonic() - begun))
        if max(least.values()) <= _MOST:
            return
    raise AssertionError(f"cores used: {least}")
