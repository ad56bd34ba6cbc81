"""``kvferry bench turns`` against mock engines. The vLLM and SGLang suites run it against real ones."""

import contextlib
import json
import os
import subprocess
import sys
from collections import Counter

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from tokenizers import Tokenizer, models, pre_tokenizers

from kvferry.bench.turns.affinity import reserve_core
from kvferry.bench.turns.apis import Codec
from kvferry.bench.turns.config import Api, BenchTurnsConfig, DecodeCache, Setup
from kvferry.bench.turns.contender import Contender
from kvferry.bench.turns.counters import find_flaw, parse_counters
from kvferry.bench.turns.cpu import find_parts, read_cpu_by_part
from kvferry.bench.turns.report import Report
from kvferry.bench.turns.results import Case, Pause, Turn, compare_simultaneous, summarize_case
from kvferry.bench.turns.runner import Runner
from kvferry.bench.turns.setups import Deployment, Endpoints
from kvferry.bench.turns.workload import Script
from kvferry.config import Engine

TOKENIZER = Tokenizer(models.WordLevel({"?": 0}, unk_token="?"))  # noqa: S106
TOKENIZER.pre_tokenizer = pre_tokenizers.Whitespace()
CODEC = Codec(Engine.VLLM, "model", TOKENIZER)


class MockSetup:
    """A router and its engines with vLLM's counters. ``faults`` maps the numbers of requests to what goes wrong with them."""

    def __init__(self, setup, order, faults):
        self.setup = setup
        self.order = order
        self.faults = faults
        self.prompts = []
        self.has_prefix = True
        self.sources = {"prefill": Counter(), "decode": Counter()}
        self.app = web.Application()
        self.app.router.add_post("/front/v1/completions", self.complete)
        self.app.router.add_post("/decode/reset_prefix_cache", self.reset)
        self.app.router.add_get("/{role}/metrics", self.report)

    async def complete(self, request):
        prompt = (await request.json())["prompt"]
        self.prompts.append(prompt)
        self.order.append(self.setup)
        fault = self.faults.get(len(self.prompts))
        hits = (len(prompt) - 128) * self.has_prefix
        computed = len(prompt) - hits if fault == "recompute" else 1
        self.has_prefix = True
        self.sources["prefill"].update(local_cache_hit=len(prompt) - 128, local_compute=128)
        self.sources["decode"].update(
            local_cache_hit=hits, local_compute=computed, external_kv_transfer=len(prompt) - hits - computed
        )
        choice = {"text": "a b x" if fault == "corrupt" else "a b c", "finish_reason": None if fault == "break" else "length"}
        return web.Response(text=f"data: {json.dumps({'choices': [choice]})}\n\n")

    async def reset(self, _):
        self.has_prefix = False
        return web.json_response({"success": True})

    async def report(self, request):
        if request.match_info["role"] == "front":
            return web.Response(text=f'kvferry_ttft_stage_seconds_total{{stage="lookup"}} {len(self.prompts) / 4}\n')
        sources = self.sources[request.match_info["role"]]
        lines = [f'vllm:prompt_tokens_by_source_total{{source="{name}"}} {count}\n' for name, count in sources.items()]
        return web.Response(text="".join(lines) + f"vllm:prompt_tokens_total {sources.total()}\n")


