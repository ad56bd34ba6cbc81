"""The steps and adapter slots that the router reads from SGLang."""

import math

import pytest

from kvferry.common.protocol.steps import StepTotals
from kvferry.router.backends.sglang.step_reports import StepReports, read_max_adapters


def make_load(num_steps, num_sequences, **fields):
    moments = [num_steps, num_sequences, 1e6 * num_steps, 0, 0, 3 * num_sequences]
    return {"num_running_reqs": 2, "num_used_tokens": 200, "decode_moments": moments} | fields


def test_steps_between_checks_get_their_own_class_across_ranks_and_restarts():
    reports = StepReports()
    first = reports.read([make_load(10, 10), make_load(10, 10, dp_rank=1)])
    second = reports.read([make_load(12, 26), make_load(1, 1, dp_rank=1)])
    assert first == {1: StepTotals(20, 20, 20, 2000, 60)}
    assert second == {1: StepTotals(21, 21, 21, 2100, 63), 4: StepTotals(2, 2, 16, 1600, 48)}


def test_prefill_steps_attend_to_the_received_prompts():
    load = make_load(0, 0, total_prefill_steps=2, total_prefill_busy_us=5e5, total_prefill_uncached_tokens=200)
    load |= {"total_received_reqs": 1, "total_received_tokens": 200}
    assert StepReports().read([load]) == {-7: StepTotals(2, 0.5, num_prompt_tokens=200, num_pairs=20000)}


@pytest.mark.parametrize("value", [-1, math.nan, math.inf, 1e200, 10**400, "x", [1]], ids=lambda each: repr(each)[:8])
def test_malformed_values_are_ignored(value):
    reports = StepReports()
    assert reports.read([make_load(1, 1, decode_moments=value), make_load(1, 1, decode_moments=[1, 1, value, 0, 0, 1])]) is None
    assert reports.read([make_load(2, 2)])
    assert read_max_adapters({"enable_lora": True, "max_device_loras": value}) == math.inf


@pytest.mark.parametrize("name", ["max_device_loras", "max_loras_per_batch"])
def test_adapter_slots_have_either_name(name):
    assert read_max_adapters({"enable_lora": True, name: 3}) == 3


def test_warm_up_and_health_checks_do_not_affect_the_prefill_time_per_token():
    reports = StepReports()

    def read(num_steps, num_tokens, seconds):
        totals = {"total_prefill_steps": num_steps, "total_prefill_uncached_tokens": num_tokens}
        reports.read([{"num_running_reqs": 0, "total_prefill_busy_us": seconds * 1e6, **totals}])
        return reports.token_seconds

    assert read(3, 30, 5) == 0
    assert read(4, 1030, 7) == 0.002
    assert read(5, 1031, 8) == 0.002
