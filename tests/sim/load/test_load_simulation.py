"""On default flags, a fleet serves all that one engine would, and the simulation finds the bugs that are planted in it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.load.planted import PLANTED

pytestmark = pytest.mark.slow

_COUNTS = (
    "model latencies",
    "tenant latencies",
    "priority latencies",
    "contests",
    "disconnects",
    "requests in outages",
    "requests in pools",
    "requests on plain servers",
    "requests with samples",
    "requests on added instances",
)


def simulate(*arguments):
    """Run the simulation in its own process, because it fixes the hash seed. Return its output if it succeeds."""
    command = [sys.executable, "-m", "tests.sim.load", "--jobs=1", *arguments]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"replay a seed with `make sim-load SEED=n`:\n{done.stdout}{done.stderr}"
    return done.stdout


def test_fleet_serves_random_loads_as_one_engine_would():
    output = simulate("--first=0", "--seeds=25")
    for name in _COUNTS:
        assert re.search(rf"\d {name}", output), f"the plans have become too tame: {output}"


def test_flood_that_fills_the_memory_is_shed_alone():
    assert "the router has no room for the request body" in simulate("--seed=101")


def test_keep_alive_does_not_replace_the_503_of_a_model_without_pods():
    assert "gets HTTP 503 after 60.0 s" in simulate("--seed=84")


@pytest.mark.extended
@pytest.mark.parametrize("name", PLANTED)
def test_load_simulation_finds_an_injected_bug(name):
    assert f"finds {name}" in simulate("--first=0", "--seeds=200", f"--plant={name}", "--plain=0")


@pytest.mark.extended
def test_load_simulation_replays_a_seed_exactly():
    trace = simulate("--seed=50")
    assert "is sent to router1" in trace
    assert simulate("--seed=50") == trace


def test_end_of_a_prefill_admits_the_next_request_without_waiting_for_a_poll():
    assert "VIOLATION" not in simulate("--seed=1476")


@pytest.mark.parametrize(
    "seed",
    [500555, 500557, 601034, 600680, 740254461, 59667419, 860580, 872580, 910059, 921176, 921719, 930045],
    ids=[
        "cached samples",
        "queue behind a prefill",
        "late hand-off",
        "busy receiver",
        "early decode request",
        "one short timing",
        "short responses among prefills",
        "queue that a flood refills",
        "another router's cached samples",
        "latency of short transfers",
        "prompts queued before a correction",
        "queue behind an overdue prefill",
    ],
)
def test_estimates_are_not_misled_by(seed):
    assert "VIOLATION" not in simulate(f"--seed={seed}", "--plain=0")  # Plain servers would replace two of these scenarios.


@pytest.mark.parametrize("seed", [4307, 4677], ids=["short prompts flood the plain servers", "long prompts flood the pairs"])
def test_new_router_spreads_a_burst_over_plain_servers_and_fixed_roles(seed):
    assert "VIOLATION" not in simulate(f"--seed={seed}", "--plain=1")


def test_recall_discards_no_response_that_several_routers_sent_at_once():
    assert "VIOLATION" not in simulate("--seed=931303")


def test_recall_discards_no_response_that_has_overtaken_a_handoff():
    assert "VIOLATION" not in simulate("--seed=769726858")


@pytest.mark.parametrize("seed", [1011152, 1011184])
def test_recall_discards_no_prefill_that_unknown_requests_wait_behind(seed):
    assert "VIOLATION" not in simulate(f"--seed={seed}")


def test_later_flood_does_not_take_the_headroom_of_an_earlier_one():
    assert "VIOLATION" not in simulate("--seed=600005")


def test_request_with_many_samples_does_not_enlarge_the_headroom():
    assert "VIOLATION" not in simulate("--seed=895201")


def test_pooled_instance_beside_a_prefill_instance_keeps_to_the_backlog():
    assert "VIOLATION" not in simulate("--seed=910601")
