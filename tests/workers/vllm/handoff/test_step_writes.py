"""When a cached prefix may be read, in the cases that sim-vllm seldom or never draws."""

from types import SimpleNamespace

import pytest

from kvferry.workers.vllm.compat.runtime import watch_unmapping
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.handoff.chunks import StagingPlanner
from kvferry.workers.vllm.handoff.step_writes import StepWrites
from kvferry.workers.vllm.metadata import StepPlan

PROMPT = "abcdefghijklmnopqr"


def make_request(text, num_computed):
    """Return a request with a token per letter, in blocks of four."""
    hashes = [text[:end] for end in range(4, len(text) + 1, 4)]
    sizes = {"num_tokens": len(text), "num_prompt_tokens": len(text), "num_computed_tokens": num_computed}
    return SimpleNamespace(block_hashes=hashes, num_preemptions=0, **sizes)


def make_step(num_tokens, **fields):
    return SimpleNamespace(num_scheduled_tokens={"r": num_tokens}, total_num_scheduled_tokens=num_tokens, **fields)


def count_after(other, num_tokens, *, follows_all_steps=True, **fields):
    """Return what is final of 16 cached tokens, if ``other`` ran in the previous step that computes."""
    writes = StepWrites(4, follows_all_steps=follows_all_steps)
    request = make_request(PROMPT, 16)
    writes.note_step(make_step(num_tokens), {"r": other}, has_prefills=False)
    writes.note_step(make_step(0), {}, has_prefills=True)
    writes.note_step(make_step(2, **fields), {"r": request}, has_prefills=True)
    return writes.count_written(request)


@pytest.mark.parametrize(
    ("text", "num_computed", "num_tokens", "expected"),
    [
        pytest.param("another prompt", 0, 14, 16, id="unrelated"),
        pytest.param("abcdefghXXXXX", 8, 5, 16, id="branches off"),
        pytest.param(PROMPT, 8, 10, 8, id="same tokens"),
        pytest.param(PROMPT[:15], 15, 1, 14, id="its token is still being sampled"),
        pytest.param(PROMPT[:11], 14, 4, 10, id="its drafts may be rejected"),
        pytest.param(PROMPT[:3], 3, 1, 2, id="no hash yet"),
    ],
)
def test_cached_prefix_is_readable_up_to_the_first_block_that_a_running_step_may_write(text, num_computed, num_tokens, expected):
    assert count_after(make_request(text, num_computed), num_tokens) == (expected, 16)


def test_cached_prefix_is_not_sent_early_if_a_running_engine_step_might_still_write_it():
    assert count_after(make_request("other", 0), 5, follows_all_steps=False) == (0, 16)


def test_cached_prefix_is_not_read_during_a_step_in_which_another_connector_loads_kv():
    assert count_after(make_request("other", 0), 5, has_sync_kv_loads=True) == (0, 0)


@pytest.mark.parametrize(("num_computed", "abandoned"), [(12, ()), (4, ("r",))])
def test_handoff_is_abandoned_if_vllm_recomputes_tokens_already_planned_for_sending(num_computed, abandoned):
    planner = StagingPlanner(None, Groups(4), 1, is_staged=False)
    request = make_request(PROMPT, 8)
    step = make_step(4, kv_connector_block_state=SimpleNamespace(get_block_ids=lambda _: [range(1, 6)]))
    planner.extend(StepPlan(), step, {"r": ("r", request)})
    request.num_computed_tokens = num_computed
    assert planner.extend(StepPlan(), step, {"r": ("r", request)}).abandoned == abandoned


def test_kv_reads_stop_before_vllm_sleeps_or_discards_its_cache():
    calls = []
    worker = SimpleNamespace(sleep=lambda level: calls.append(f"level {level}"), discard=calls.append)
    watch_unmapping(worker, lambda: calls.append("stop"))
    worker.sleep(level=1)
    worker.discard(("weights",))
    worker.discard(tags=("kv_cache",))
    assert calls == ["stop", "level 1", ("weights",), "stop", ("kv_cache",)]
