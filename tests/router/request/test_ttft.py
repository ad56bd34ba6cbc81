"""The stages of TTFT, their totals for the dashboard, and the slow paths."""

import math
import random
import re
from collections import Counter
from types import SimpleNamespace

import pytest

from kvferry.common.metrics import TABLE, Metrics
from kvferry.common.protocol.generation import REFERENCE
from kvferry.common.protocol.timing import TokenizeTime
from kvferry.handoff import HandoffReport
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.admin.series import TimeSeries
from kvferry.router.admin.slow_paths import HARMLESS_CAUSES, SLOW_PATHS, SlowPathReader
from kvferry.router.backends.proxy.openings import has_token
from kvferry.router.fleet.instances import SGLANG, VLLM, Instance, KvFormat, Pair
from kvferry.router.request.timeline import Timeline
from kvferry.router.request.ttft import TtftStage, split_ttft
from kvferry.types import Path, Role
from kvferry.workers.vllm.messages.first_token import TokenOutcome


def split(engine, calls, first_token_at, transfer=None):
    """``calls`` has each span's name, start, end and time to tokenize. ``transfer`` is the time on the wire and its tail."""
    timeline = Timeline()
    for name, start, end, tokenize_seconds in calls:
        timeline.begin(name, start).end = end
        if tokenize_seconds:
            timeline.note_tokenized(name, start, TokenizeTime(tokenize_seconds, has_fastokens=False))
    pair = Pair(*(Instance(name, Role.BOTH, kv_format=KvFormat(engine=engine)) for name in "pd"))
    report = transfer and HandoffReport("r", None, None, Path.TCP, 1, 1, 1, *transfer)
    return split_ttft(timeline, 0, first_token_at, pair, report)


PREFILL = ("prefill", 10, 70, 20)
# Each has the seconds of retry, tokenize, prefill, transfer and decode. The first token comes at 100.
CASES = {
    "concurrent": (VLLM, [PREFILL, ("decode", 11, 200, 20)], (0, 20, 40, 4, 26)),
    "sequential": (VLLM, [PREFILL, ("decode", 70, 200, 15)], (0, 35, 40, 9, 6)),
    "decode tokenizes for longer": (VLLM, [PREFILL, ("decode", 10, 200, 65)], (0, 25, 40, 9, 16)),
    "token before the prefill response": (VLLM, [("prefill", 10, 105, 20), ("decode", 10, 200, 20)], (0, 20, 66, 4, 0)),
    "no prefill response": (VLLM, [("prefill", 10, 200, 0), ("decode", 10, 200, 20)], (0, 20, 66, 4, 0)),
    "engines without the plug-in": (VLLM, [("prefill", 10, 70, 0), ("decode", 70, 200, 0)], (0, 0, 60, 4, 26)),
    "aggregated": (VLLM, [("decode", 10, 200, 20)], (0, 20, 70, 0, 0)),
    "aggregated retry": (VLLM, [PREFILL, ("lookup", 70, 72, 0), ("decode", 75, 200, 5)], (65, 5, 20, 0, 0)),
    "later failover": (
        VLLM,
        [PREFILL, ("decode", 11, 120, 20), ("failover", 100, 150, 0), ("lookup", 120, 121, 0), ("decode", 121, 200, 9)],
        (0, 20, 40, 0, 30),
    ),
    "SGLang": (SGLANG, [PREFILL, ("decode", 10, 200, 25)], (0, 25, 31, 4, 30)),
    "reference": (REFERENCE, [("prefill", 10, 70, 0), ("decode", 10, 200, 0)], (0, 0, 56, 4, 30)),
}


@pytest.mark.parametrize(("engine", "calls", "expected"), CASES.values(), ids=CASES)
def test_ttft_stages_follow_the_critical_path(engine, calls, expected):
    stages = split(engine, [("lookup", 1, 3, 0), *calls], 100, transfer=(9, 4))
    assert stages.pop(TtftStage.LINK_QUEUE) == 0
    assert tuple(stages.values()) == (1, 2, 7, *expected)


@pytest.mark.parametrize(("engine", "prefill_end", "decode_start"), [(VLLM, 5, 0), (VLLM, 5, 5), (SGLANG, 99, 0)])
def test_wait_for_other_handoffs_is_a_stage_of_its_own(engine, prefill_end, decode_start):
    stages = split(engine, [("prefill", 0, prefill_end, 0), ("decode", decode_start, 200, 0)], 100, transfer=(2, 2, "", 92))
    assert {stage: each for stage, each in stages.items() if each} == {"prefill": 5, "link_queue": 92, "transfer": 2, "decode": 1}


def test_ttft_stages_sum_to_the_ttft_even_if_instances_report_invalid_timings(run_seed):
    rng = random.Random(run_seed)

    def draw_seconds():
        return rng.choice((0, rng.random(), rng.random(), 1e5, math.inf))

    for _ in range(2000):
        calls = []
        for start in sorted(rng.random() for _ in range(rng.randint(0, 8))):
            name = rng.choice(("lookup", "prefill", "decode", "failover"))
            calls.append((name, start, start + draw_seconds(), draw_seconds()))
        ttft = rng.random()
        transfer = rng.choice((None, (draw_seconds(), draw_seconds()), (-1, math.nan)))
        stages = split(rng.choice((VLLM, SGLANG, REFERENCE)), calls, ttft, transfer)
        assert min(stages.values()) >= 0
        assert math.isclose(sum(stages.values()), ttft)


