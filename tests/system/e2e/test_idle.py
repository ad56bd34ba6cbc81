"""What a cluster costs while it gets no requests."""

import time
from pathlib import Path

import pytest

from kvferry.bench.transfer.child import cpu_clock

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

# The CPU time of a wake-up depends on the host, so their count detects polling. The CPU limit detects a thread that spins.
_MAX_WAKEUPS_PER_SECOND = 15
_MAX_CORES = 0.02
_WINDOW_SECONDS = 10.0
_NUM_WINDOWS = 6
_GRPC_THREADS = ("event_engine", "grpc_global_tim", "lifeguard")


def count_wakeups(pid):
    """Return how often the threads of a process have slept, except for gRPC's own."""
    total = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        try:
            lines = (thread / "status").read_text().splitlines()
        except (FileNotFoundError, ProcessLookupError):
            continue
        status = dict(line.split(":", 1) for line in lines)
        if status["Name"].strip() not in _GRPC_THREADS:
            total += int(status["voluntary_ctxt_switches"])
    return total


def measure_window(pid):
    """Return a process's wake-ups per second, and the share of a core that it uses."""
    clock = cpu_clock(pid)
    started = time.monotonic()
    num_wakeups = count_wakeups(pid)
    cpu_seconds = clock()
    time.sleep(_WINDOW_SECONDS)
    seconds = time.monotonic() - started
    return (count_wakeups(pid) - num_wakeups) / seconds, (clock() - cpu_seconds) / seconds


@pytest.mark.parametrize("instance", ["prefill-0", "decode-0"])
def test_idle_sidecar_with_a_worker_rarely_wakes_and_uses_little_cpu(shared_cluster, instance):
    """Work that remains from an earlier test can disturb a window, so the calmest one counts."""
    windows = []
    for _ in range(_NUM_WINDOWS):
        wakeups_per_second, cores = measure_window(shared_cluster.pid(f"{instance}-daemon"))
        if 0 < wakeups_per_second <= _MAX_WAKEUPS_PER_SECOND and cores <= _MAX_CORES:
            return
        windows.append((wakeups_per_second, cores))
    pytest.fail(f"wake-ups per second and cores used: {windows}")
