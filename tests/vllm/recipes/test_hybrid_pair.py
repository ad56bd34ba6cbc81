"""The README's recipe with a Mamba hybrid: each instance starts its own sidecar, which announces it to the router."""

import asyncio
import contextlib
import os
import re
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import pytest_asyncio
from playwright.sync_api import expect

from kvferry.router.backends.vllm import monitor
from kvferry.router.backends.vllm.attempt import VllmAttempt
from kvferry.router.backends.vllm.scraping import SELECTION_PATH
from tests.fakes import cluster
from tests.fakes.agent_streams import FEW_LETTERS, SAMPLED, approximate, build_case, check_cuts, cutting
from tests.fakes.cluster import stream_events
from tests.fakes.failover import Cutter, merge
from tests.fakes.planted_misses import Chat, calling, plant_changes, render_settings, write_text
from tests.fakes.verify import ADMIN_KEY, audit, get_place, select, verify
from tests.support.daemons import eventually
from tests.support.tiny_models import add_tool_calls
from tests.system.e2e.cluster_process import wait_until
from tests.system.ui.browser import launch_browser
from tests.system.ui.dashboard import open_dashboard
from tests.vllm.support.agent_fleet import AGENT_FLAGS, CASES
from tests.vllm.support.checks.exact_routing import check_rendering
from tests.vllm.support.deployment import Deployment, hits, start, wait_for_handoffs
from tests.vllm.support.fleet import edited_copy, expected_tokens, make_prompts
from tests.vllm.support.greedy_streams import GREEDY, PROMPTS, TEXT
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.models import CACHING_MAMBA, tiny_hybrid
from tests.vllm.support.moves import (
    cut_after_first_output,
    list_computations,
    list_tokens,
    move,
    read_undisturbed,
    record,
    resume,
)
from tests.vllm.support.planting import EXTENSION, planting
from tests.vllm.support.readme import read_handoff_recipe
from tests.vllm.support.servers import managed_config, ready
from tests.vllm.support.verifying import verify_fleet, wait_until_listed

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
    pytest.mark.asyncio(loop_scope="module"),
]

FLAGS = (*CACHING_MAMBA.split(), EXTENSION, *AGENT_FLAGS)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pair(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hybrid")
    model = render_settings(add_tool_calls(tiny_hybrid(folder / "model")))
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(folder, stack)
        options = {"directory": deployment.target, "store_bytes": "16MiB"}
        with mock.patch.dict(os.environ, KVFERRY_ADMIN_KEY=ADMIN_KEY):
            prefill = await start(deployment, "prefill", model, read_handoff_recipe(role="kv_producer", **options), *FLAGS)
            decode = await start(deployment, "decode", model, read_handoff_recipe(role="kv_consumer", **options), *FLAGS)
            await ready([prefill.url, decode.url])
            await verify_fleet([prefill.url], [decode.url], directory=deployment.target, has_stores=True)
            router = await deployment.start_router(decode, "--stall-timeout=300")  # An interpreted step can exceed 20 s.
        yield SimpleNamespace(model=model, prefill=prefill, decode=decode, router=router)


async def clear_cache(instance):
    """Leave the instance's KV only in its store."""
    await instance.wait_until_free()
    await instance.reset_prefix_cache()


async def name_weights(pair, version):
    """Give both instances a weight version in turn, and wait until the router has seen each change."""

    async def is_degraded():
        return "incompatible" in ((await pair.router.http.get("/ready")).json()["why"] or "")

    await pair.prefill.rpc("kvferry_set_weight_version", version=version)
    await eventually(is_degraded, "the router reports the lagging instance", 60)
    await pair.decode.rpc("kvferry_set_weight_version", version=version)
    await clear_cache(pair.prefill)
    await clear_cache(pair.decode)
    await wait_for_handoffs(pair.router, pair.decode)


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="the CPU release does not serve /render in development mode")
async def test_router_tokenizes_each_conversation_turn_like_vllm_for_every_chat_api(pair):
    await check_rendering(pair.prefill.http)


@pytest.mark.vllm_ci
async def test_filtered_metrics_endpoint_is_small_and_has_every_metric_that_the_router_reads(pair):
    whole = (await pair.decode.http.get("/metrics")).content
    selected = (await pair.decode.http.get(SELECTION_PATH)).content
    assert len(selected) < len(whole) / 4
    patterns = [each for each in vars(monitor).values() if isinstance(each, re.Pattern) and b"vllm:" in each.pattern]
    assert [each for each in patterns if len(each.findall(selected)) < len(each.findall(whole))] == []
    assert sum(bool(each.search(selected)) for each in patterns) > 5


