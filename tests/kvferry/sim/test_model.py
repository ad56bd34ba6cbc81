"""The simulator's hardware model, against closed forms and a step-by-step engine."""

from dataclasses import replace
from random import Random
from statistics import fmean
from unittest.mock import patch

import pytest
from simpy import Environment

from kvferry.sim.model.cache import KvCache
from kvferry.sim.model.cluster import Cluster
from kvferry.sim.model.fabric import Fabric, share_links
from kvferry.sim.model.spec import ClusterSpec, RackLayout, Request
from kvferry.sim.model.timing import EngineSpec

ENGINE = EngineSpec(
    step_seconds=0.01,
    token_seconds=0.001,
    attention_seconds=0,
    context_seconds=0,
    request_seconds=0,
    kv_bytes_per_token=1,
    kv_tokens=10_000,
    block_tokens=10,
    max_batched_tokens=100,
    max_sequences=8,
    host_bandwidth=1e5,
)
SPEC = ClusterSpec(engine=ENGINE, num_prefills=2, num_decodes=2, nic_bandwidth=2000, rack_size=2)
PROMPT = Request(0, 0, 200, 5, tuple(range(20)))


def time_of(event):
    started = event.env.now
    event.env.run(event)
    return pytest.approx(event.env.now - started)


def serve(engine, requests):
    """Return the times of each request's first and last token on one engine."""
    env = Environment()
    cluster = Cluster(env, replace(SPEC, engine=engine))

    def run(request):
        yield env.timeout(request.seconds)
        job = cluster.decode("decode-0", request, None)
        yield job.first_token
        first = env.now
        yield job.finished
        return first, env.now

    processes = [env.process(run(each)) for each in requests]
    env.run()
    return [each.value for each in processes]


def serve_stepwise(engine, requests):
    now = 0
    waiting = list(requests)
    positions = {}  # The tokens that each running request has computed, in the order of admission.
    lengths = {}  # Those that it had when it was admitted.
    times = {each: [] for each in requests}
    while waiting or positions:
        now = now if positions else max(now, waiting[0].seconds)
        decoding = [each for each in positions if positions[each] >= lengths[each]]
        may_admit = True
        while sum(max(positions[each], lengths[each]) for each in positions) + len(decoding) > engine.kv_tokens:
            waiting.insert(0, decoding.pop())
            del positions[waiting[0]]
            may_admit = not decoding
        num_used = sum(max(positions[each], lengths[each]) for each in positions) + len(decoding)
        budget = engine.max_batched_tokens - len(decoding)
        seconds = engine.step_seconds
        for each in decoding:
            positions[each] += 1
            seconds += engine.token_seconds + engine.context_seconds * positions[each]
        for each in [*(each for each in positions if each not in decoding), *waiting]:
            if each not in positions:
                lengths[each] = each.num_prompt_tokens + len(times[each])
                num_used += lengths[each]
                is_full = num_used > engine.kv_tokens or len(positions) == engine.max_sequences
                if not (budget and may_admit) or each.seconds > now or is_full:
                    break
                positions[waiting.pop(0)] = 0
            for _ in range(min(budget, lengths[each] - positions[each])):
                positions[each] += 1
                budget -= 1
                seconds += engine.token_seconds + engine.attention_seconds * (positions[each] - 0.5)
        now += seconds
        for each in list(positions):
            if positions[each] >= lengths[each]:
                times[each].append(now)
            if len(times[each]) == each.num_output_tokens:
                del positions[each]
    return [(each[0], each[-1]) for each in times.values()]


@pytest.mark.parametrize(("seconds", "kv_tokens"), [(60, 10_000), (10, 10_000), (30, 600), (15, 450)])
def test_simulated_engine_has_the_same_timings_as_a_token_by_token_simulation(seconds, kv_tokens):
    rng = Random(0)
    engine = replace(ENGINE, attention_seconds=1e-6, context_seconds=2e-5, kv_tokens=kv_tokens)
    arrivals = sorted(rng.uniform(0, seconds) for _ in range(60))
    requests = [Request(n, at, rng.randint(1, 300), rng.choice([1, 2, 30, 90])) for n, at in enumerate(arrivals)]
    assert serve(engine, requests) == list(map(pytest.approx, serve_stepwise(engine, requests)))


