"""The estimates, the least-cost policy and plug-ins, driven through the scheduler with known engine and link speeds."""

import math
from collections import Counter
from random import Random

import pytest

from kvferry.config import Placement
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.router.estimates.engines import prefill_features
from kvferry.router.estimates.fits import LinearFit
from kvferry.router.fleet.instances import VLLM, Pair
from kvferry.router.links.health import LinkHealth
from kvferry.router.payloads.bodies import measure_prompt
from kvferry.router.request.feedback import Feedback
from kvferry.router.scheduling.least_cost import LeastCost
from kvferry.router.scheduling.least_load import LeastLoad
from kvferry.router.scheduling.plugins import create_policy
from kvferry.router.scheduling.policy import Choice, Demand, Failures
from tests.router.scheduling.modelled_fleet import BANDWIDTH, KV_BYTES, STEP, Fleet, guard, time_prefill

ERROR = PeerUnavailableError("down")
each_policy = pytest.mark.parametrize("policy", [LeastCost(), LeastLoad()])


@pytest.mark.parametrize("scale", [0.1, 1, 300])
def test_prefill_time_model_converges_despite_noise_stalls_and_a_wrong_prior(scale):
    fit = LinearFit(0.02, 6e-5, 2e-9)
    rng = Random(0)
    for number in range(400):
        length = round(2 ** rng.uniform(7, 17))
        cached = rng.randrange(length)
        noise = rng.uniform(0.8, 1.2) * (1 if number % 50 else 100)
        fit.add(prefill_features(length, length - cached), scale * noise * time_prefill(length, cached))
    for length, cached in ((500, 0), (100_000, 0), (100_000, 90_000)):
        assert fit.predict(*prefill_features(length, length - cached)) == pytest.approx(
            scale * time_prefill(length, cached), rel=0.1
        )


def test_linear_fit_drops_a_feature_whose_coefficient_would_be_negative():
    fit = LinearFit(0.02, 1e-4, 1e-8)
    for number in range(400):
        first = 100 * (number % 7)
        second = 1e5 * (number % 5)
        fit.add((1.0, first, second), 0.1 + 2e-4 * first - 1e-8 * second)
    assert fit.coefficients == pytest.approx([0.098, 2e-4, 0], rel=0.02, abs=0)


def test_ttft_and_tpot_estimates_match_the_simulated_engines_and_include_queueing():
    fleet = Fleet("p d", LeastLoad()).train()
    demand = Demand("m", engine=VLLM, prompt_bytes=24_000)
    idle = fleet.scheduler.estimate(demand, fleet.now)
    expected = time_prefill(8000) + 8000 * KV_BYTES / BANDWIDTH + STEP
    assert (idle.ttft, idle.tpot, idle.uncached_tokens) == pytest.approx((expected, STEP, 8000), rel=0.03)
    assert fleet.scheduler.estimate(demand, fleet.now) == idle
    fleet.place()
    assert fleet.scheduler.estimate(demand, fleet.now).ttft == pytest.approx(expected + time_prefill(8000), rel=0.03)


def test_sharing_a_link_is_not_mistaken_for_slowness():
    fleet = Fleet("p d")
    network = fleet.scheduler.network
    ends = fleet.instances.values()
    for transfer in [network.open(*ends, 0, 4) for _ in range(4)]:
        network.close(transfer)
        network.learn(transfer, 10**9, 4, 4)
    assert network.predict_seconds(*ends, 1e9, 5, 5) == pytest.approx(1)
    network.open(*ends, 5, 9)
    assert network.predict_seconds(*ends, 1e9, 5, 5) == pytest.approx(2)


def test_handoffs_that_take_turns_show_the_capacity_of_their_link():
    fleet = Fleet("p d")
    network = fleet.scheduler.network
    ends = fleet.instances.values()
    transfers = [network.open(*ends, 0, 10) for _ in range(10)]
    for index, transfer in enumerate(transfers):
        network.close(transfer)
        network.learn(transfer, 10**9, 1, index + 1, has_queued=index > 0)
    assert network.predict_seconds(*ends, 1e9, 11, 11) == pytest.approx(1)