@pytest.mark.vllm_ci
async def test_instance_announces_its_batch_size(pair):
    headers = (await pair.decode.http.get("/health")).headers
    assert headers["x-kvferry-batch-size"] == "8"
    assert headers["x-kvferry-batch-status"].startswith("ranks=1,")


@pytest.mark.vllm_ci
@pytest.mark.healthy_fleet
async def test_hybrid_model_gives_correct_tokens_after_a_handoff_and_after_a_store_hit(pair):
    prompts = [make_prompts(length, 1, length)[0] for length in (65, 140)]
    expected = [expected_tokens(pair.model, [prompt])[0] for prompt in prompts]
    async with pair.decode.counts(received=2, lost=0):
        assert await pair.router.generate(prompts) == expected
    await clear_cache(pair.prefill)
    await clear_cache(pair.decode)
    async with hits(pair.prefill, 128), pair.decode.counts(received=1, lost=0):
        assert await pair.router.generate(prompts[1:]) == expected[1:]


@pytest.mark.vllm_ci
async def test_audit_locates_a_flipped_bit_in_a_recurrent_state(pair):
    layer = "model.layers.2.mixer"
    async with planting(pair.decode, "state bit", layer, position=1):
        answer = audit(pair.router.http.base_url, (), make_prompts("audit", 1, 12)[0])
    assert get_place(answer)[1:] == (0, layer, 0, "hand-off")
    unsigned = {"kvferry_audit": {"action": "collect", "id": "x"}}
    assert "kvferry_audit" not in str(await pair.decode.complete([1], max_tokens=2, kv_transfer_params=unsigned))


