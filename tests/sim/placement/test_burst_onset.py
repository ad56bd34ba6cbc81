"""A pool that has been quiet separates responses from prompts as soon as a burst of prompts starts."""

from random import Random

from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.results import Objectives
from tests.sim.placement.compare import build_simulation, measure
from tests.sim.placement.engines import EXPERTS, get_engine
from tests.sim.placement.scenario import Phase, Scenario

BURST_SIZE = 120
PERIOD_SECONDS = 30.0


def draw_completions(rng, num_bursts):
    """Return bursts of code completions, which have long prompts and mostly a few tokens of output."""
    requests = []
    for number in range(num_bursts * BURST_SIZE):
        burst, index = divmod(number, BURST_SIZE)
        num_output = 2 + round(rng.lognormvariate(2.4, 1.1))
        requests.append(Request(number, 3 + burst * PERIOD_SECONDS + index / 150, rng.randrange(200, 4000), num_output))
    return requests


def test_short_responses_are_not_stalled_by_the_rest_of_their_burst():
    cluster = ClusterSpec(engine=get_engine(EXPERTS), num_prefills=0, num_decodes=0, num_pooled=8, nic_bandwidth=50e9)
    phases = [Phase("steady", draw_completions(Random(0), 5))]
    scenario = Scenario("completions", EXPERTS, cluster, phases, Objectives(2.0, 4096, 0.05))
    assert measure(scenario, build_simulation(scenario)).goodput >= 0.88
