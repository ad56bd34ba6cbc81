"""The simulated engine's features, its clients and the plain balancer, against times that were computed by hand.

A step takes 10 ms, and 1 ms for each token.
"""

import math
from dataclasses import replace
from random import Random

import pytest
from simpy import Environment

from kvferry.sim.config import Admission
from kvferry.sim.model.cluster import Cluster
from kvferry.sim.model.linear import build_linear_engine
from kvferry.sim.model.spec import ClosedLoop, ClusterSpec, Media, Request, Slowdown
from kvferry.sim.reports import Reporter
from kvferry.sim.results import Objectives
from kvferry.sim.router import Simulation
from kvferry.sim.routing import Routing

ENGINE = replace(build_linear_engine(0.01, 0.001), block_tokens=10, max_batched_tokens=100, max_sequences=8)
SHORT = Request(0, 0, 10, 11)  # Alone, its first token comes at 20 ms, and its last at 130 ms.


def build_spec(engine=ENGINE, num_pooled=1, **fields):
    return ClusterSpec(engine=engine, num_prefills=0, num_decodes=0, num_pooled=num_pooled, nic_bandwidth=1000, **fields)


def balance(requests, num_routers=1, seed=0, **fields):
    """Return the milliseconds at which each request has its first and its last token behind least-requests."""
    routing = Routing("least-requests", Objectives(1, 1, 1), num_routers=num_routers, seed=seed)
    outcomes = Simulation(build_spec(**fields), routing).run([replace(each, number=n) for n, each in enumerate(requests)])
    return [(to_ms(each.request.seconds + each.ttft), to_ms(each.request.seconds + each.latency)) for each in outcomes]


def to_ms(seconds):
    return round(1000 * seconds, 3)


def hand_off(cluster, request):
    handoff = cluster.create_handoff(is_bootstrapped=False)
    cluster.prefill("both-0", request, handoff)
    return cluster.decode("both-1", request, handoff)


def wait_for(event):
    event.env.run(event)
    return to_ms(event.env.now)


@pytest.mark.parametrize(("num_output", "num_cached"), [(15, 20), (16, 30)])
@pytest.mark.parametrize("name", ["both-0", "both-1"], ids=["cache", "store"])
def test_next_turn_hits_all_generated_tokens_but_the_last(name, num_output, num_cached):
    cluster = Cluster(Environment(), build_spec(num_pooled=2, store_tokens=1000 if name == "both-1" else 0))
    wait_for(cluster.decode("both-0", Request(0, 0, 15, num_output, (1,), (2, 3)), None).finished)
    job = cluster.decode(name, Request(1, 0, 40, 1, (1, 2, 3, 4)), None)
    wait_for(job.finished)
    assert job.num_cached == num_cached


def test_samples_share_the_prompt_and_take_a_slot_each():
    requests = [replace(SHORT, num_samples=8), SHORT]
    assert balance(requests, engine=replace(ENGINE, kv_tokens=98)) == [(20, 200), (220, 330)]


def test_speculation_takes_fewer_steps_that_verify_more_tokens():
    assert balance([SHORT], engine=replace(ENGINE, tokens_per_step=2.5, num_draft_tokens=3)) == [(20, 20 + 4 * 14)]


def test_request_without_an_adapter_slot_waits_while_later_ones_pass():
    requests = [replace(SHORT, adapter=name) for name in ("a", "b", "a", "")]
    assert balance(requests) == [(20, 168), (200, 310), (51, 180), (51, 180)]


def test_only_the_instance_that_prefills_encodes_media():
    request = Request(0, 0, 200, 1, media=Media(150, 10**6, 0.5))
    assert balance([request]) == [(720, 720)]
    assert wait_for(hand_off(Cluster(Environment(), build_spec(num_pooled=2)), request).finished) == 820


@pytest.mark.parametrize(("ends_at", "end"), [(math.inf, 31 + 9 * 33), (0.07, 31 + 2 * 33 + 7 * 11)])
def test_slowdown_applies_to_the_steps_that_begin_during_it(ends_at, end):
    assert balance([SHORT], slowdowns=(Slowdown("both-0", 3, 0.025, ends_at),)) == [(20, end)]


def test_cold_instance_is_used_once_it_has_joined_and_has_one_long_step():
    requests = [SHORT, SHORT, replace(SHORT, seconds=0.1)]
    times = balance(requests, num_pooled=2, late_instances=("both-0",), grows_at=0.05, cold_starts=(("both-0", 15),))
    assert times == [(20, 149), (41, 160), (15120, 15230)]


def test_loading_request_has_no_slot_and_its_first_token_needs_none():
    cluster = Cluster(Environment(), build_spec(num_pooled=2, engines=(("both-1", replace(ENGINE, max_sequences=1)),)))
    remote = hand_off(cluster, SHORT)
    local = cluster.decode("both-1", SHORT, None)
    assert wait_for(local.first_token) == 20
    assert (local.engine.num_running, local.engine.num_waiting) == (1, 1)
    assert [wait_for(each) for each in (remote.first_token, local.finished, remote.finished)] == [31, 130, 240]