async def test_turn_benchmark_interleaves_deployments_and_excludes_turns_that_were_not_disaggregated(capsys, monkeypatch):
    monkeypatch.setattr("kvferry.bench.turns.contender._POLL_SECONDS", 1e-4)
    config = BenchTurnsConfig(apis=(Api.IDS, Api.MESSAGES), cached_tokens=(3000,), new_tokens=128, turns=3, tpot_seconds=0.05)
    faults = {Setup.SINGLE: {}, Setup.KVFERRY: {2: "corrupt"}, Setup.PEER: {3: "recompute", 4: "break"}}
    order = []
    mocks = [MockSetup(setup, order, faults[setup]) for setup in Setup]
    report = Report(config)
    async with contextlib.AsyncExitStack() as stack:
        session = await stack.enter_async_context(aiohttp.ClientSession())
        contenders = []
        for mock in mocks:
            server = await stack.enter_async_context(TestServer(mock.app))
            url = server.make_url("/")
            endpoints = Endpoints(f"{url}front", (f"{url}prefill",), f"{url}decode")
            contenders.append(Contender(mock.setup, endpoints, config, CODEC, session))
        await Runner(config, contenders, Script(TOKENIZER), CODEC).run(report, print)

    single, kvferry, peer = mocks
    assert single.prompts[:8] == kvferry.prompts[:8] == peer.prompts[:8]
    assert [len(prompt) for prompt in single.prompts[:4]] == pytest.approx([3200, 3328, 3456, 3584], abs=30)
    orders = {tuple(order[start : start + 3]) for start in (3, 6, 9)}
    assert [set(each) for each in orders] == [set(Setup)] * 3
    results = json.loads(report.encode())
    warm, cold, unsupported, _ = (case["rows"] for case in results["cases"])
    assert [(row["num_turns"], row["num_different"]) for row in warm] == [(3, 0), (3, 1), (1, 0)]
    assert warm[1]["stage_seconds"] == pytest.approx({"lookup": 0.25})
    assert [row["num_turns"] for row in cold] == [3, 3, 3]
    assert [row["first_token"] for row in unsupported] == [None] * 3
    assert [row["setup"] for row in results["long_outputs"]["rows"]] == ["kvferry", "peer"]
    report.show()
    printed = capsys.readouterr().out
    assert "3,000 ids warm, peer: left out 1 of the turns: not split" in printed
    assert "3,000 ids warm, kvferry: THE OUTPUT DIFFERS" in printed
    assert "the same output" not in printed


def wrap_chat(**delta):
    return {"choices": [{"delta": delta}]}


FINISH = {"choices": [{"finish_reason": "length"}]}


@pytest.mark.parametrize(
    ("opening", "wrap", "last"),
    [
        (wrap_chat(role="assistant", content=""), lambda text: wrap_chat(content=text), FINISH),
        (wrap_chat(content=None), lambda text: wrap_chat(reasoning=text, reasoning_content=text), FINISH),
        ({"choices": []}, lambda text: wrap_chat(tool_calls=[{"function": {"arguments": text}}]), FINISH),
        ({"choices": [{"text": ""}]}, lambda text: {"choices": [{"text": text}]}, FINISH),
        ({"type": "message_start"}, lambda text: {"delta": {"type": "text_delta", "text": text}}, {"type": "message_stop"}),
        ({"type": "response.created"}, lambda text: {"delta": text}, {"type": "response.incomplete", "text": "repeated"}),
        (
            {"text": "", "meta_info": {"finish_reason": None}},
            lambda text: {"text": "one two" + text.removeprefix("one two"), "meta_info": {}},
            {"text": "one two three", "meta_info": {"finish_reason": {"type": "length"}}},
        ),
    ],
)
def test_only_generated_text_counts_as_tokens(opening, wrap, last):
    events = list(enumerate([opening, wrap("one two"), wrap(" three"), last]))
    output = CODEC.read_output(events)
    assert (output.text, output.token_seconds, output.is_complete) == ("one two three", [1, 1, 2], True)
    assert not CODEC.read_output(events[:-1]).is_complete


@pytest.mark.parametrize(
    ("prefill", "decode", "cache", "flaw"),
    [
        ({}, {}, "warm", ""),
        ({}, {"cached": 0, "received": 9999}, "cold", ""),
        ({"prompt": 0}, {}, "warm", "not split"),
        ({}, {"prompt": 0}, "warm", "not split"),
        ({}, {"computed": 200}, "warm", "not split"),
        ({"cached": 5000}, {}, "warm", "the prefix was not cached"),
        ({}, {}, "cold", "the decode cache was not cold"),
        ({}, {"cached": 0, "received": 9999}, "warm", "the decode cache was not warm"),
    ],
)
def test_engine_token_counters_decide_whether_a_turn_is_a_valid_benchmark_sample(prefill, decode, cache, flaw):
    usual = {"prompt": 10_000, "cached": 9700, "received": 299, "computed": 1}
    assert find_flaw(usual | prefill, usual | decode, 256, DecodeCache(cache)) == flaw


