"""A TCP link fills a shaped network with about as many streams as that takes."""

import subprocess
import time
from statistics import median

import pytest

from tests.transfer.transports.paced_rig import PacedLink

RATE = 100e6


@pytest.fixture
def shaped_loopback(network):
    subprocess.run(f"tc qdisc add dev lo root tbf rate {RATE:.0f}bps burst 512kb latency 50ms".split(), check=True)
    yield
    subprocess.run(["tc", "qdisc", "delete", "dev", "lo", "root"], check=True)


@pytest.mark.parametrize("congestion", [None, "reno"])
@pytest.mark.parametrize("num_needed", [1, 5, 16])
def test_link_is_filled(shaped_loopback, tmp_path, num_needed, congestion):
    counts = []
    with PacedLink(tmp_path, RATE / num_needed, congestion=congestion) as paced:

        def has_sent():
            counts.append(paced.link._num_wanted)
            return paced.nbytes > 5 * RATE

        started_at = time.monotonic()
        paced.send_until(has_sent)
        paced.drain()
        share = paced.nbytes / (time.monotonic() - started_at) / RATE
    print(f"{share:.0%} of the link with {median(counts)} streams")
    assert share >= 0.9
    assert median(counts) <= 2 * num_needed + 3