def test_prefill_queue_matches_the_md1_formula():
    rng = Random(0)
    at = 0
    service = 0.11
    load = 0.5
    requests = [Request(n, at := at + rng.expovariate(load / service), 100, 1) for n in range(4000)]
    ttfts = [first - each.seconds for each, (first, _) in zip(requests, serve(ENGINE, requests), strict=True)]
    assert fmean(ttfts) == pytest.approx(service * (1 + load / (2 * (1 - load))), rel=0.04)


def test_simulated_links_share_bandwidth_with_max_min_fairness():
    rng = Random(0)
    for _ in range(100):
        capacities = [rng.uniform(1, 10) for _ in range(6)]
        flows = {tuple(rng.sample(range(6), rng.randint(1, 4))): rng.randint(1, 3) for _ in range(6)}
        rates = share_links(capacities, flows)
        spare = [
            each - sum(rates[route] * flows[route] for route in flows if link in route) for link, each in enumerate(capacities)
        ]
        assert min(spare) > -1e-9
        for route, rate in rates.items():
            assert any(spare[link] < 1e-9 and all(rates[each] < rate + 1e-9 for each in flows if link in each) for link in route)


def test_simulated_transfer_shares_bandwidth_only_with_active_transfers_in_the_same_direction():
    fabric = Fabric(Environment(), SPEC)
    short = fabric.transfer("prefill-0", "decode-0", 1000)
    long = fabric.transfer("prefill-0", "decode-1", 5000)
    fabric.transfer("decode-0", "prefill-0", 9000)
    assert (time_of(short), time_of(long)) == (1, 2)


@pytest.mark.parametrize(
    ("changes", "target", "seconds"),
    [
        ({}, "decode-0", 1),
        ({}, "decode-1", 1.5),
        ({"rack_layout": RackLayout.SPLIT}, "decode-0", 1.5),
        ({"slow_nics": (("decode-1", 0.25),)}, "decode-1", 4),
    ],
)
def test_tightest_link_limits_a_flow(changes, target, seconds):
    assert (
        time_of(Fabric(Environment(), replace(SPEC, oversubscription=3, **changes)).transfer("prefill-0", target, 2000))
        == seconds
    )


def test_cache_shares_pinned_blocks_and_evicts_suffixes_first():
    cache = KvCache(50, 10)
    keys = (1, 2, 3)
    first = cache.allocate(keys, 35)
    cache.publish(first, keys)
    second = cache.allocate(keys, 40)
    assert (cache.num_used_tokens, cache.allocate((), 6)) == (45, None)
    cache.release(first)
    cache.release(second)
    cache.allocate((), 25)
    assert (cache.num_used_tokens, cache.match(keys)) == (25, 20)


@pytest.mark.parametrize(("dispatch", "tail"), [("sequential", 0.1), ("bootstrapped", 0.05), ("concurrent", 0.05)])
def test_handoff_overlaps_with_prefill(dispatch, tail):
    cluster = Cluster(Environment(), SPEC)
    handoff = cluster.create_handoff(is_bootstrapped=dispatch == "bootstrapped")
    prefill = cluster.prefill("prefill-0", PROMPT, handoff)
    if dispatch == "sequential":
        cluster.env.run(prefill.first_token)
    cluster.env.run(cluster.decode("decode-0", PROMPT, handoff).first_token)
    assert (cluster.env.now, handoff.transfer_seconds, handoff.tail_seconds) == pytest.approx((0.22 + tail, 0.1, tail))
    cluster.env.run()
    assert not any(each.cache.num_used_tokens or each.num_running for each in cluster.engines.values())


@pytest.mark.parametrize(("has_cache", "num_sent"), [(True, 30), (False, 230)])
def test_simulated_handoff_omits_the_tokens_that_the_decode_instance_has_cached(has_cache, num_sent):
    cluster = Cluster(Environment(), replace(SPEC, has_decode_cache=has_cache))
    request = replace(PROMPT, num_prompt_tokens=230)
    cluster.env.run(cluster.decode("decode-0", PROMPT, None).finished)
    cluster.prefill("prefill-0", request, handoff := cluster.create_handoff(is_bootstrapped=False))
    cluster.env.run(cluster.decode("decode-0", request, handoff).finished)
    assert handoff.num_tokens == num_sent