@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 uses its V1 model runner")
async def test_kv_audit_passes_for_a_second_conversation_turn_and_a_failover(pair):
    status, rows, _ = await asyncio.to_thread(verify, pair.router.http.base_url, select("turn", "failover"))
    assert status == 0
    assert [rows[check][0]["coverage"]["not_compared"] for check in ("turn", "failover")] == [[], []]


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 uses its V1 model runner")
async def test_audit_compares_a_migrated_recurrent_state_with_its_source(pair):
    urls = (pair.prefill.url, pair.decode.url)
    fields = {"interruption": "move", "destination": {"name": urls[0]}, "max_output_tokens": 500, "report_coverage": True}
    async with cluster.serving([], prefill=urls[:1], decode=urls, admin_key=ADMIN_KEY, stall_timeout=300) as router:
        await wait_until_listed(router.url, 2, is_announced=False, has_stores=False)
        answer = await asyncio.to_thread(audit, router.url, urls, make_prompts("moved", 1, 4)[0], **fields)
    assert (answer["outcome"], answer["coverage"]["notCompared"]) == ("right", []), answer
    assert int(answer["coverage"]["numExactTokens"]) > 4
    assert len(answer["outputTokenIds"]) >= int(answer["coverage"]["numExactTokens"]) - 4, "verify needs them to evict their KV"


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 uses its V1 model runner")
async def test_tool_call_json_schema_and_seeded_streams_resume_after_two_connection_cuts(pair):
    names = "tools on /v1/messages", "tools on /v1/responses", "schema", "seed"
    async with cutting(pair.prefill.url, pair.decode.url) as (router, cutter):
        results = await asyncio.gather(*(check_cuts(router.url, cutter, CASES[name], [(6, 2)]) for name in names))
        assert [num_cuts for num_cuts, _ in results] == [2] * len(names)
        assert "Lima" in str(results[0])
        assert 'why="stateful"' not in await router.metrics()


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 uses its V1 model runner")
async def test_stream_that_is_cut_before_its_prefills_response_keeps_that_usage(pair, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.vllm.prefill_progress._USAGE_WAIT_SECONDS", 60)  # A busy CPU adds to the delay.
    send = VllmAttempt._open

    async def respond_late(attempt, name, *arguments, **options):
        response = await send(attempt, name, *arguments, **options)
        if name == str(pair.prefill.url):
            await asyncio.sleep(4)
        return response

    async with cutting(pair.prefill.url, pair.decode.url) as (router, cutter):
        monkeypatch.setattr(VllmAttempt, "_open", respond_late)
        await check_cuts(router.url, cutter, CASES["tools on /v1/responses"], [(6,)])


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 uses its V1 model runner")
async def test_stream_migrates_with_its_recurrent_state(pair):
    case = CASES["logprobs"]
    expected = await read_undisturbed(pair.prefill, case)
    async with pair.decode.counts(received=1):
        assert await move(pair.prefill, pair.decode, case) == ("moved", approximate(expected))


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 uses its V1 model runner")
async def test_stream_is_not_migrated_if_the_target_has_other_weights(pair):
    case = CASES["logprobs"]
    expected = await read_undisturbed(pair.prefill, case)
    await pair.decode.rpc("kvferry_set_weight_version", version="next")
    try:
        assert await move(pair.prefill, pair.decode, case) == ("stayed", approximate(expected))
    finally:
        await pair.prefill.rpc("kvferry_set_weight_version", version="next")  # The other tests need equal identities.
        await wait_for_handoffs(pair.router, pair.decode)


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 uses its V1 model runner")
async def test_resuming_instance_adopts_the_original_prompt_max_tokens_and_sampling_settings(pair):
    prompt = [70, 71, 72]
    whole = await record(pair.prefill, build_case(TEXT, 8, prompt=prompt, **SAMPLED, **FEW_LETTERS))
    trail = cut_after_first_output(whole)
    resolved_differently = build_case(TEXT, 4, prompt=[73], seed=SAMPLED["seed"], **FEW_LETTERS)
    assert await resume(pair.decode, resolved_differently, trail) == "prompt"
    assert await resume(pair.decode, resolved_differently, trail, kvferry_prompt=str(prompt)) == list_tokens(whole)
    list_computations(trail)[0]["max_tokens"] = 2000
    assert await resume(pair.decode, resolved_differently, trail, kvferry_prompt=str(prompt)) == "context length"


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 uses its V1 model runner")
async def test_causes_of_provoked_cache_misses_appear_in_sdk_responses_and_the_dashboard(pair):
    admin = {"authorization": f"Bearer {ADMIN_KEY}"}

    async def list_causes(headers):
        requests = (await pair.router.post("/admin/api/ListRequests", headers)).json()["requests"]
        return {each["cause"] for request in requests for each in request["misses"]}

    async def plant(caller):
        first = await caller.send(chat := Chat((write_text(130),), tenant=caller.api))
        await caller.expect(replace(chat, turns=(write_text(130),)), None, "no_state", "comparison_response_not_found", None)
        await plant_changes(caller)
        return chat, first

    # The first change may be from a checkpoint, which the router can see in the fingerprint before it reads the version.
    await name_weights(pair, "first")
    await name_weights(pair, "second")
    async with calling(pair.router.http.base_url, 64) as callers:
        sent = await asyncio.gather(*map(plant, callers))
        assert "other_tenant" in await list_causes(admin)
        assert "other_tenant" not in await list_causes(None)
        metrics = (await pair.router.http.get("/metrics")).text
        assert 'kvferry_missed_tokens_total{cause="no_state",model="tiny"}' in metrics
        assert "other_tenant" not in metrics
        await clear_cache(pair.prefill)
        await clear_cache(pair.decode)
        for caller, (chat, first) in zip(callers, sent, strict=True):
            prefix = {"text": f"<|im_start|>system\n{chat.system}", "tenant": chat.tenant}
            evicted = await pair.router.http.post("/admin/api/EvictPrefix", json={"prefix": prefix}, headers=admin)
            assert evicted.status_code in (200, 404), "the store may have needed the room already"
            await caller.expect(chat, first, "evicted", "unavailable", None)
        await name_weights(pair, "planted")
        for caller, (chat, first) in zip(callers, sent, strict=True):
            await caller.expect(chat, first, "weights_changed", "model_changed", None)
    assert [len(caller.planted) for caller in callers] == [12, 12]
    names = [each["name"] for each in (await pair.router.post("/admin/api/ListInstances")).json()["instances"]]
    await asyncio.to_thread(check_dashboard, str(pair.router.http.base_url).rstrip("/"), names, callers[1].planted)


def check_dashboard(url, names, planted):
    """Check the savings and the block map, and that each planted request shows the tokens that its SDK reported."""
    with launch_browser() as browser, open_dashboard(browser, url, ADMIN_KEY, view="overview?misses=router") as ui:
        priced = re.compile(r"%[1-9][\d,.]+ ([µm]?s|min)")
        expect(ui.row("Saved by caches", "Engine cache")).to_contain_text(priced)
        for cause in (*planted, "other_tenant"):
            expect(ui.row("Lost to misses", re.compile(f"^{cause.replace('_', ' ')}"))).to_contain_text(priced)
        for cause, reply in planted.items():
            ui.page.goto(f"{url}/admin#/requests?id={reply.id}")
            expect(ui.page.get_by_role("list", name="Misses")).to_contain_text(
                f"{cause.replace('_', ' ')} {reply.misses[cause]} token"
            )
        ui.show("Placement")
        wait_until(lambda: all(ui.count_cells(each, "cached", "Engine cache") for each in names), 60, "the blocks are shown")


@pytest.mark.parametrize("name", ["tools on /v1/chat/completions", "logprobs"])
async def test_stream_resumes_after_a_connection_cut_at_any_event(pair, name):
    path, body = CASES[name]
    if "prompt" in body:  # The output crosses a block boundary.
        body = body | {"prompt": body["prompt"][:58]}
    async with cutting(pair.prefill.url, pair.decode.url) as (router, cutter), pair.decode.counts(lost=0):
        assert (await check_cuts(router.url, cutter, (path, body)))[0] >= 8


@pytest.mark.vllm_ci
async def test_cut_stream_resumes_without_kvferrys_vllm_plugin(pair):
    body = {**GREEDY, **PROMPTS[TEXT], "max_tokens": 12}
    cutter = Cutter(pair.decode.url, cuts=[4])
    await pair.prefill.post(TEXT, **body)  # Both responses then report the same cache hits.
    expected = stream_events(await pair.prefill.post(TEXT, **body))
    async with cutter.listening(2) as urls, cluster.serving([], prefill=(pair.prefill.url,), decode=urls) as router:
        assert merge(stream_events(await router.http.post(TEXT, json=body, timeout=120))) == merge(expected)
        assert 'kvferry_stream_failovers_total{outcome="resumed"} 1.0' in await router.metrics()


@pytest.mark.vllm_ci
@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 saves no recurrent state at the end of a response")
async def test_response_that_a_stop_string_ends_is_stored(pair):
    [prompt] = make_prompts("stop", 1, 120)
    instance = pair.decode
    prompt[-1] = 70  # After an incomplete character, the detokenizer would repeat the prompt in the text.
    letters = {"max_tokens": 24, "logit_bias": dict.fromkeys(range(70, 86), 100)}  # Each of these tokens is one character.
    [whole] = (await pair.prefill.complete(prompt, **letters))["choices"]
    stop = whole["text"][:12]
    [stopped] = (await instance.complete(prompt, stop=stop, include_stop_str_in_output=True, **letters))["choices"]
    assert (stopped["finish_reason"], stopped["text"], len(stop)) == ("stop", stop, 12), whole
    await clear_cache(instance)
    turn = prompt + whole["token_ids"][:12] + [1]
    async with hits(instance, 128):
        assert await instance.generate([turn]) == expected_tokens(pair.model, [turn])


@pytest.mark.vllm_ci
async def test_weight_written_during_wake_up_invalidates_stored_kv(pair, tmp_path):
    prompts = make_prompts("sleep", 1)
    instance = pair.decode
    name = "model.layers.0.input_layernorm.weight"
    with edited_copy(pair.model, changed := tmp_path / "changed") as tensors:
        tensors[name] = -tensors[name]
    assert await instance.generate(prompts) == expected_tokens(pair.model, prompts)
    await instance.wait_until_free()
    await instance.post("/sleep?level=1")
    await instance.post("/wake_up?tags=weights")
    await instance.rpc("overwrite_parameter", file=str(changed / "model.safetensors"), name=name)
    await instance.post("/wake_up?tags=kv_cache")
    await instance.reset_prefix_cache()
    try:
        async with hits(instance, 0):
            assert await instance.generate(prompts) == expected_tokens(changed, prompts)
    finally:
        await instance.rpc("overwrite_parameter", file=str(pair.model / "model.safetensors"), name=name)
        for each in (pair.prefill, instance):  # The other tests need equal identities.
            await each.rpc("kvferry_set_weight_version", version="restored")
        await wait_for_handoffs(pair.router, pair.decode)


async def test_store_hit_leaves_a_token_to_compute_when_the_nixl_connector_truncates_the_prompt(tmp_path, monkeypatch):
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    monkeypatch.setenv("VLLM_SSM_CONV_STATE_LAYOUT", "DS")
    model = tiny_hybrid(tmp_path / "model")
    [prompt] = make_prompts("NIXL", 1, 140)
    nixl = {"kv_connector": "NixlConnector", "kv_role": "kv_producer", "kv_buffer_device": "cpu"}
    connectors = [managed_config("kv_producer", store_bytes="16MiB"), nixl]
    transfer = {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_producer",
        "kv_connector_extra_config": {"connectors": connectors},
    }
    async with contextlib.AsyncExitStack() as stack:
        instance = await start(Deployment(tmp_path, stack), "prefill", model, transfer, *FLAGS)
        await ready([instance.url])
        await instance.generate([prompt])
        await clear_cache(instance)
        await instance.generate([[1]])
        before = await instance.read_counter("external_prefix_cache_hits")
        response = await instance.complete(prompt[:129], max_tokens=1, kv_transfer_params={"do_remote_decode": True})
        # NIXL leaves the last token to the decode instance, and a state cannot be rewound to compute the one before it.
        assert await instance.read_counter("external_prefix_cache_hits") - before < 128
        assert response["choices"][0]["token_ids"] == expected_tokens(model, [prompt[:128]])[0][:1]
