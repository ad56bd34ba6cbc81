"""How long blocks take, as far as the latest tell."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.kvstore.daemon.tiers.costs import READ_OVERHEAD_SECONDS, CostModel
from kvferry.types import Incarnation, NodeAddress, NodeId, OwnerId

SECONDS = st.floats(1e-5, 1.0)
WORKER = OwnerId("r/prefill")
PEER, OTHER = (NodeAddress(NodeId(name), Incarnation("1")) for name in "ab")


def pace(computing: float, reading: float) -> CostModel:
    """Of one who has long seen blocks take so many seconds each."""
    made = CostModel()
    for _ in range(100):
        made.begin(WORKER, 5.0)
        made.computed(WORKER, 10, 5.0 + 10 * computing)
        made.read(PEER, 10, READ_OVERHEAD_SECONDS + 10 * reading)
    return made


@given(computing=SECONDS, reading=SECONDS)
def test_compute_and_peer_read_speed_estimates_converge_to_the_observed_rates(computing: float, reading: float) -> None:
    made = pace(computing, reading)
    assert made.computing() == pytest.approx(computing)
    assert made.reading(PEER) == pytest.approx(reading)


def test_slow_peer_is_eventually_tried_again() -> None:
    slow = pace(computing=0.01, reading=0.1)
    for _ in range(200):
        slow.passed_over(PEER)
    assert slow.reading(PEER) < slow.computing()


def test_read_time_is_estimated_per_peer_and_old_peers_are_forgotten() -> None:
    slow = pace(computing=0.01, reading=0.1)
    slow.passed_over(OTHER)
    assert slow.reading(OTHER) == 0
    for number in range(1000):
        slow.read(NodeAddress(NodeId(str(number)), Incarnation("1")), 1, 0.0)
    assert slow.reading(PEER) == 0


def test_blocks_filled_during_decode_do_not_affect_the_prefill_time_estimate() -> None:
    made = pace(computing=0.01, reading=0.0)
    before = made.computing()
    made.begin(WORKER, 0.0)
    made.computed(WORKER, 1, 0.01)
    made.computed(WORKER, 1, 50.0)
    made.begin(WORKER, 50.0)
    made.forget(WORKER)
    made.computed(WORKER, 1, 100.0)
    assert made.computing() == pytest.approx(before)


def test_queued_prefill_does_not_affect_the_compute_estimate() -> None:
    made = CostModel()
    other = OwnerId("s/prefill")
    made.begin(WORKER, 0.0)
    made.begin(other, 0.0)
    made.computed(WORKER, 10, 1.0)
    made.computed(other, 10, 4.0)
    assert made.computing() == pytest.approx(0.1)
    made.begin(other, 4.0)
    made.computed(other, 10, 9.0)
    assert made.computing() > 0.1, "it had the engine for itself"


def test_prefill_interrupted_by_a_worker_disconnect_does_not_affect_the_prefill_time_estimate() -> None:
    made = pace(computing=0.01, reading=0.0)
    made.begin(WORKER, 5.1)
    made.worker_left()
    made.computed(WORKER, 1, 100.0)
    assert made.computing() == pytest.approx(0.01)
