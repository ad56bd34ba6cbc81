"""The closed loop between the routers' series and an autoscaler, with instances that take three minutes to start.

With ``-s``, each test prints its replicas.
"""

import math

import pytest

from kvferry.types import Role
from tests.router.admission.autoscaler import TARGET, Loop, Phase

# The tokens of a prompt and of a response, and the requests per second that saturate one instance.
LONG_PROMPTS = (8000, 20), 1.45
LONG_OUTPUTS = (1000, 600), 1.225
SETTLED_SECONDS = 120


def run(workload, replicas, loads, **options):
    """Run pairs of seconds and a load, which is in instances at the target. Return each role's peak and final replicas."""
    mix, full_rate = workload
    phases = [Phase(seconds, load * TARGET * full_rate) for seconds, load in loads]
    loop = Loop(replicas, mix, phases, **options)
    assert all(loop.outcomes)
    settled_at = sum(each.seconds for each in phases) - SETTLED_SECONDS
    results = {}
    for role, each in loop.workloads.items():
        print(f"\n{role.value}, each minute: {each.list_replicas()[::4]}, peak {max(each.list_replicas())}")
        results[role] = max(each.list_replicas()), set(each.list_replicas(settled_at))
    return results


def check(result, peak_load, last_load):
    """An autoscaler keeps the highest proposal of five minutes, so random arrivals can hold one replica more than is needed."""
    peak, settled = result
    assert peak <= 1.5 * math.ceil(peak_load)
    assert settled <= {math.ceil(last_load), math.ceil(last_load) + 1}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("workload", "num_routers"), [(LONG_PROMPTS, 1), (LONG_OUTPUTS, 2)], ids=["long prompts", "long outputs, two routers"]
)
def test_pool_settles_after_a_step_up(workload, num_routers):
    results = run(workload, {Role.BOTH: 2}, [(120, 1.9), (1200, 5.8)], num_routers=num_routers)
    check(results[Role.BOTH], 5.8, 5.8)


@pytest.mark.slow
def test_pool_settles_after_a_step_down():
    results = run(LONG_PROMPTS, {Role.BOTH: 4}, [(120, 3.5), (660, 0.8)])
    check(results[Role.BOTH], 3.5, 0.8)


@pytest.mark.slow
def test_pool_returns_to_its_size_after_a_burst():
    results = run(LONG_PROMPTS, {Role.BOTH: 2}, [(120, 1.6), (60, 6), (780, 1.6)])
    check(results[Role.BOTH], (6 + 1.6) / 2, 1.6)  # That is the highest load in any two minutes.


@pytest.mark.extended
@pytest.mark.parametrize(
    ("workload", "busy", "spare"),
    [(LONG_PROMPTS, Role.PREFILL, Role.DECODE), (LONG_OUTPUTS, Role.DECODE, Role.PREFILL)],
    ids=["long prompts", "long outputs"],
)
def test_only_the_fixed_role_that_is_overloaded_grows(workload, busy, spare):
    results = run(workload, {busy: 2, spare: 1}, [(120, 1.9), (1200, 5.8)])
    check(results[busy], 5.8, 5.8)
    assert results[spare] == (1, {1})


@pytest.mark.extended
def test_mean_per_instance_overshoots_which_is_why_the_chart_follows_the_total():
    results = run(LONG_PROMPTS, {Role.BOTH: 2}, [(120, 1.9), (600, 5.8)], metric_type="Value")
    peak, _ = results[Role.BOTH]
    assert peak > 1.5 * 6
