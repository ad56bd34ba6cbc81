"""``kvferry bench vllm`` without vLLM: setups, warm-up and result summaries."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from kvferry.bench.vllm import command
from kvferry.bench.vllm.config import BenchVllmConfig, LoadClient, VllmSetup
from kvferry.bench.vllm.pairs import Estimate, compare_setups, estimate_median
from kvferry.bench.vllm.results import Round, Spread, summary
from kvferry.bench.vllm.setups import build_processes, list_prefill_urls
from kvferry.cli import main
from kvferry.common.options import parse
from kvferry.config import DaemonConfig, RouterConfig
from kvferry.errors import PeerUnavailableError
from kvferry.launch.cluster import Cluster


def test_rates_of_a_benchmark_round_are_measured_from_its_first_request_to_its_last_response() -> None:
    saved = {"start_times": [10.0, 11.0], "latencies": [1.0, 3.0], "ttfts": [0.5, 1.5], "itls": [[0.1, 0.3], [0.2, 0.8, 0.5]]}
    used = [(8.0, 100.0), (12.0, 104.0), (16.0, 104.0)]  # a second each until 12, then nothing
    found = Round.of(saved, used)
    assert (found.ttft_p50, found.requests, found.cpu) == pytest.approx((1.0, 2 / 4, 2 / 2))
    assert (found.tpot_p50, found.itl_p50) == pytest.approx(((0.2 + 0.5) / 2, 0.3))
    assert 0.5 < found.itl_p99 <= 0.8


def test_summary_has_median_and_range() -> None:
    rounds = [Round(ttft, 0, 0, 0, 0, 0, 0) for ttft in (3.0, 1.0, 2.0)]
    assert summary(rounds)["ttft_p50"] == Spread(2.0, 1.0, 3.0)


def test_missing_vllm_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "vllm"]) == 2
    assert "docs/start/vllm.md" in capsys.readouterr().err


@pytest.mark.parametrize(("last", "says"), [(503, "HTTP status 503"), (None, "no response")])
async def test_warm_up_retries_a_failed_request_and_its_error_names_the_deployment_that_keeps_failing(
    last: int | None, says: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection that went stale during the pause may fail a request."""
    answers = [None, 200, 200, 200, 500, None, last]
    monkeypatch.setattr(command, "get", lambda url, body, seconds: (answers.pop(0), b""))
    contender = command._Contender(VllmSetup.NIXL, Cluster([], tmp_path, print), "http://there", ())
    await command._warm_up(contender, tmp_path, 0)
    with pytest.raises(PeerUnavailableError, match=rf"^the nixl setup failed a warm-up.*{says}.*--run-dir"):
        await command._warm_up(contender, tmp_path, 1)
    assert not answers


@pytest.mark.parametrize("setup", ["nixl", "nixl-quiet", "nixl-tuned", "kvferry-control", "mooncake", "kvferry", "kvferry-nixl"])
def test_compared_deployments_have_identical_engines(setup, tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: name)
    specs = build_processes(VllmSetup(setup), BenchVllmConfig(prefill=2), tmp_path, tmp_path, 8000)
    (arguments,) = [spec.arguments[1:] for spec in specs if spec.name == "router"]
    router = parse(RouterConfig, arguments, {}, prog="router")
    sidecars = [parse(DaemonConfig, spec.arguments[1:], {}, prog="daemon") for spec in specs if spec.name.endswith("-daemon")]
    prefill = router.prefill + tuple(each.engine_url for each in sidecars if each.role.prefills)
    decode = router.decode + tuple(each.engine_url for each in sidecars if each.role.decodes)
    assert (len(prefill), len(decode)) == (2, 1)
    assert list_prefill_urls(specs) == prefill


def test_kvferry_over_nixl_gets_the_ucx_settings_of_tuned_nixl_and_is_compared_with_it(tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: name)
    ours, theirs = (
        [spec for spec in build_processes(setup, BenchVllmConfig(), tmp_path, tmp_path, 8000) if spec.name.endswith("-vllm")]
        for setup in (VllmSetup.KVFERRY_NIXL, VllmSetup.NIXL_TUNED)
    )
    variables = [[pair for pair in spec.environment if pair[0].startswith("UCX_")] for spec in ours + theirs]
    assert variables == [[("UCX_MM_ERROR_HANDLING", "y")]] * 4
    assert all('"device_path": "nixl"' in " ".join(spec.arguments) for spec in ours)
    rounds = {name: [Round(*[1] * 7, ttfts=(ttft,), tpots=(1,))] for name, ttft in (("nixl-tuned", 4), ("kvferry-nixl", 3))}
    assert compare_setups(rounds)[0].ttft_ratio.median == 0.75


