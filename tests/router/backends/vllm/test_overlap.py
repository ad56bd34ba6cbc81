"""When a decode request is sent ahead of its prefill response, and with which transfer parameters."""

import pytest

from kvferry.router.backends.vllm.overlap import Obstacle, Overlap, Route, is_at
from kvferry.router.scheduling.history import RoutingHistory, hash_prefixes
from tests.router.scheduling.modelled_fleet import Fleet

PLACE = {
    "remote_engine_id": "e",
    "remote_host": "h",
    "remote_port": 1,
    "remote_other_ranks": [],
    "tp_size": 1,
}
RESPONSE = {**PLACE, "remote_request_id": "r", "remote_block_ids": [3]}


def create_overlap(response=RESPONSE, **options):
    overlap = Overlap(**options)
    overlap.note_response("p0", response)
    return overlap


def test_decode_dispatch_waits_for_the_prefill_to_start_only_on_a_busy_instance():
    fleet = Fleet("p0 d0")
    overlap = create_overlap()
    assert [overlap.plan(fleet.place(), "t", 0).awaits_start for _ in range(3)] == [False, True, True]


def test_requests_of_other_routers_make_an_instance_busy():
    fleet = Fleet("p0 d0")
    fleet.scheduler.report_engine_load("p0", 1, 0)
    assert create_overlap().plan(fleet.place(), "t", 0).awaits_start


@pytest.mark.parametrize("num_bytes", range(2_000_000, 2_300_000, 50_000))
def test_next_turn_of_a_long_conversation_is_dispatched_at_once_without_a_lookup(num_bytes):
    history = RoutingHistory()
    history.record(hash_prefixes("m", bytes(num_bytes)), ("p0", "d0"))
    hit_ratios = history.match(hash_prefixes("m", bytes(num_bytes + 500)))
    flight = Fleet("p0 d0").place(0, prompt_bytes=num_bytes + 500, hit_ratios=hit_ratios)
    assert create_overlap().plan(flight, "t", 0).delay == 0


def test_decode_is_dispatched_only_for_the_last_seconds_of_a_long_prefill():
    fleet = Fleet("p0 d0")
    overlap = create_overlap()
    assert overlap.plan(fleet.place(8000), "t", 0).delay == 0
    flight = fleet.place(500_000)
    assert flight.prediction.plan.compute - overlap.plan(flight, "t", 0).delay == pytest.approx(10)


def test_overlap_is_long_enough_for_a_slow_transfer():
    flight = Fleet("p0 d0").place(500_000)
    flight.prediction = flight.prediction._replace(plan=flight.prediction.plan._replace(compute=60), wire=21)
    assert 0 < create_overlap().plan(flight, "t", 0).delay <= 60 - 21


@pytest.mark.parametrize(
    ("capacity", "usage", "expected"),
    [(50_000, 0.0, 3), (50_000, 0.5, 1), (50_000, 0.9, 0), (0, 0.0, 1)],
    ids=["empty", "half full", "nearly full", "unknown size"],
)
def test_decode_requests_dispatched_during_prefill_reserve_at_most_half_of_the_free_kv_blocks(capacity, usage, expected):
    fleet = Fleet("p0 d0")
    overlap = create_overlap()
    fleet.scheduler.report_engine_load("d0", 0, 0, capacity)
    for _ in range(2):
        flights = [fleet.place(8000) for _ in range(5)]
        assert sum(overlap.reserve(each, usage) for each in flights) == expected
        for flight in flights:
            overlap.release(flight)


def test_router_predicts_kv_transfer_params_only_after_a_prefill_instance_repeats_its_address():
    overlap = Overlap()
    assert overlap.predict_params("a", "mine") is None
    for engine, port in (("e", 1), ("e", 2), ("restarted", 2)):
        overlap.note_response("a", {**RESPONSE, "remote_engine_id": engine, "remote_port": port})
    assert overlap.predict_params("a", "mine") is None, "one URL may have several engines behind it"
    overlap.note_response("a", {**RESPONSE, "remote_port": 2})
    params = overlap.predict_params("a", "mine")
    assert is_at(params, {**RESPONSE, "remote_port": 2})
    assert not is_at(params, RESPONSE)
    transfer = {"do_remote_prefill": True, "do_remote_decode": False, "transfer_id": "mine", "remote_request_id": "mine"}
    assert params == {**PLACE, "remote_port": 2, **transfer, "remote_prefill_cached_tokens": 0}
    overlap.forget("a")
    assert overlap.predict_params("a", "mine") is None


def decide(overlap, *route):
    return overlap.decide(Fleet("p0 d0").place(), "t", 0, Route(*route))


def test_decode_is_not_dispatched_early_for_twenty_responses_after_the_prefill_address_changes():
    overlap = create_overlap()
    for port in (2, *[1] * 20):
        overlap.note_response("p0", RESPONSE | {"remote_port": port})
    assert decide(overlap) is Obstacle.ADDRESS_CHANGED


def test_overlapping_decode_with_prefill_is_decided_separately_for_each_prefill_dp_rank():
    overlap = create_overlap(RESPONSE | {"remote_dp_rank": 4})
    assert decide(overlap, "/chat") is Obstacle.UNKNOWN_RANK
    assert decide(overlap, "/chat", 5) is Obstacle.NEW_ENGINE
    other = RESPONSE | {"remote_dp_rank": 5, "remote_host": "other"}
    overlap.note_response("p0", other, Route("/responses", 4))
    assert decide(overlap, "/responses", 4) is Obstacle.UNKNOWN_RANK
    assert is_at(decide(overlap, "/chat", 5).params, other)
    assert decide(overlap, "/chat", 4).params["remote_host"] == "h"
    assert [decide(overlap, "/chat", 4, num_requests).awaits_start for num_requests in (1, 2)] == [False, True]


def test_prefill_and_decode_are_not_dispatched_concurrently_with_a_non_kvferry_connector():
    overlap = create_overlap()
    overlap.note_response("p0", {"remote_host": "h", "remote_port": 1})
    assert overlap.plan(Fleet("p0 d0").place(), "t", 0) is None


def test_decode_is_not_dispatched_early_if_it_needs_kv_checksums_from_the_prefill_response():
    response = RESPONSE | {"kv_checksums": "AAAA"}
    assert create_overlap(response).predict_params("p0", "t") is None
    assert "kv_checksums" not in create_overlap(response | {"sends_checksums": True}).predict_params("p0", "t")
