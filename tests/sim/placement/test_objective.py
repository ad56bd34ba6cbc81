"""A pool that is given its TPOT objective, near the highest rate that it can sustain."""

from dataclasses import replace
from random import Random

from kvferry.sim.config import Admission
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.results import Objectives, summarize
from kvferry.sim.router import Simulation
from kvferry.sim.routing import Routing
from kvferry.sim.workload import set_rate
from tests.sim.placement.deployments import estimate_deployment


def test_responses_do_not_spread_until_they_bar_prompts_from_every_instance():
    rng = Random(0)
    requests = []
    for number in range(400):
        arrival = number + rng.random()
        num_prompt_tokens = min(120_000, round(rng.lognormvariate(8.7, 1.1)))
        requests.append(Request(number, arrival, num_prompt_tokens, round(2 + rng.expovariate(1 / 340)), ()))
    engine = replace(estimate_deployment("llama-70b-4xh100"), block_tokens=512)
    cluster = ClusterSpec(engine=engine, num_prefills=0, num_decodes=0, num_pooled=8, nic_bandwidth=400e9 / 8, store_tokens=0)
    objectives = Objectives(2.0, 4096, 0.05)
    simulation = Simulation(cluster, Routing("auto", objectives, admission=Admission.QUEUE))
    summary = summarize(simulation.run(set_rate(requests, 8)), objectives)
    assert summary.goodput >= 0.95
    assert summary.tpot_p99 <= objectives.tpot