@pytest.mark.parametrize("value", ["", "nan default", "-1.0 default", "1e999 default", "0.5"])
def test_malformed_tokenize_time_header_is_ignored(value):
    assert TokenizeTime.decode(value) is None


@pytest.mark.parametrize(
    ("delta", "expected"),
    [
        (b'{"role":"assistant","content":""}', False),
        (b'{"reasoning_content": null, "role": "assistant", "content": "", "tool_calls": []}', False),
        (b'{"role":"assistant","content":"a"}', True),
        (b'{"role":"assistant","content":null,"tool_calls":[{"index":0}]}', True),
        (rb'{"content":"\"delta\":{\"role\":\"assistant\"}"}', True),
        (b"{}", True),
    ],
)
def test_streamed_delta_counts_as_a_token_unless_it_has_only_a_role(delta, expected):
    assert has_token(b'data: {"choices":[{"delta":%b}]}\n\n' % delta) is expected


def build_request(time, tokenize_seconds, prefill_seconds, *, lacks_fastokens=True):
    request = FinishedRequest("r", time, 0, 1, "", "", "", "ok", ttft=tokenize_seconds + prefill_seconds, tpot=0.02)
    request.ttft_stages = {TtftStage.TOKENIZE: tokenize_seconds, TtftStage.PREFILL: prefill_seconds}
    request.timeline.lacks_fastokens = lacks_fastokens
    return request


def test_latency_series_of_two_routers_add_up_to_those_of_one_router_with_all_requests():
    routers = [TimeSeries(started=990), TimeSeries(started=998)]
    single = TimeSeries(started=990)
    for index in range(30):
        request = build_request(1000 + index, index / 8, 0.5)
        routers[index % 3 > 0].add(request)
        single.add(request)
    samples = [each.sample(900, now=1040).samples for each in (*routers, single)]
    for first, second, whole in zip(*samples, strict=True):
        parts = [first.latency, second.latency]
        assert first.time == second.time
        assert sum(each.ttft.count for each in parts) == whole.latency.ttft.count
        assert sum(sum(each.ttft_stage_seconds.values()) for each in parts) == whole.latency.ttft.sum_seconds
        for key, count in whole.latency.ttft.buckets.items():
            assert sum(each.ttft.buckets.get(key, 0) for each in parts) == count
    assert single.sample(900, now=1040).latency.tpot.count == 30


@pytest.mark.parametrize(
    ("num_requests", "tokenize_seconds", "prefill_seconds", "lacks_fastokens", "num_advice"),
    [(9, 0.3, 0.2, True, 1), (9, 0.3, 0.2, False, 0), (9, 0.3, 2, True, 0), (9, 0.003, 0.002, True, 0), (1, 3, 0.2, True, 0)],
)
def test_fastokens_tokenizer_is_recommended_only_if_it_would_cut_ttft(
    num_requests, tokenize_seconds, prefill_seconds, lacks_fastokens, num_advice
):
    series = TimeSeries(started=1000)
    for _ in range(num_requests):
        series.add(build_request(1000, tokenize_seconds, prefill_seconds, lacks_fastokens=lacks_fastokens))
    assert len(series.sample(0, now=1009).advice) == num_advice


def test_slow_path_counts_cover_only_the_requested_time_window():
    series = TimeSeries(started=0)
    metrics = Metrics()
    reader = SlowPathReader(metrics, {})
    for now, count in ((10, 5), (1000, 2), (1001, 0)):
        metrics.counter("exact_routing_fallbacks").labels("media").inc(count)
        metrics.counter("undivided_requests").labels("local_prefill").inc()
        series.add_slow_paths(reader.take_new(), now)
    for window, expected in ((300, 2), (3600, 7)):
        assert [(each.cause, each.num_requests) for each in series.sample(window, now=1002).slow_paths] == [("media", expected)]


def test_engine_counter_deltas_start_at_the_first_scrape_and_handle_counter_resets():
    monitor = SimpleNamespace(first_tokens=None)
    reader = SlowPathReader(Metrics(), {"d": monitor})
    assert not reader.take_new()
    for num_fast, num_slow, expected in ((900, 50, 0), (950, 53, 3), (950, 53, 0), (1, 60, 60)):
        monitor.first_tokens = Counter(prefill=num_fast, seed=num_slow)
        assert reader.take_new().total() == expected


@pytest.mark.parametrize("name", SLOW_PATHS)
def test_every_cause_label_of_the_slow_path_metrics_has_an_explanation_or_is_listed_as_harmless(name):
    if name.startswith("vllm:"):
        causes = set(TokenOutcome)
    else:
        [metric] = [each for each in TABLE if each.name == name]
        causes = set(re.split(r", | or ", metric.help.partition("by cause: ")[2].partition(".")[0]))
    assert causes <= {*SLOW_PATHS[name].causes, *HARMLESS_CAUSES}
