"""What a sidecar keeps about dead peers, past tenants and deleted values is bounded."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
_NOISE = 8  # In 48 rounds, whatever keeps an entry for each round grows by more.


def find_growth(num_rounds, *options):
    """Return the state that is always larger in the last quarter of a run than it ever was in the second.

    The run has a process of its own, because the simulation replaces functions of ``os``.
    """
    command = [sys.executable, "-m", "tests.sim.store.ageing", str(num_rounds), "--json", *options]
    result = json.loads(subprocess.check_output(command, cwd=Path(__file__).parents[3], text=True))
    assert not result["violations"]
    assert result["num_peer_hits"] > 1.8 * num_rounds
    samples = result["samples"]
    growth = {}
    for name in samples[-1]:
        early = max(sample.get(name, 0) for sample in samples[4:8])
        late = min(sample.get(name, 0) for sample in samples[12:])
        if late > max(early + _NOISE, 1.1 * early if name.startswith("bytes") else 0):
            growth[name] = early, late
    return growth


@pytest.mark.parametrize("num_rounds", [48, pytest.param(1000, marks=[pytest.mark.extended, pytest.mark.timeout(1200)])])
def test_sidecar_stops_growing_although_peers_and_tenants_keep_coming_and_going(num_rounds):
    assert find_growth(num_rounds, "--scaled") == {}


@pytest.mark.extended
def test_growth_is_found_while_the_real_limits_are_not_reached():
    assert {"CostModel._reading", "Exchange.peers", "Watermarks._marks"} <= find_growth(48).keys()