@pytest.mark.parametrize(("may_fetch", "bandwidth", "seconds"), [(True, 2000, 0.113), (False, 2000, 0.22), (True, 1, 3.22)])
def test_prefill_fetches_a_stored_prefix_or_recomputes_it(may_fetch, bandwidth, seconds):
    cluster = Cluster(Environment(), replace(SPEC, store_tokens=1000, nic_bandwidth=bandwidth))
    cluster.prefill("prefill-0", PROMPT, cluster.create_handoff(is_bootstrapped=False))
    cluster.env.run()
    job = cluster.prefill("prefill-1", PROMPT, cluster.create_handoff(is_bootstrapped=False), may_fetch=may_fetch)
    assert time_of(job.first_token) == seconds


def test_requests_for_one_prefix_share_its_read_from_a_peer():
    cluster = Cluster(Environment(), replace(SPEC, store_tokens=1000, nic_bandwidth=1e6))
    cluster.stores["prefill-0"].save(PROMPT.keys)
    with patch.object(Fabric, "transfer", autospec=True, side_effect=Fabric.transfer) as transfer:
        jobs = [cluster.decode("prefill-1", PROMPT, None) for _ in range(3)]
        cluster.env.run()
    assert transfer.call_count == 1
    assert all(each.num_cached for each in jobs)


@pytest.mark.parametrize("is_aborted", [False, True])
def test_store_keeps_the_prefix_of_a_request_only_while_it_waits(is_aborted):
    cluster = Cluster(Environment(), replace(SPEC, store_tokens=1000))
    store = cluster.stores["prefill-0"]
    store.save(PROMPT.keys)
    job = cluster.decode("prefill-0", PROMPT, None)
    store.save(range(1000, 3000))
    assert store.match(PROMPT.keys) == len(PROMPT.keys) * SPEC.engine.block_tokens
    if is_aborted:
        cluster.abort(None, job)
    cluster.env.run()
    assert store.num_used_tokens == 0


def test_aborted_local_prefill_ends_with_its_current_step():
    cluster = Cluster(Environment(), SPEC)
    job = cluster.decode("decode-0", replace(PROMPT, num_output_tokens=50), None)
    cluster.env.run(job.started)
    cluster.abort(None, job)
    cluster.env.run()
    assert (job.engine.num_steps, job.engine.num_running, job.engine.num_used_tokens) == (1, 0, 0)


def test_job_whose_move_takes_too_long_loses_no_time_on_its_source():
    cluster = Cluster(Environment(), SPEC)
    job = cluster.decode("decode-0", replace(PROMPT, num_output_tokens=50), None)
    cluster.env.run(job.first_token)
    assert not cluster.env.run(cluster.env.process(cluster.move(job, "decode-1", max_seconds=0.05)))
    cluster.env.run(job.finished)
    assert sum(gap.num_tokens for gap in cluster.engines["decode-0"].gaps) == 49
    assert not any(each.pauses or each.num_used_tokens or each.num_waiting for each in cluster.engines.values())


def test_moved_job_continues_on_its_target_and_leaves_nothing_behind():
    cluster = Cluster(Environment(), SPEC)
    job = cluster.decode("decode-0", replace(PROMPT, num_output_tokens=50), None)
    cluster.env.run(job.first_token)
    cluster.env.run(cluster.env.now + 0.1)
    assert cluster.env.run(cluster.env.process(cluster.move(job, "decode-1")))
    cluster.env.run(job.finished)
    source = cluster.engines["decode-0"]
    target = cluster.engines["decode-1"]
    # The source runs on during the transfer, and the target repeats those ten tokens.
    assert [sum(gap.num_tokens for gap in each.gaps) for each in (source, target)] == [9 + 10, 40]
    # The pause is the transfer, the rest of the source's step, and a step on the target.
    assert max(gap.seconds for gap in target.gaps) == pytest.approx(210 / 2000 + 0.004 + 0.011, abs=0.002)
    assert not any(each.cache.num_used_tokens or each.num_running for each in (source, target))