def test_slow_uplinks_keep_transfers_within_a_rack():
    fleet = Fleet("p1 p2 d1 d2").train(lambda sender, receiver: BANDWIDTH / (1 if sender[1] == receiver[1] else 3))
    fleet.now += 40
    assert set(fleet.count_choices(needs_handoff=True)) == {"p1-d1", "p2-d2"}


def test_slow_nic_is_avoided_and_later_tried_again():
    fleet = Fleet("p1 p2 d").train(lambda sender, _: BANDWIDTH / (4 if sender == "p1" else 1))
    assert set(fleet.count_choices(needs_handoff=True)) == {"p2-d"}
    fleet.now += 100
    assert set(fleet.count_choices(needs_handoff=True)) == {"p1-d", "p2-d"}


@each_policy
@pytest.mark.parametrize("size", [2, 12])
def test_degraded_links_are_avoided_but_not_excluded(policy, size):
    fleet = Fleet(" ".join(f"p{number} d{number}" for number in range(size)), policy)
    senders, receivers = ({f"{role}{number}": 0.3 for number in range(1, size)} for role in "pd")
    fleet.scheduler.network.health = LinkHealth(senders, receivers)
    assert set(fleet.count_choices()) == {"p0-d0"}
    assert not fleet.choose(failures=Failures(excluded={"p0"})).pair.is_aggregated


@each_policy
def test_failures_and_cooldowns_outweigh_cache_hits(policy):
    fleet = Fleet("p1 p2 p3 d1 d2 d3", policy)
    fleet.registry.instance_failed("p1", 0)
    fleet.registry.pair_failed(Pair(fleet.instances["p2"], fleet.instances["d2"]), ERROR, 0)
    failures = Failures({("p2", "d3"), ("p3", "d2")}, decodes={"d1": ERROR})
    assert set(fleet.count_choices(failures=failures, hit_ratios={"p1": 1, "p2": 1, "d1": 1, "d2": 1})) == {"p3-d3"}


@pytest.mark.parametrize(
    ("objective", "needs_handoff", "prefill"), [(0, False, "d"), (0.1, False, "d"), (0.021, False, "p"), (0, True, "p")]
)
def test_decode_instance_prefills_locally_to_avoid_a_prefill_queue_only_if_the_tpot_target_allows(
    objective, needs_handoff, prefill
):
    fleet = Fleet("p d", LeastCost(objective)).train()
    for _ in range(3):
        fleet.place(needs_handoff=True)
    assert fleet.choose(needs_handoff=needs_handoff).pair.prefill.name == prefill


def test_scheduler_disaggregates_to_meet_the_tpot_limit_even_with_a_very_long_prefill_queue():
    fleet = Fleet("p d").train()
    fleet.place(needs_handoff=True).prefill.backlog.prefills.busy_until += 1000
    local = fleet.choose()
    assert local.pair.is_aggregated
    fleet.scheduler.policy = LeastCost(fleet.choose(needs_handoff=True).prediction.tpot * 1.01)
    assert not fleet.choose().pair.is_aggregated


@pytest.mark.parametrize(("age", "is_local"), [(0.1, False), (0.7, True)])
def test_decode_instance_does_not_prefill_if_a_running_request_could_then_miss_its_tpot_target(age, is_local):
    """Responses end after 10 or 49 steps of 20 ms. A stall of 0.95 s leaves them within 50 ms only after 32 steps."""
    fleet = Fleet("p d", LeastCost(0.05)).train()
    for _ in range(32):
        fleet.scheduler.get_profile(fleet.instances["d"]).output_steps.add(10)
    running = fleet.place(needs_handoff=True)
    running.prefill_done(fleet.now)
    running.first_token(fleet.now)
    running.prefill.backlog.prefills.busy_until += 1000
    fleet.now += age
    assert fleet.choose().pair.is_aggregated is is_local