@pytest.mark.parametrize(("sent_mb", "flaw"), [(0.05, ""), (0, "not split")])
def test_benchmark_counts_an_sglang_conversation_turn_only_if_prefill_transferred_kv(sent_mb, flaw):
    tokens = 'sglang:prompt_tokens_total{is_streaming="true"} 10000\nsglang:cached_tokens_total{cache_source="device"} 9700\n'
    prefill = parse_counters(f"{tokens}sglang:kv_transfer_total_mb_sum {sent_mb}\n")
    assert find_flaw(prefill, parse_counters(tokens), 256, DecodeCache.WARM) == flaw


def test_latency_ratios_between_deployments_compare_the_same_conversation_turns():
    def list_turns(ttft, tpot):
        return [
            Turn("", [speed * ttft, *[100] * 40, 100 + speed * tpot], "", {}, Pause(0, {}), {}, {}, {}) for speed in range(1, 9)
        ]

    turns = {Setup.SINGLE: list_turns(2, 4), Setup.KVFERRY: list_turns(3, 5), Setup.PEER: list_turns(6, 4)}
    turns[Setup.KVFERRY][0] = Turn("", [], "not split", {}, Pause(0, {}), {}, {}, {})
    result = summarize_case(Case(3000, Api.CHAT, DecodeCache.WARM), turns)
    assert [row.ttft_ratio.interval for row in result.rows[1:]] == [(1.5, 1.5), (3, 3)]
    assert result.tpot_ratio.interval == (1.25, 1.25)


@pytest.mark.parametrize("engine", [Engine.VLLM, Engine.SGLANG])
@pytest.mark.parametrize("fastokens", [False, True])
def test_benchmarked_engines_use_the_same_tokenizer_and_separate_gpus(engine, fastokens, tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.bench.turns.setups.list_gpus", lambda: list("01234"))
    (tmp_path / "config.json").write_text('{"num_attention_heads": 1, "hidden_size": 32, "num_hidden_layers": 1}')
    specs = Deployment(BenchTurnsConfig(engine=engine, fastokens=fastokens), tmp_path, 4096).specs
    engines = [spec for spec in specs if not spec.name.endswith("router")]
    assert [dict(spec.environment)["CUDA_VISIBLE_DEVICES"] for spec in engines] == list("01234")
    switches = {("VLLM_USE_FASTOKENS", "1"), "--tokenizer-backend=fastokens"}
    assert {bool(switches & {*spec.arguments, *spec.environment}) for spec in engines} == {fastokens}


def test_sidecar_cpu_time_is_not_attributed_to_its_engine():
    script = "import sys, time\nwhile time.process_time() < 0.05: pass\nprint(flush=True)\nsys.stdin.read()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-Sc", script, "daemon"], start_new_session=True, **pipes) as sidecar:
        sidecar.stdout.readline()
        parts = find_parts({"decode": os.getpid()})
        assert (parts[os.getpid()], parts[sidecar.pid]) == ("decode api", "decode sidecar")
        assert read_cpu_by_part(parts)["decode sidecar"] >= 0.05


def test_token_latencies_of_two_streams_are_compared_only_while_both_are_generating():
    ours = [*range(0, 500, 5), *range(500, 2700, 11)]
    peer = [*range(500, 2700, 10), *range(2700, 3100, 5)]
    assert compare_simultaneous(ours, peer) == pytest.approx(1.1)
    assert compare_simultaneous(ours[:100], peer) is None
    assert compare_simultaneous([], peer) is None


def test_reserving_a_cpu_core_keeps_other_processes_off_it_and_restores_affinities_afterwards():
    cores = os.sched_getaffinity(0)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as owner, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        with reserve_core([owner.pid], [other.pid]):
            [reserved] = os.sched_getaffinity(owner.pid)
            assert reserved not in os.sched_getaffinity(other.pid) or len(cores) == 1
        assert os.sched_getaffinity(owner.pid) == os.sched_getaffinity(other.pid) == cores