def test_benchmark_report_states_omp_num_threads(capsys, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    rounds = {setup: [Round(2, 2, 1, 1, 1, 1, 1)] for setup in VllmSetup}
    command._print_results(BenchVllmConfig(), rounds)
    lines = capsys.readouterr().out.splitlines()
    assert "OMP_NUM_THREADS=3" in lines[-1]
    command._print_results(BenchVllmConfig(json=True), rounds)
    result = json.loads(capsys.readouterr().out)
    assert result["rows"][0]["ttft_p50"] == {"median": 2, "least": 2, "most": 2}
    assert result["threads"]["OMP_NUM_THREADS"] == "3"


def test_median_has_no_confidence_interval_with_fewer_than_six_samples():
    assert estimate_median(range(5)) == Estimate(2, None)
    assert estimate_median(range(6)).interval == (0, 5)
    assert estimate_median(reversed(range(10))).interval == (1, 8)


def test_latencies_of_vllm_deployments_are_compared_on_the_same_prompts(capsys):
    def measure(added):
        return [Round(*[1] * 7, ttfts=(base + added,), tpots=(base,)) for base in (1, 100, 10)]

    rounds = {VllmSetup.SINGLE: measure(0), VllmSetup.NIXL_TUNED: measure(4), VllmSetup.KVFERRY: measure(1)}
    single, nixl, kvferry = compare_setups({setup.value: measured for setup, measured in rounds.items()})
    assert (single.added_ttft, nixl.added_ttft.median, kvferry.added_ttft.median) == (None, 4, 1)
    assert (nixl.added_ttft_ratio, nixl.ttft_ratio.median, nixl.tpot_ratio.median) == (0.25, 11 / 14, 1)
    command._print_results(BenchVllmConfig(), rounds, rounds)
    assert capsys.readouterr().out.count("3 paired prompts") == 2
    command._print_results(BenchVllmConfig(json=True), rounds, rounds)
    assert json.loads(capsys.readouterr().out)["known"]["paired"][1]["added_ttft_ratio"] == 0.25


@pytest.mark.parametrize(("setup", "num_engines"), [("single", 1), ("mooncake", 2), ("kvferry", 2)])
def test_extra_arguments_reach_every_engine(setup, num_engines, tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.launch.vllm_cluster.find_spec", lambda name: name)
    specs = build_processes(VllmSetup(setup), BenchVllmConfig(vllm_args="--enforce-eager"), tmp_path, tmp_path, 8000)
    assert [spec.module.endswith("_server") for spec in specs if "--enforce-eager" in spec.arguments] == [True] * num_engines


async def test_benchmark_client_first_warms_the_prefill_cache_with_the_same_prompts(tmp_path):
    received = []

    async def complete(request):
        body = await request.json()
        received.append((request.match_info["server"], body["prompt"]))
        events = (json.dumps({"usage": {"completion_tokens": count + 1}}) for count in range(body["max_tokens"]))
        return web.Response(text="".join(f"data: {event}\n\n" for event in (*events, "[DONE]")))

    app = web.Application()
    app.router.add_post("/{server}/v1/completions", complete)
    config = BenchVllmConfig(client=LoadClient.BUILTIN, known=True, prompts=2, concurrency=1, input_tokens=9, output_tokens=3)
    async with TestServer(app) as server:
        router, prefill = (str(server.make_url(f"/{name}")) for name in ("router", "prefill"))
        contender = command._Contender(VllmSetup.KVFERRY, Cluster([], tmp_path, print), router, (prefill,))
        measured = await command._run_round(contender, config, tmp_path, 0, tmp_path / "log")
    servers, prompts = zip(*received[-5:], strict=True)
    assert servers == ("router", "prefill", "prefill", "router", "router")
    assert prompts[1:3] == prompts[3:]
    assert prompts[0] not in prompts[1:]
    assert (len(measured.ttfts), len(measured.tpots)) == (2, 2)
