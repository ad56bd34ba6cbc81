"""The steps and adapters that the router reads from a vLLM, with and without the connector."""

import json
import math

import pytest

from kvferry.common.protocol.engine_report import EngineReport
from kvferry.common.protocol.steps import StepTotals
from kvferry.router.backends.vllm.step_reports import StepReports
from kvferry.router.estimates.batch import BatchReport


def format_metrics(num_steps, **changes):
    """Describe two ranks, in whose steps of 0.25 s four sequences have gained two tokens each."""
    samples = {
        "iteration_tokens_total_count": num_steps,
        "iteration_tokens_total_sum": 8 * num_steps,
        "generation_tokens_total": 8 * num_steps,
        "time_to_first_token_seconds_count": 4,
        "inter_token_latency_seconds_count": 4 * num_steps,
        "inter_token_latency_seconds_sum": num_steps,
        "num_requests_running": 4,
        "kv_cache_usage_perc": 0.5,
    }
    lines = "".join(f'\nvllm:{name}{{engine="0",model_name="m"}} {value}' for name, value in (samples | changes).items())
    return (lines + lines.replace('"0"', '"1"')).encode()


def read_scrapes(*scrapes):
    reports = StepReports()
    for scrape in scrapes:
        reports.read_metrics(scrape, 1600)
    return reports.extend(BatchReport(0))


def test_older_report_of_another_api_server_is_no_restart():
    reports = StepReports()
    for epoch, num_steps, expected in ((7, 5, 5), (7, 4, 5), (0, 0, 5), (7, 6, 6), (8, 1, 1)):
        reports.read_health(EngineReport(epoch, {1: StepTotals(num_steps, 1, num_steps)}).encode())
        assert reports.extend(BatchReport(0)).steps[1].num_steps == expected
    assert not reports.needed_metrics


@pytest.mark.parametrize("value", [-1, math.nan, math.inf, 1e200, 10**400, "1", None], ids=lambda each: repr(each)[:8])
def test_implausible_report_is_dropped(value):
    for field in StepTotals._fields:
        reports = StepReports()
        steps = StepTotals(1, 1, 1)._replace(**{field: value})
        reports.read_health(json.dumps({"epoch": 1, "steps": {1: steps}}).encode())
        assert not reports.extend(BatchReport(0)).steps


def test_metrics_give_the_decode_steps_of_all_ranks():
    assert read_scrapes(format_metrics(10), format_metrics(20)).steps == {3: StepTotals(20, 5, 80, 8000, 160)}


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"iteration_tokens_total_sum": 900}, id="prefill"),
        pytest.param({"num_requests_running": 5}, id="unfinished prefill"),
        pytest.param({"iteration_tokens_total_count": 1}, id="restart"),
        *({"inter_token_latency_seconds_sum": each} for each in ("NaN", "+Inf", "1e99", "x")),
    ],
)
def test_metrics_that_do_not_time_decode_steps_are_ignored(changes):
    assert read_scrapes(format_metrics(10), format_metrics(20, **changes)).steps is None


def test_latest_series_names_the_adapters():
    line = b'\nvllm:lora_requests_info{max_lora="2",running_lora_adapters="%b",waiting_lora_adapters="%b"} %b'
    batch = read_scrapes(line % (b"a,b", b"c", b"1.8e+09") + line % (b"d", b"", b"1.7e+09"))
    assert batch.max_adapters == 2
    assert batch.adapters == set("abc")


@pytest.mark.parametrize(("num_running", "adapters", "is_full"), [(3, "ab", False), (4, "ab", True), (3, "abc", True)])
def test_deferred_request_waits_for_room_if_the_batch_or_the_adapter_slots_are_full(num_running, adapters, is_full):
    reports = StepReports()
    reports.read_health(EngineReport(1, adapters=frozenset(adapters), max_adapters=2).encode())
    assert reports.extend(BatchReport(num_running, max_size=4, has_queue=True)).is_full == is_full
    assert not reports.extend(BatchReport(num_running, max_size=4)).is_full
