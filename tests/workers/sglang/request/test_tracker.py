"""A scheduler's decisions about a request that has a trail, in orders of events that real instances rarely show."""

import pytest

from kvferry.common.protocol.trails import Computation
from kvferry.workers.sglang.request.tracker import ComputationTracker
from kvferry.workers.sglang.resume.settings import adopt_sampling


def resume(*, is_moved=False, has_stale_kv=False):
    tracker = ComputationTracker(Computation(weights="old", max_tokens=9, has_stale_kv=has_stale_kv), "", 9, is_stream=True)
    assert tracker.check_arrival("old", is_prefill=False)
    tracker.note_kv("old", is_moved=is_moved)
    return tracker


@pytest.mark.parametrize("weights", ["new", ""], ids=["named", "unidentified"])
def test_resumed_request_is_refused_if_the_weights_change_before_its_first_step(weights):
    tracker = resume()
    assert not tracker.check_step(weights)
    assert tracker.take_report().difference == "weights"


def test_kv_stays_stale_after_a_weight_rollback_until_it_is_computed_again():
    tracker = resume()
    assert all(map(tracker.check_step, ("old", "new", "old")))
    assert tracker.take_report().has_stale_kv
    tracker.note_kv("new", is_moved=False)
    assert tracker.take_report() is None
    assert tracker.check_step("new")
    assert not tracker.take_report().has_stale_kv


@pytest.mark.parametrize("is_moved", [True, False])
def test_resumed_request_reports_kv_from_old_weights_only_if_it_was_transferred_instead_of_recomputed(is_moved):
    tracker = resume(is_moved=is_moved, has_stale_kv=True)
    assert tracker.check_step("old")
    assert tracker.report.has_stale_kv == is_moved


def test_resumed_request_adopts_only_well_formed_sampling_settings():
    assert adopt_sampling({"top_k": 5, "n": 1}, {"top_k": 1, "custom_params": {}}) == {"top_k": 1, "n": 1}
    with pytest.raises(ValueError, match="top_k"):
        adopt_sampling({}, {"top_k": 1.5})


def test_report_names_all_versions_behind_the_kv_and_the_tokens():
    tracker = ComputationTracker(None, "", 9, is_stream=True)
    tracker.note_kv("hash step 1", is_moved=False)
    assert all(map(tracker.check_step, ("hash step 2", "hash step 2", "", "hash step 1")))
    assert tracker.take_report().versions == ("step 1", "step 2", "unknown")
