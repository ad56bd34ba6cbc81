"""A kvferry pair behind our router and behind sglang-router."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvferry.config import Engine
from kvferry.router.backends.sglang.step_reports import StepReports, read_speed_settings
from tests.fakes.agent_streams import COMMON_CASES, check_cuts, cutting
from tests.sglang.support.checks import (
    PAGE_BYTES,
    PROMPTS,
    Pair,
    assert_idle,
    count_pages,
    count_sent_bytes,
    generate_all,
    generate_with_retraction,
    open_room,
    read_tokens,
)
from tests.sglang.support.servers import CPU_ENVIRONMENT, PYTHON, ports, wait_until

CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "What is a KV cache?"}], "max_tokens": 12, "temperature": 0}


@pytest.mark.sglang_ci
def test_fifty_concurrent_prompts_give_the_same_output_disaggregated_as_on_a_single_server(fleet):
    sent = count_sent_bytes(fleet.prefill)
    retries = fleet.router.sum_metric("kvferry_request_retries_total")
    assert generate_all(fleet.router, PROMPTS) == fleet.expected
    assert len(set(map(tuple, fleet.expected))) == 50
    assert_idle(fleet.prefill, fleet.decode)
    assert count_sent_bytes(fleet.prefill) - sent == count_pages(PROMPTS) * PAGE_BYTES
    assert fleet.router.sum_metric("kvferry_request_retries_total") == retries


@pytest.mark.sglang_ci
def test_loads_time_the_steps_of_both_roles(fleet):
    generate_all(fleet.router, PROMPTS[:2])

    def read_steps(server):
        return StepReports().read(server.get("/v1/loads").json()["loads"]) or {}

    wait_until(lambda: any(each.num_pairs for each in read_steps(fleet.prefill).values()), "prefill steps are timed")
    wait_until(lambda: any(each.num_context_tokens for each in read_steps(fleet.decode).values()), "decode steps are timed")
    assert all(each.num_generated == each.num_sequences for each in read_steps(fleet.decode).values())
    settings = read_speed_settings(fleet.decode.get("/server_info").json())
    assert settings.keys() >= {"--tp-size", "--max-running-requests", "--chunked-prefill-size", "--cuda-graph-backend-decode"}


def test_more_prompts_than_either_cache_holds_do_not_deadlock(fleet):
    assert read_tokens(fleet.router.generate([PROMPTS[0]] * 6)) == [fleet.expected[0]] * 6


@pytest.mark.sglang_ci
def test_chat_streams_and_anthropic_messages_equal_a_single_server(fleet):
    expected = fleet.single.post("/v1/chat/completions", **CHAT).json()["choices"][0]["message"]["content"]
    lines = fleet.router.post("/v1/chat/completions", **CHAT, stream=True).text.splitlines()
    events = [json.loads(line[6:]) for line in lines if line.startswith("data: {")]
    assert "".join(event["choices"][0]["delta"].get("content") or "" for event in events) == expected
    assert (events[-1]["kvferry"]["prefill"], events[-1]["kvferry"]["decode"]) == ("prefill", "decode")
    assert fleet.router.post("/v1/messages", **CHAT).json()["content"][0]["text"] == expected
    assert fleet.router.post("/tokenize", model="tiny", prompt="abc").json()["count"] == 3


@pytest.mark.sglang_ci
def test_ttft_breakdown_includes_the_tokenization_time(fleet):
    for path in ("/v1/chat/completions", "/v1/messages"):
        response = fleet.router.post(path, **CHAT, stream=True).raise_for_status()
        assert "x-kvferry-tokenize" not in response.headers
        [record] = fleet.router.post("/admin/api/ListRequests", pageSize=1).json()["requests"]
        assert 0 < record["ttftStageSeconds"]["tokenize"] < record["ttftSeconds"]


@pytest.mark.sglang_ci
async def test_streams_resume_after_two_connection_cuts(fleet):
    # /v1/responses would check the model's name, which SGLang changes when another test updates the weights.
    names = "reasoning on /v1/messages", "schema", "logprobs"
    async with cutting(fleet.prefill.url, fleet.decode.url, engine=Engine.SGLANG) as (router, cutter):
        for name in names:
            assert (await check_cuts(router.url, cutter, COMMON_CASES[name], [(3, 1)]))[0] == 2


def test_response_reports_the_handoff(fleet):
    def get_reported_bytes():  # A report that is late on a busy machine is omitted.
        return fleet.router.post("/v1/completions", model="tiny", prompt=PROMPTS[6]).json()["kvferry"]["kv_bytes"]

    assert wait_until(get_reported_bytes, "a response has a report") == 9 * PAGE_BYTES


def test_prompt_and_output_logprobs_equal_a_single_server(fleet):
    ours, theirs = (
        each.generate(PROMPTS[4], return_logprob=True, logprob_start_len=0).json() for each in (fleet.router, fleet.single)
    )
    for name in ("input_token_logprobs", "output_token_logprobs"):
        assert [each[0] for each in ours["meta_info"][name]] == pytest.approx(
            [each[0] for each in theirs["meta_info"][name]], abs=1e-3
        )


def test_tenants_do_not_share_cached_prefixes(fleet):
    responses = [fleet.router.generate(PROMPTS[6], kv_namespace=name).json() for name in ("red", "blue", "red")]
    assert [each["meta_info"]["cached_tokens"] for each in responses] == [0, 0, 128]


@pytest.mark.sglang_ci
def test_invalid_requests_get_the_error_of_sglang(fleet):
    too_long = fleet.router.generate([1] * 2000)
    assert too_long.status_code == 400
    assert "context length" in too_long.text
    unknown_token = fleet.router.generate([9999])
    assert unknown_token.status_code == 400
    assert "outside the vocabulary" in unknown_token.text
    assert_idle(fleet.prefill, fleet.decode)


@pytest.mark.sglang_ci
def test_handoff_is_refused_if_prefill_and_decode_have_different_prompt_tokens(fleet):
    room = open_room(fleet.prefill)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(fleet.prefill.generate, PROMPTS[4][::-1], **room)
        assert "the instances have different token IDs" in fleet.decode.generate(PROMPTS[4], **room).text
    assert_idle(fleet.prefill, fleet.decode)


@pytest.mark.sglang_ci
def test_model_info_explains_when_kvferry_cannot_tell_which_weights_are_loaded(fleet, model):
    def explain(instance=fleet.prefill):
        return instance.get("/model_info").json().get("kvferry_unidentified_weights")

    assert explain() is None
    try:
        fleet.prefill.post("/update_weights_from_disk", model_path=str(model)).raise_for_status()
        assert "does not identify the loaded weights" in explain()
        assert explain(fleet.decode) is None
        fleet.prefill.post("/begin_weight_update").raise_for_status()
        fleet.prefill.post("/update_weight_version", new_version="named").raise_for_status()
        assert "has begun and not ended" in explain()
    finally:
        fleet.prefill.post("/end_weight_update")
        for instance in (fleet.prefill, fleet.decode):
            instance.post("/update_weight_version", new_version="named").raise_for_status()
    assert explain() is None
    fleet.prefill.post("/update_weights_from_disk", model_path=str(model), weight_version="named").raise_for_status()
    assert explain() is None  # That has only repeated an update.
    wait_until(lambda: fleet.router.generate(PROMPTS[1]).is_success, "the pair serves again")


def test_handoffs_require_both_instances_to_have_the_same_known_weights(fleet, model):
    pair = Pair(fleet.prefill, fleet.decode)
    try:
        fleet.prefill.post("/update_weights_from_disk", model_path=str(model)).raise_for_status()
        assert "weight_version: prefill has null" in pair.generate(PROMPTS[4]).text
        fleet.prefill.post("/update_weight_version", new_version="step-1").raise_for_status()
        refused = pair.generate(PROMPTS[4])
        assert refused.status_code == 500
        assert "step-1" in refused.text
        wait_until(lambda: "weight_version" in fleet.router.get("/ready").text, "the router separates the versions")
    finally:
        for instance in (fleet.prefill, fleet.decode):
            instance.post("/update_weight_version", new_version="step-1").raise_for_status()
    assert read_tokens(fleet.router.wait().generate(PROMPTS[4])) == fleet.expected[4]


@pytest.mark.sglang_ci
def test_request_retracted_by_pausing_the_engine_is_prefilled_again_and_gives_the_same_tokens(fleet):
    expected = read_tokens(fleet.single.generate(PROMPTS[4], 40))
    sent = count_sent_bytes(fleet.prefill)
    assert read_tokens(generate_with_retraction(fleet.prefill, fleet.decode, PROMPTS[4], 40)) == expected
    assert count_sent_bytes(fleet.prefill) - sent >= 4 * PAGE_BYTES


def test_handoffs_give_correct_tokens_behind_sglangs_own_router(fleet, servers):
    port = next(ports)
    sent = count_sent_bytes(fleet.prefill)
    command = [
        *(PYTHON, "-m", "sglang_router.launch_router", "--pd-disaggregation", "--host=127.0.0.1", f"--port={port}"),
        *("--prefill", fleet.prefill.url, fleet.prefill.bootstrap_port, "--decode", fleet.decode.url),
        *("--prometheus-host=127.0.0.1", f"--prometheus-port={next(ports)}", "--worker-startup-check-interval=1"),
    ]
    router = servers.start("sglang-router", command, port, CPU_ENVIRONMENT, "/readiness").wait()
    assert generate_all(router, PROMPTS[:8]) == fleet.expected[:8]
    router.kill()
    assert_idle(fleet.prefill, fleet.decode)
    assert count_sent_bytes(fleet.prefill) - sent == count_pages(PROMPTS[:8]) * PAGE_BYTES
