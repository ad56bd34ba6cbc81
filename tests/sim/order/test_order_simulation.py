"""Changes and floors reach every sidecar of a large fleet under faults, at a cost that does not follow its size."""

import asyncio
import re
from random import Random

import pytest

from tests.sim.order.fleet import Fleet
from tests.sim.order.planted import PLANTED, plant
from tests.sim.order.world import World, draw_plan

pytestmark = pytest.mark.slow
_WARM_UP_SECONDS = 7
_SECONDS = 3


def measure_cost(num_sidecars):
    """Let each sidecar's client put one value a second. Return the most channels and calls a second that any sidecar has."""
    fleet = Fleet(Random(0))
    stamps = {}

    async def put_for(seconds):
        for sidecar in fleet.sidecars * seconds:
            head = fleet.random.randbytes(16)
            stamps[head] = sidecar.change(head, is_delete=False)
            await asyncio.sleep(1 / num_sidecars)

    async def measure():
        sidecars = [fleet.add() for _ in range(num_sidecars)]
        await asyncio.wait([each.ready for each in sidecars])
        await put_for(_WARM_UP_SECONDS)
        fleet.net.num_calls.clear()
        await put_for(_SECONDS)
        cost = max(map(fleet.net.count_channels, fleet.net.num_calls)), max(fleet.net.num_calls.values()) / _SECONDS
        await asyncio.sleep(3.0)
        assert all(each.order.find_changes(list(stamps)) == list(stamps.values()) for each in sidecars)
        return cost

    cost = fleet.run(measure())
    assert not fleet.loop.errors
    return cost


@pytest.mark.parametrize("num_sidecars", [16, pytest.param(100, marks=pytest.mark.extended)])
def test_sidecar_has_four_connections_and_uses_each_four_times_a_second_however_many_sidecars_put(num_sidecars):
    num_channels, calls_per_second = measure_cost(num_sidecars)
    assert num_channels <= 4
    assert calls_per_second <= 4 * 4 + 2


@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 40))])
def test_records_reach_every_sidecar_in_random_scenarios(seed):
    violations = World(draw_plan(seed)).run().violations
    assert not violations, f"replay it with `python -m tests.sim.order --first={seed} --seeds=1`"


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", PLANTED)
def test_order_simulation_finds_a_planted_bug(name):
    with plant(name):
        violations = (World(draw_plan(seed)).run().violations for seed in range(200))
        assert any(re.match(PLANTED[name][-1], found[0]) for found in violations if found)
