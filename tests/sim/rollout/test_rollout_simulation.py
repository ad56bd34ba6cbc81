"""A rollout never changes or loses an answer, and the simulation finds the bugs that are planted in it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.rollout.planted import NEED_PLAIN_SERVERS, NEED_TRAINER, PLANTED

pytestmark = pytest.mark.slow


def simulate(*arguments, has_trainers=False, has_plain_servers=False):
    """Run the simulation in its own process, because it fixes the hash seed."""
    shares = f"--trainers={has_trainers:d}", f"--plain={has_plain_servers:d}"
    command = [sys.executable, "-m", "tests.sim.rollout", *shares, *arguments]
    return subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)


def check_counts(output, min_counts):
    for outcome, min_count in min_counts.items():
        count = sum(map(int, re.findall(rf"(\d+) {outcome}", output)))
        assert count >= min_count, f"the plans have become too tame: {output}"


@pytest.mark.parametrize("first", [0, pytest.param(100, marks=pytest.mark.extended)])
def test_rollout_invariants_hold_in_random_scenarios(first):
    done = simulate(f"--first={first}", "--seeds=100")
    assert done.returncode == 0, f"replay a seed with ARGS='--trainers=0 --plain=0':\n{done.stdout}{done.stderr}"
    min_counts = dict.fromkeys(("moved", "stayed", "resumed", "router stops", "directory losses", "runs with mirrored load"), 10)
    min_counts |= {"checked for KV": 5, "optional moves": 5, "hand-offs within a pool": 100}
    min_counts |= {"changes of duty": 4, "stalled transfers": 3}
    min_counts |= {"withdrawals": 3, "requests with corrupt KV": 10}
    min_counts |= {"fatal requests stopped": 3, "refused retries": 5, "runs that must spare bystanders": 3}
    check_counts(done.stdout, min_counts)


@pytest.mark.parametrize(("first", "num_seeds"), [(0, 30), pytest.param(100, 100, marks=pytest.mark.extended)])
def test_rollout_invariants_hold_while_a_trainer_updates_the_fleet(first, num_seeds):
    done = simulate(f"--first={first}", f"--seeds={num_seeds}", has_trainers=True)
    assert done.returncode == 0, f"replay a seed with ARGS='--trainers=1 --plain=0':\n{done.stdout}{done.stderr}"
    min_counts = {"successful calls": 25, "failed calls": 5, "calls that lose their router": 2}
    min_counts |= {"refused loads": 5, "loads that break an engine": 2, "responses that name several weights": 2}
    min_counts |= dict.fromkeys(("repeated calls", "calls with partial weights", "loads of NaN weights", "scalings to zero"), 2)
    min_counts |= {"runs in which the trainer calls the engines": 5, "complete answers": 200}
    check_counts(done.stdout, min_counts)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(767, id="a drain goes on after its target has died with unreported output"),
        pytest.param(1464, id="a failover precedes the news of a weight update"),
        pytest.param(2941, id="an instance leaves while a failover waits for its KV"),
        pytest.param(5223, id="a silent event arrives during a move"),
        pytest.param(7633, id="an instance exits while its last event waits for the prefill's usage"),
        pytest.param(851905, id="a bystander's error arrives after that of another router's request"),
        pytest.param(700955, id="a bystander's error arrives after a suspect's second crash has ended the suspect"),
        pytest.param(970487, id="a fatal request of another router arrives after a bystander, and fails before it"),
        pytest.param(997458, id="the directory reports another router's fatal request only after the crash"),
        pytest.param(1100106, id="a fatal request's retry waits in a frozen engine, which recovers"),
        pytest.param(1102780, id="a frozen engine recovers, and reports the crash of a retry that does not stream"),
        pytest.param(1103244, id="a decode instance is withdrawn during its request's prefill"),
        pytest.param(1101097, id="a stream with samples reaches a new instance before its first check"),
        pytest.param(1107841, id="a stream with an image reaches a new instance before its first check"),
        pytest.param(1112965, id="a plain stream reaches a new instance before its first check, and its peers differ"),
        pytest.param(8100451, id="a stream reaches a model's only instance before its first check"),
        pytest.param(8101003, id="a suspect's share of the instances has only a suspended pair"),
        pytest.param(1108325, id="an abort names a request that an SGLang without the plug-in has got twice"),
        pytest.param(1108514, id="an instance exits just after it has aborted a request"),
        pytest.param(701444, id="a query precedes its request's first decode attempt"),
        pytest.param(701510, id="a stream fails over in a pool whose proxy drops headers"),
        pytest.param(980830, id="an instance without trails crashes during a stream that hides its reasoning"),
        pytest.param(991680, id="a pause ends during the health check that sees it"),
        pytest.param(992398, id="an SGLang canary's receiver fails while its sender waits"),
        pytest.param(890638, id="a router stops as soon as its last request has ended"),
        pytest.param(539578688, id="an abort reaches the target of a move off a hung instance"),
    ],
)
def test_rollout_invariants_hold_in_rarely_generated_scenarios(seed):
    done = simulate(f"--first={seed}", "--seeds=1")
    assert done.returncode == 0, done.stdout


def test_new_router_that_finds_the_directory_empty_does_not_blame_the_client():
    result = simulate("--seed=833", has_plain_servers=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_rollout_invariants_hold_on_plain_servers():
    """In seed 131, a stream without a trail fails over."""
    done = simulate("--first=120", "--seeds=20", has_plain_servers=True)
    assert done.returncode == 0, f"replay a seed with ARGS='--trainers=0 --plain=1':\n{done.stdout}{done.stderr}"
    check_counts(done.stdout, {"requests on plain servers": 30, "resumed on plain servers": 5})


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(91, id="a resume waits behind a replaced update's load, which breaks the engine"),
        pytest.param(252, id="all instances leave before one has tried the unusable weights"),
        pytest.param(1134, id="a failed call puts the previous version back while its repetition ends"),
        pytest.param(3460, id="an instance sleeps between its load and its resume, early in a roll"),
        pytest.param(2000383, id="a drained instance returns with the original weights"),
        pytest.param(4001819, id="vLLM begins to load weights before the router has judged the abort of its pause"),
        pytest.param(7000376, id="a hung engine runs a pause after its router has died"),
        pytest.param(8101595, id="a repeated call replaces an update that is about to resume an instance"),
    ],
)
def test_rollout_invariants_hold_in_rarely_generated_updates(seed):
    done = simulate(f"--first={seed}", "--seeds=1", has_trainers=True)
    assert done.returncode == 0, done.stdout


@pytest.mark.extended
@pytest.mark.parametrize("name", PLANTED)
def test_rollout_simulation_finds_an_injected_bug(name):
    needs = {"has_trainers": name in NEED_TRAINER, "has_plain_servers": name in NEED_PLAIN_SERVERS}
    done = simulate("--first=0", "--seeds=200", f"--plant={name}", **needs)
    assert "finds the planted bug" in done.stdout


@pytest.mark.extended
def test_rollout_simulation_replays_a_seed_exactly():
    trace = simulate("--seed=4").stdout
    assert "gets resume" in trace
    assert simulate("--seed=4").stdout == trace