@pytest.mark.parametrize(("queues", "prefill"), [((1, 0), "p1"), ((15, 0), "p2"), ((14, 10), "p1"), ((90, 10), "p2")])
def test_prefix_is_copied_to_escape_a_long_queue_but_less_readily_if_all_queues_are_long(queues, prefill):
    fleet = Fleet("p1 p2 d").train()
    hits = {"p1": 0.9}
    for name, seconds in zip(("p1", "p2"), queues, strict=True):
        fleet.registry.records[name].backlog.prefills.add_prefill(seconds, 10, fleet.now)
    assert fleet.choose(hit_ratios=hits, stored_ratios=hits, needs_handoff=True).pair.prefill.name == prefill


@each_policy
@pytest.mark.parametrize(("num_ranks", "prefill"), [(1, "p2"), (32, "p1")])
def test_load_counts_per_data_parallel_rank(policy, num_ranks, prefill):
    fleet = Fleet("p1 p2 d", policy)
    for record in fleet.registry.records.values():
        record.num_ranks = num_ranks
    for _ in range(16):
        fleet.place(failures=Failures(excluded={"p2"}))
    assert fleet.choose(hit_ratios={"p1": 0.9}, hit_weight=4).pair.prefill.name == prefill


@each_policy
@pytest.mark.parametrize(("num_tokens", "num_running", "decode"), [(100_000, 3, "d1"), (100_000, 30, "d2"), (2000, 3, "d2")])
def test_decode_instance_that_caches_a_long_prefix_is_preferred_despite_load_before_any_handoff_is_timed(
    policy, num_tokens, num_running, decode
):
    fleet = Fleet("p d1 d2", policy)
    for _ in range(num_running):
        fleet.place(100_000, Failures(excluded={"d2"})).release_prefill(0)
    assert fleet.count_choices(num_tokens=num_tokens, hit_ratios={"p": 0.98, "d1": 0.98}) == {f"p-{decode}": 40}


@each_policy
@pytest.mark.parametrize("num_tokens", [20_000, 200_000])
def test_a_shared_prefix_spreads_over_the_decode_instances(policy, num_tokens):
    fleet = Fleet("p d1 d2 d3 d4", policy)
    loads = Counter()
    for _ in range(60):
        flight = fleet.place(num_tokens, hit_ratios=dict.fromkeys(("p", *loads), 0.98))
        flight.release_prefill(0)
        loads[flight.pair.decode.name] += 1
    assert list(loads.values()) == pytest.approx([15] * 4, abs=1)


def test_prompt_length_estimate_includes_the_cached_tokens_in_an_anthropic_messages_response():
    fleet = Fleet("p d")
    feedback = Feedback(fleet.place(0, prompt_bytes=2000), lambda: 1.0)
    feedback.note_prefill(b'{"usage":{"input_tokens":8,"cache_creation_input_tokens":32,"cache_read_input_tokens":960}}')
    assert fleet.place(0, prompt_bytes=4000).num_tokens == 2000


def test_auto_placement_alternates_between_instances_until_it_has_latency_estimates():
    fleet = Fleet("p1 p2 d", create_policy(Placement.AUTO))
    assert [fleet.choose().pair.prefill.name for _ in range(40)] == ["p1", "p2"] * 20
    assert fleet.train(lambda sender, _: BANDWIDTH / (4 if sender == "p1" else 1)).count_choices() == {"p2-d": 40}


@pytest.mark.parametrize(("objective", "needs_handoff", "pair"), [(0, False, "p-d"), (0.1, False, "d-d"), (0.1, True, "p-d")])
def test_auto_placement_prefills_on_the_decode_instance_only_under_a_tpot_objective(objective, needs_handoff, pair):
    fleet = Fleet("p d", create_policy(Placement.AUTO, "", objective)).train()
    fleet.registry.records["p"].backlog.prefills.busy_until += 1000
    assert fleet.count_choices(needs_handoff=needs_handoff) == {pair: 40}
    assert fleet.choose(aggregated=True).pair.key == ("d", "d")


