"""Without a store, a pool computes a burst of cached turns on the decoding instance that holds them."""

from dataclasses import replace

import pytest

from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.results import Objectives
from tests.sim.placement.compare import build_simulation
from tests.sim.placement.engines import DENSE, EXPERTS, PACED, get_engine
from tests.sim.placement.scenario import Phase, Scenario

NUM_OLD = 16_384
NUM_NEW = 4096


def run_burst(name, num_instances, num_streams, num_output):
    """Return the tokens that the engines compute for four turns, and the total latency of those and the streams."""
    engine = replace(get_engine(name), kv_tokens=400_000)

    def list_keys(chat, num_tokens):
        return tuple(chat << 20 | block for block in range(num_tokens // engine.block_tokens))

    length = NUM_OLD + NUM_NEW
    requests = [Request(chat, 3 + 30 * chat, NUM_OLD, 16, list_keys(chat, NUM_OLD)) for chat in range(4)]
    requests += [Request(10 + number, 199, 64, 3000) for number in range(num_streams)]
    requests += [Request(100 + chat, 203, length, num_output, list_keys(chat, length), (), num_output) for chat in range(4)]
    cluster = ClusterSpec(engine=engine, num_prefills=0, num_decodes=0, num_pooled=num_instances, nic_bandwidth=12.5e9)
    cluster = replace(cluster, late_instances=tuple(cluster.pooled[1:]), grows_at=200)
    scenario = Scenario("turns", name, cluster, [Phase("burst", requests)], Objectives(2, 4096, 0.05))
    outcomes = build_simulation(scenario).run(requests, max_seconds=5000)
    return sum(length - each.num_cached_tokens for each in outcomes[-4:]), sum(each.latency for each in outcomes[4:])


@pytest.mark.parametrize(("name", "num_output"), [(DENSE, 16), (DENSE, 300), (EXPERTS, 16), (EXPERTS, 300), (PACED, 300)])
def test_only_the_new_tokens_are_computed(name, num_output):
    num_computed, _ = run_burst(name, 3, 4, num_output)
    assert num_computed == 4 * NUM_NEW


@pytest.mark.parametrize(("name", "num_streams"), [(DENSE, 16), (EXPERTS, 16), (PACED, 16), (PACED, 4)])
def test_turn_beside_streams_is_recomputed_only_to_lower_the_total_wait(name, num_streams):
    num_computed, seconds = run_burst(name, 3, num_streams, 16)
    _, seconds_on_holder = run_burst(name, 1, num_streams, 16)
    assert num_computed == 4 * NUM_NEW or seconds < seconds_on_holder