def test_observer_receives_each_run_of_steps():
    cluster = Cluster(Environment(), build_spec())
    runs = []
    cluster.engines["both-0"].observer = lambda *run: runs.append(pytest.approx(run))
    wait_for(cluster.decode("both-0", replace(SHORT, num_samples=2), None).finished)
    assert runs == [(1, 0.02, 0, 0, 10, 50), (10, 0.12, 2, 31, 0, 0)]


@pytest.mark.parametrize("tokens_per_step", [1, 2.7])
def test_crowded_engine_ends_every_request_and_frees_everything(tokens_per_step, run_seed):
    rng = Random(run_seed)
    cluster = Cluster(Environment(), build_spec(replace(ENGINE, kv_tokens=300, tokens_per_step=tokens_per_step), 2))
    jobs = []
    for number in range(150):
        request = Request(number, 0, rng.randint(10, 90), rng.choice((1, 2, 50)), (0,), num_samples=rng.choice((1, 4)))
        request = replace(request, adapter=rng.choice(("", "a", "b")))
        jobs.append(hand_off(cluster, request) if rng.random() < 0.5 else cluster.decode("both-1", request, None))
    cluster.env.run()
    assert all(each.finished.triggered for each in jobs)
    assert cluster.engines["both-1"].num_preemptions
    assert not any(each.num_used_tokens or each.num_running or each.adapters for each in cluster.engines.values())


def test_closed_loop_sends_a_request_when_another_ends():
    assert balance([replace(SHORT, loop=ClosedLoop(0, 2))] * 3, num_pooled=3) == [(20, 130), (20, 130), (150, 260)]


def test_next_turn_waits_for_the_response_and_the_time_to_think():
    turn = replace(SHORT, after=0, think_seconds=1)
    assert balance([SHORT, turn, replace(turn, seconds=2)]) == [(20, 130), (1150, 1260), (2020, 2130)]


def test_balancer_avoids_the_instance_with_an_open_request():
    requests = [replace(SHORT, num_output_tokens=1001), *(replace(SHORT, seconds=each) for each in range(8))]
    assert balance(requests, num_pooled=2) == [(20, 11020), *((1000 * each + 20, 1000 * each + 130) for each in range(8))]


@pytest.mark.parametrize(("num_routers", "ends"), [(1, {130}), (2, {130, 160})])
def test_balancer_counts_only_its_own_requests(num_routers, ends):
    assert {balance([SHORT, SHORT], num_routers, seed, num_pooled=2)[1][1] for seed in range(20)} == ends


def test_prompts_advance_together_in_chunks_of_one_rank():
    engine = replace(ENGINE, num_ranks=2)
    long = Request(0, 0, 150, 1)
    assert to_ms(engine.time_prefill(0, 150)) == 180
    assert balance([long], engine=engine) == [(180, 180)]
    # The first prompt starts alone. The third waits until it ends, and has the last two steps to itself.
    assert balance([long] * 3, engine=engine) == [(280, 280), (390, 390), (510, 510)]


@pytest.mark.parametrize(("num_sequences", "num_per_rank"), [(1, 1), (2, 1), (4, 1), (8, 2)])
def test_idle_ranks_do_not_help_to_read_a_context(num_sequences, num_per_rank):
    engine = replace(ENGINE, num_ranks=4, context_seconds=0.001)
    seconds = engine.time_step(num_sequences, 10 * num_sequences) - engine.time_step(num_sequences, 0)
    assert to_ms(seconds) == 40 * num_per_rank


def test_router_admits_a_prompt_for_each_rank():
    spec = replace(build_spec(replace(ENGINE, num_ranks=8), num_pooled=0), num_prefills=1, num_decodes=1, nic_bandwidth=1e9)
    routing = Routing("load", Objectives(1, 1, 1), admission=Admission.QUEUE, has_objective=False)
    outcomes = Simulation(spec, routing).run([Request(number, 5, 1200, 1) for number in range(8)])
    ttfts = [each.ttft for each in outcomes]
    assert max(ttfts) < 1.1 * min(ttfts)


def test_steps_are_reported_per_rank():
    cluster = Cluster(Environment(), build_spec(replace(ENGINE, num_ranks=4)))
    reporter = Reporter(cluster.engines["both-0"])
    jobs = [cluster.decode("both-0", Request(number, 0, 100, 10), None) for number in range(3)]
    wait_for(jobs[-1].finished)
    prefills, decodes = reporter.report(has_worked=True).steps.values()
    assert prefills.num_prompt_tokens / prefills.num_steps == 25
    assert decodes.num_sequences == decodes.num_steps
