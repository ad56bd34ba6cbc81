"""The workload, sizes and report of ``kvferry bench reuse --engine vllm``, without an engine."""

import json
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from statistics import quantiles
from xml.etree import ElementTree

import pytest

from kvferry.bench.reuse import report
from kvferry.bench.reuse.config import BenchReuseConfig, ReuseSetup
from kvferry.bench.reuse.results import Measurement, Response, summarize
from kvferry.bench.reuse.setups import Memory, build_engine, build_store, plan_memory
from kvferry.bench.reuse.workload import Turn, Workload, draw_workload
from kvferry.cli import main
from kvferry.errors import ConfigError

CONFIG = BenchReuseConfig()
TWO_SESSIONS = Workload((1, 2, 3), (Turn(0, 0, (4,)), Turn(1, 0, (5, 6)), Turn(1, 1, (7, 8, 9)), Turn(0, 1, (10,))), 2)
MEMORY = Memory(token_bytes=1024, cache_tokens=64, store_bytes=3 << 20)


def measure(ttfts, cached=(0, 0, 0, 0), tokens=((1, 2),) * 4):
    return Measurement([Response(*each) for each in zip(ttfts, (4, 5, 10, 6), cached, tokens, strict=True)], 6.0)


SUMMARIES = summarize(
    TWO_SESSIONS,
    {
        "none": measure((1, 3, 5, 7)),
        "kvferry": measure((0.25, 0.75, 1.25, 1.75), cached=(0, 2, 4, 4)),
        "lmcache": measure((2, 0.5, 1, 0.5), tokens=((1, 2), (1, 3), (1, 2), (0, 2))),
    },
)


def test_the_seed_determines_the_sessions():
    assert draw_workload(CONFIG) == draw_workload(CONFIG) != draw_workload(replace(CONFIG, seed=1))


def test_sessions_are_interleaved_and_keep_their_turns_in_order():
    turns = draw_workload(replace(CONFIG, sessions=5, turns=7, tool_tokens=100)).turns
    for session in range(5):
        own = [turn for turn in turns if turn.session == session]
        lengths = [len(turn.tool_result) for turn in own]
        assert [turn.number for turn in own] == list(range(7))
        assert sum(lengths) == pytest.approx(700, abs=4)
        assert max(lengths) > 1.5 * min(lengths)
    assert len(Counter((one.session, other.session) for one, other in pairwise(turns))) > 10
    assert len({turn.tool_result for turn in turns}) == 35


def test_the_working_set_counts_the_system_prompt_once():
    assert (TWO_SESSIONS.num_tokens, TWO_SESSIONS.max_context) == (3 + 6 + 9, 3 + 9)


def test_default_workload_has_four_times_more_kv_than_the_engine_cache_holds_but_fits_in_the_store(tmp_path):
    shape = {"num_hidden_layers": 32, "hidden_size": 4096, "num_attention_heads": 32, "num_key_value_heads": 8}  # Llama 3 8B
    (tmp_path / "config.json").write_text(json.dumps(shape))
    workload = draw_workload(CONFIG)
    memory = plan_memory(replace(CONFIG, dtype="bfloat16"), workload, tmp_path)
    assert memory.token_bytes == 128 << 10
    assert 3.9 < workload.num_tokens / memory.cache_tokens <= 4
    assert memory.cache_tokens >= workload.max_context
    assert workload.num_tokens * memory.token_bytes < 0.8 * memory.store_bytes


def test_peak_token_count_of_open_sessions_excludes_sessions_that_have_ended():
    assert TWO_SESSIONS.max_open_tokens == 3 + 3 + 9


def test_memory_pressure_workload_starts_and_ends_sessions_and_overflows_the_store(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"num_hidden_layers": 32, "hidden_size": 1024, "num_attention_heads": 8}))
    config = replace(CONFIG, pressure=True, sessions=60)
    workload = draw_workload(config)
    for session in range(60):
        numbers = [turn.number for turn in workload.turns if turn.session == session]
        assert numbers == list(range(len(numbers))) != []
    assert 5 * workload.max_context < workload.max_open_tokens < workload.num_tokens / 2
    memory = plan_memory(config, workload, tmp_path)
    assert memory.store_bytes / memory.token_bytes == pytest.approx(workload.max_open_tokens / 3, rel=0.01)
    assert workload.max_context <= memory.cache_tokens < memory.store_bytes / memory.token_bytes