def test_non_streaming_prefill_on_a_decode_instance_stops_counting_as_queued_after_its_predicted_duration():
    fleet = Fleet("p d").train()
    assert fleet.place(streams=False).pair.is_aggregated
    fleet.now += 30
    assert fleet.choose(aggregated=True).prediction.plan.queue == 0


@pytest.mark.parametrize(("bandwidth", "num_uncached"), [(BANDWIDTH, 2000), (BANDWIDTH / 20, 8000)])
def test_stored_prefix_is_fetched_only_over_a_fast_link(bandwidth, num_uncached):
    fleet = Fleet("p d").train(lambda *_: bandwidth)
    flight = fleet.choose(stored_ratios={"d": 0.75}, needs_handoff=True)
    assert (flight.fetch, flight.prediction.uncached_tokens) == (num_uncached < 8000, num_uncached)
    assert fleet.choose(stored_ratios={"d": 0.75}, fetchers=(), needs_handoff=True).prediction.uncached_tokens == 8000


def test_new_prefix_avoids_a_recently_busy_instance_whose_queue_is_empty():
    fleet = Fleet("p1 p2 d1", LeastCost(prefills_on_decodes=False)).train()
    for _ in range(3):
        fleet.now += 100
        flight = fleet.place(hit_ratios={"p1": 0.4})
        fleet.now += flight.prediction.plan.compute
        flight.prefill_done(fleet.now)
        flight.finish(fleet.now)
        assert (flight.pair.key, fleet.choose(num_tokens=500).pair.key) == (("p1", "d1"), ("p2", "d1"))
        assert fleet.choose(num_tokens=500, hit_ratios={"p1": 0.4}).pair.key == ("p1", "d1")
    fleet.scheduler.network.health = LinkHealth({"p2": 0.3}, {})
    assert fleet.choose(num_tokens=500).pair.key == ("p1", "d1")


def test_scheduler_learns_to_discount_predicted_cache_hits_that_engines_do_not_deliver():
    hits = {"p": 0.9, "d": 0.9}
    prediction = Fleet("p d").train(hit_ratios=hits).choose(hit_ratios=hits, needs_handoff=True).prediction
    assert (prediction.uncached_tokens, prediction.wire) == pytest.approx((8000, 8000 * KV_BYTES / BANDWIDTH), rel=0.01)


def test_placement_breaks_ties_randomly_and_counts_the_load_from_other_routers():
    fleet = Fleet("p1 p2 d1 d2")
    assert len(fleet.count_choices()) == 4
    for name in ("p1", "d2"):
        fleet.scheduler.report_engine_load(name, 20, 0)
    assert set(fleet.count_choices()) == {"p2-d1"}


@pytest.mark.parametrize("seed", range(4))
def test_request_events_in_any_order_keep_latency_predictions_finite_and_leave_no_load_behind(seed):
    fleet = Fleet("p1 p2 d1 d2")
    rng = Random(seed)
    flights = []
    for _ in range(300):
        sizes = rng.choices((0, 1, 900, 10**9 - 1), k=3)
        flags = {"streams": rng.random() < 0.5, "needs_handoff": rng.random() < 0.5}
        flights.append(fleet.place(sizes[0], hit_ratios={"d1": 1, "p1": 1}, stored_ratios={"p2": rng.random()}, **flags))
        assert 0 <= flights[-1].prediction.ttft + flights[-1].prediction.tpot < math.inf
        times = rng.choices((0, 1e-9, 5, -1, math.nan, math.inf), k=2)
        reports = {"prefill_done": sizes[1:], "transfer_done": (*sizes[1:], *times), "first_token": (), "finish": sizes[2:]}
        for name in rng.choices(list(reports), k=6):
            fleet.now += rng.choice((0, 0, 1e-6, 1, 1e4))
            getattr(rng.choice(flights[-2:]), name)(fleet.now, *reports[name])
    for flight in flights:
        flight.finish(fleet.now)
    for each in fleet.registry.records.values():
        decodes = each.backlog.decodes
        assert (each.load, each.backlog.prefills.num_prefills, decodes.num_decodes, decodes.decode_tokens) == (0, 0, 0, 0)
        assert not each.backlog.decodes.streams
    assert not any(link.open for links in fleet.scheduler.network._nics.values() for link in links)


