"""Reading traces with their lengths. tests/kvferry/bench/test_traces.py covers encodings and compression."""

import json

import pytest

from kvferry.errors import InvalidRequestError
from kvferry.sim.config import PlanConfig
from kvferry.sim.inputs import load_workload
from kvferry.sim.traces import load_timed_trace
from kvferry.sim.workload import convert_trace

HEADER = "TIMESTAMP,ContextTokens,GeneratedTokens\n"
CSV = HEADER + "2024-03-01 10:00:00.2500000,1200,7\n2024-03-01 10:00:01.7500000,600,0\n"
JSONL = (
    '{"timestamp": 500, "input_length": 1200, "output_length": 7, "hash_ids": [1, 2, 3]}\n'
    '{"timestamp": 2000, "input_length": 600, "output_length": 1, "hash_ids": [1, 4]}\n'
)


@pytest.fixture
def read(tmp_path):
    def run(text, **limits):
        (tmp_path / "trace").write_text(text)
        requests, _ = load_timed_trace(tmp_path / "trace", block_tokens=512, **limits)
        return convert_trace(requests, 512)

    return run


@pytest.mark.parametrize(
    "text",
    [
        JSONL,
        JSONL.replace("hash_ids", "other").replace("1200", '"1200"'),
        CSV,
        f"My trace\n\n{CSV},,\n{HEADER}",
        CSV.replace(",", ";").replace(".", ",").replace("1200", "1.200"),
        CSV.replace(",", "\t").replace("ContextTokens", "context_tokens"),
        CSV.replace("1200", '"1,200"').replace("600", "600.0"),
        CSV.replace(" 10:00:01.7500000", "T12:00:01.75+02:00"),
    ],
)
def test_alternative_trace_formats_parse_to_the_same_requests(text, read):
    assert [(each.seconds, each.num_prompt_tokens, each.num_output_tokens) for each in read(text)] == [
        (0, 1200, 7),
        (1.5, 600, 1),
    ]


def test_trace_requests_get_prefix_cache_keys_only_for_full_blocks(read):
    first, second = read(JSONL)
    assert (len(first.keys), second.keys) == (2, first.keys[:1])


def test_trace_reading_stops_at_the_request_limit(read):
    assert len(read(CSV + "malformed", max_requests=2)) == 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (CSV.replace("GeneratedTokens", "Other"), "columns: GeneratedTokens"),
        (CSV.replace("1200", "1,200"), "line 2.*4 fields"),
        (CSV.replace("1200", "12.000"), "line 2.*ambiguous"),
        (CSV.replace("600", "-6"), "line 3.*ContextTokens must be a whole number"),
        (CSV.replace("2024-03-01", "03/01/2024"), "line 2.*ISO 8601"),
        (JSONL.replace("600", "32"), "line 2.*--block-tokens"),
        (JSONL.replace("600", "1e12"), "line 2.*input_length must be"),
        (JSONL.replace("output_length", "other"), "line 1.*output_length is missing"),
    ],
)
def test_error_for_a_malformed_trace_names_the_line_and_the_cause(text, message, read):
    with pytest.raises(InvalidRequestError, match=message):
        read(text)


def write_times(timestamps):
    return "\n".join(json.dumps({"timestamp": each, "input_length": 9, "output_length": 9}) for each in timestamps)


@pytest.mark.parametrize(
    ("start", "step", "unit"),
    [
        (0, 250, "ms"),
        (0.5, 250, "ms"),
        (3, 0.25, "s"),
        (1_750_000_000, 0.25, "s"),
        (1_750_000_000 * 10**3, 250, "ms"),
        (1_750_000_000 * 10**6, 250 * 10**3, "us"),
        (1_750_000_000 * 10**9, 250 * 10**6, "ns"),
    ],
)
def test_unit_of_the_timestamps_is_detected(start, step, unit, read, tmp_path):
    requests = read(write_times(start + step * n for n in range(40)))
    assert [each.seconds for each in requests] == pytest.approx([0.25 * n for n in range(40)], abs=1e-5)
    _, timing = load_timed_trace(tmp_path / "trace", block_tokens=512)
    assert timing.unit == unit


@pytest.mark.parametrize(("step", "unit", "seconds"), [(1, "s", 1), (0.25, "ms", 0.00025), (250_000, "us", 0.25)])
def test_doubtful_unit_causes_a_warning_until_it_is_given(step, unit, seconds, tmp_path, caplog):
    path = tmp_path / "trace"
    path.write_text(write_times(step * n for n in range(40)))
    [requests] = load_workload(PlanConfig(trace=path, trace_time_unit=unit), 1, 40).windows
    assert requests[1].seconds == pytest.approx(seconds)
    assert not caplog.text
    load_workload(PlanConfig(trace=path), 1, 40)
    assert "Set --trace-time-unit" in caplog.text


def test_microseconds_that_look_like_unix_seconds_cause_a_warning(tmp_path, caplog):
    path = tmp_path / "trace"
    path.write_text(write_times(1_800_000_000 + 250_000 * n for n in range(40)))
    load_workload(PlanConfig(trace=path), 1, 40)
    assert "read as seconds, which gives only 4e-06 requests per second" in caplog.text


def test_trace_that_mixes_units_is_refused(read):
    with pytest.raises(InvalidRequestError, match="1750000000 is a Unix time in seconds, but 1750000001000 is not"):
        read(write_times([1_750_000_000, 1_750_000_001_000]))