def test_memory_pressure_workload_has_the_expected_distribution_of_pauses_between_turns():
    turns = draw_workload(replace(CONFIG, pressure=True, sessions=300, turns=12, tool_tokens=1)).turns
    times = {(turn.session, turn.number): turn.seconds for turn in turns}
    assert list(times.values()) == sorted(times.values())
    pauses = [seconds - times[session, number - 1] for (session, number), seconds in times.items() if number]
    assert quantiles(pauses) == pytest.approx([10, 16, 35], rel=0.2)
    assert not any(turn.seconds for turn in draw_workload(CONFIG).turns)


def test_a_model_of_unknown_shape_is_refused(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(ConfigError, match="cannot compute the KV size"):
        plan_memory(CONFIG, TWO_SESSIONS, tmp_path)


def test_engines_differ_only_in_their_connector_and_send_no_telemetry(tmp_path):
    engines = [build_engine(build_store(setup, CONFIG, 1 << 30, tmp_path), CONFIG, MEMORY, tmp_path, 1) for setup in ReuseSetup]
    assert len({tuple(each for each in engine.arguments if "--kv-transfer-config" not in each) for engine in engines}) == 1
    assert all(("DO_NOT_TRACK", "1") in engine.environment for engine in engines)


def test_summaries_have_ttft_hit_ratio_and_output_differences():
    none, ours, other = SUMMARIES
    assert (none.ttft_mean, none.ttft_p50, none.ttft_by_turn, none.cpu) == (4, 4, (2, 6), 1.5)
    assert (none.hit_ratio, ours.hit_ratio) == (0, 10 / 25)
    assert [each.num_different for each in SUMMARIES] == [0, 0, 2]
    assert ours.ttft_ratio is None
    assert (none.ttft_ratio.value, none.ttft_ratio.interval) == (0.25, (0.25, 0.25))  # Every pair has this ratio.
    assert other.ttft_ratio.interval[0] < other.ttft_ratio.value == 1 < other.ttft_ratio.interval[1]


def test_benchmark_report_flags_kv_stores_that_changed_the_model_output_or_failed_to_run(capsys):
    results = TWO_SESSIONS, MEMORY, SUMMARIES, {"none": "no store", "mooncake": "a store"}, {"mooncake": "master ended"}
    report.show(*results)
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert "none 4000 4000 6400 6940 0.25 (0.25 to 0.25) 0.0% 1.50 equal" in lines
    assert any(line.startswith("lmcache 1000") and line.endswith("2 differ") for line in lines)
    assert "mooncake: not measured: master ended" in lines
    report.print_json(*results)
    printed = json.loads(capsys.readouterr().out)
    assert [(row["setup"], row["ttft_mean"]) for row in printed["rows"]] == [("none", 4), ("kvferry", 1), ("lmcache", 1)]
    assert printed["failures"] == {"mooncake": "master ended"}


def test_the_plot_labels_each_store(tmp_path):
    report.plot(tmp_path / "reuse.svg", SUMMARIES)
    texts = set(ElementTree.parse(tmp_path / "reuse.svg").getroot().itertext())  # noqa: S314
    assert {"no store", "kvferry", "LMCache", "1.000 s, 40% hits"} <= texts


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--sessions=2", "the longest session does not fit"),
        ("--turns=1", "--turns must be at least 2"),
        ("--plot=/missing/reuse.svg", "cannot write the chart"),
        ("--engine=sglang", "--engine"),
    ],
)
def test_bad_options_are_refused_before_any_engine_starts(flag, message, capsys):
    assert main(["bench", "reuse", "--engine=vllm", flag]) == 2
    assert message in capsys.readouterr().err