@pytest.mark.parametrize(
    "choose",
    [
        lambda _: 1 / 0,
        lambda _: "p",
        lambda _: Choice("p", "d"),
        lambda each: each.decodes.clear(),
        lambda each: Choice(each.decodes[0], each.prefills[0]),
        lambda each: Choice(each.decodes[0], each.decodes[0]),
        lambda each: Choice(each.prefills[0], each.decodes[0], cost="low"),
    ],
)
def test_faulty_placement_plugin_falls_back_and_is_logged_once(choose, caplog):
    assert Fleet("p d", guard(choose)).count_choices(needs_handoff=True) == {"p-d": 40}
    assert len(caplog.records) == 1


def test_placement_plugin_is_still_used_if_its_observe_hook_raises():
    policy = guard(lambda each: Choice(each.decodes[0], each.decodes[0]), observe=lambda *_: 1 / 0)
    assert Fleet("p d", policy).count_choices() == {"d-d": 40}


def test_documented_plugin_loads_from_its_entry_point(tmp_path, monkeypatch, pytestconfig):
    manual = (pytestconfig.rootpath / "docs/operate/scheduling.md").read_text()
    (tmp_path / "same_rack.py").write_text(manual.partition("```python\n")[2].partition("```")[0])
    (info := tmp_path / "same_rack-1.dist-info").mkdir()
    (info / "entry_points.txt").write_text("[kvferry.placement]\nsame-rack = same_rack:SameRack\nbroken = builtins:object\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert Fleet("p1 p2 d2 d3", create_policy(Placement.PREFIX, "same-rack")).count_choices() == {"p2-d2": 40}
    for name, message in (("absent", "broken, same-rack"), ("broken", "choose")):
        with pytest.raises(ConfigError, match=message):
            create_policy(Placement.PREFIX, name)


def test_inline_media_does_not_count_as_text():
    assert measure_prompt({"prompt": [1, 2, 3]}) == (3, 0)
    for part in ({"image_url": {"url": "data:image/png;base64," + "A" * 10**6}}, {"input_audio": {"data": "A" * 10**6}}):
        assert 14_000 < measure_prompt({"messages": [{"content": [part, {"text": "a" * 10_000}]}]})[1] < 14_200


@each_policy
def test_scheduling_dry_runs_spread_over_prefill_instances_without_counting_as_load(policy):
    fleet = Fleet("p1 p2 p3 d1", policy)
    plans = []
    for _ in range(3):
        plans.append(fleet.scheduler.preview(Demand("m", engine=VLLM, prompt_tokens=8000), plans, 0.0, fleet.rng)[0])
    assert {plan.record.instance.name for plan in plans} == {"p1", "p2", "p3"}
    assert {(each.load, each.backlog.prefills.busy_until) for each in fleet.registry.records.values()} == {(0, -math.inf)}


@each_policy
def test_instance_that_prefetched_the_prefix_wins_among_equal_cache_hits_unless_it_is_busy(policy):
    fleet = Fleet("p1 p2 p3 p4 p5 p6 p7 d1", policy)
    hits = {f"p{n}": 0.5 for n in range(1, 8)}
    fields = {"hit_ratios": hits, "stored_ratios": hits, "prefetched_at": "p7"}
    assert fleet.count_choices(**fields) == {"p7-d1": 40}
    assert len({fleet.place(**fields).pair.key for _ in range(4)}) > 1
