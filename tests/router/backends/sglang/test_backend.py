"""The router's SGLang backend over fake servers. tests/sglang checks the protocol against real ones."""

import json
from unittest import mock

import pytest

from kvferry.transfer.exchange.reading import make_abort_error
from tests.fakes.cluster import eventually, stream_events
from tests.fakes.sglang import serve_pair


@pytest.mark.parametrize("has_metrics", [True, False], ids=["metrics", "plug-in"])
async def test_tokens_and_time_saved_by_caching_are_computed_from_the_prefill_instances_counters(has_metrics):
    async with serve_pair(prefill_info={"enable_metrics": has_metrics}) as (cluster, prefill, decode):
        prefill.totals = {} if has_metrics else {"num_tokens": 100, "num_cached": 56, "num_stored": 16}
        decode.totals = prefill.totals

        async def get_savings():
            return (await cluster.http.post("/admin/api/GetSavings", json={})).json()

        async def is_read():
            return (await get_savings())["numPromptTokens"] == "100"

        await eventually(is_read, "the counters are read", 60)
        saved = [(each["name"], each["numTokens"], each["seconds"]) for each in (await get_savings())["saved"]]
        assert saved[:2] == [("engine", "40", 20), ("memory", "16", 8)]


async def test_both_instances_get_the_routers_bootstrap_room_and_the_tenants_salt():
    async with serve_pair() as (cluster, prefill, decode):
        body = {"text": "a", "bootstrap_host": "other.invalid", "bootstrap_room": 7, "kv_namespace": "acme"}
        response = await cluster.http.post("/generate", json=body, headers={"x-override-bootstrap-room": "7"})
        assert response.json() == {"text": "decode"}
        assert prefill.bodies == decode.bodies
        assert decode.bodies[0].pop("bootstrap_room") != 7
        assert decode.bodies == [{"text": "a", "bootstrap_host": "127.0.0.1", "bootstrap_port": 9001, "cache_salt": "acme"}]
        assert "x-override-bootstrap-room" not in decode.headers
        assert prefill.headers["x-request-id"] == decode.headers["x-request-id"]
        assert [(each.num_blocks, each.usage) for each in cluster.router.backend.list_engine_caches().values()] == [
            (10, 0.25)
        ] * 2
        assert (await cluster.complete(model="default")).status_code == 200
        assert (await cluster.complete(model="other")).status_code == 200
        for path in ("/v1/embeddings", "/update_weights_from_disk"):
            assert (await cluster.http.post(path, json={})).status_code == 404


@pytest.mark.parametrize("stream", [False, True])
async def test_failed_transfer_is_retried_twice_in_new_bootstrap_rooms(stream):
    async with serve_pair() as (cluster, _, decode):
        decode.num_failures = 5
        failed = await cluster.complete(stream=stream)
        served = await cluster.complete(stream=stream)
        assert (failed.status_code, served.status_code) == (502, 200)
        assert "link down" in failed.text
        assert "link down" not in served.text
        assert len({body["bootstrap_room"] for body in decode.bodies}) == 6


async def test_leaving_or_unhealthy_instance_is_not_shown_as_paused():
    async with serve_pair() as (cluster, _, decode):
        [record] = [each for each in cluster.router.cluster.registry.records.values() if each.instance.role.decodes]
        for features, state in (("resume", (True, True)), ("resume, leaving", (False, False)), ("unhealthy", (True, False))):
            decode.unready_features = features
            await eventually(lambda state=state: (record.is_ready, record.is_paused) == state, features, 60)


async def test_router_returns_503_if_sglang_has_a_decode_instance_but_no_usable_prefill_instance():
    async with serve_pair(prefill_mode="null") as (cluster, _, decode):
        ready = await cluster.http.get("/ready")
        assert ready.status_code == (await cluster.complete()).status_code == 503
        assert "--disaggregation-mode is null" in ready.text
        assert not decode.bodies


@pytest.mark.parametrize("stream", [False, True])
async def test_abort_on_the_prefill_instance_is_not_retried(stream):
    async with serve_pair() as (cluster, prefill, decode):
        prefill.result = {"text": "", "meta_info": {"finish_reason": {"type": "abort"}}}
        decode.num_failures = 1
        prefill.seconds = 0.4
        decode.cause = "the sender aborted or timed out"
        response = await cluster.http.post("/generate", json={"text": "a", "stream": stream})
        assert json.loads(response.text.removeprefix("data: ").removesuffix("data: [DONE]\n\n")) == prefill.result
        assert len(prefill.bodies) == 1


@pytest.mark.parametrize("stream", [False, True])
async def test_abort_on_the_decode_instance_during_a_handoff_is_not_retried(stream):
    async with serve_pair() as (cluster, prefill, decode):
        decode.num_failures = 1
        decode.cause = "Aborted by AbortReq."
        prefill.num_failures = 1
        prefill.seconds = 0.4
        response = await cluster.complete(stream=stream)
        assert "aborted" in response.text.lower()
        assert len(decode.bodies) == 1


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages", "/v1/responses"])
@pytest.mark.parametrize("slow_side", ["prefill", "decode"])
async def test_abort_on_the_decode_instance_is_not_retried_if_one_side_is_in_a_long_step(slow_side, path, stream, monkeypatch):
    wait = "_ABORT_SECONDS" if slow_side == "prefill" else "_DECODE_ERROR_SECONDS"
    monkeypatch.setattr(f"kvferry.router.backends.sglang.request.{wait}", 0.01)
    async with serve_pair() as (cluster, prefill, decode):
        decode.num_failures = 1
        decode.cause = "Aborted by AbortReq."
        prefill.num_failures = 1
        prefill.cause = str(make_abort_error("7", "receiver", "exited"))
        (prefill if slow_side == "prefill" else decode).seconds = 0.15
        response = await cluster.http.post(path, json={"stream": stream})
        assert "aborted" in response.text.lower()
        assert len(decode.bodies) == 1


async def test_unreachable_bootstrap_server_is_retried_although_sglang_reports_an_abort(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.sglang.request._ABORT_SECONDS", 0.01)
    async with serve_pair(info={"disaggregation_transfer_backend": "mooncake"}) as (cluster, prefill, decode):
        decode.num_failures = 1
        decode.cause = "Aborted by AbortReq."
        prefill.seconds = 2
        assert (await cluster.complete()).json()["text"] == "decode"
        assert len(decode.bodies) == 2


@pytest.mark.parametrize("stream", [False, True])
async def test_parallel_samples_get_their_own_bootstrap_rooms_and_are_retried_separately(stream):
    async with serve_pair() as (cluster, _, decode):
        decode.result = {"id": "a", "created": 1, "choices": [{"index": 0, "text": "b"}]}
        decode.num_failures = 1
        response = await cluster.complete(n=20, stream=stream)
        bodies = stream_events(response) if stream else [response.json()]
        assert sorted(choice["index"] for body in bodies for choice in body["choices"]) == [*range(20)]
        assert len({body["bootstrap_room"] for body in decode.bodies if body["n"] == 1}) == 21
        decode.num_failures = 100
        assert (await cluster.complete(n=2, stream=stream)).status_code == 502


async def test_each_cache_salt_of_a_batch_is_scoped_to_the_tenant():
    async with serve_pair() as (cluster, _, decode):
        body = {"text": ["a", "b"], "cache_salt": ["rival", ""], "kv_namespace": "acme", "kv_hints": {}}
        assert (await cluster.http.post("/generate", json=body)).status_code == 200
        assert [salt.partition("~")[0] for salt in decode.bodies[0]["cache_salt"]] == ["acme", "acme"]
        assert "kv_hints" not in decode.bodies[0]


async def test_server_information_omits_the_command_line():
    async with serve_pair() as (cluster, _, _):
        assert (await cluster.http.get("/get_model_info")).json()["served_model_name"] == "tiny"
        for path in ("/server_info", "/get_server_info"):
            response = await cluster.http.get(path)
            assert (response.json()["page_size"], "secret" in response.text) == (16, False)


async def test_failed_transfer_that_the_responses_api_reports_as_400_is_retried():
    async with serve_pair() as (cluster, _, decode):
        decode.num_failures = 1
        assert (await cluster.http.post("/v1/responses", json={"input": "a"})).status_code == 200


@pytest.mark.parametrize(("cause", "is_retried"), [("link down", True), ("Aborted by AbortReq.", False)])
@pytest.mark.parametrize(("path", "opening"), [("/v1/responses", "response.created"), ("/v1/messages", "message_start")])
async def test_transfer_that_fails_after_the_stream_opens_is_retried_unless_aborted(path, opening, cause, is_retried):
    async with serve_pair() as (cluster, _, decode):
        decode.num_failures = 2
        decode.cause = cause
        response = await cluster.http.post(path, json={"stream": True})
        assert response.text.count(f"event: {opening}\n") == 1
        assert (cause not in response.text) == is_retried
        assert len(decode.bodies) == (3 if is_retried else 1)
        assert not any(record.cooldown_seconds for record in cluster.router.cluster.registry.records.values())


async def test_routed_experts_are_refused_if_only_one_instance_returns_them():
    async with serve_pair(prefill_info={"enable_return_routed_experts": True}) as (cluster, _, decode):
        response = await cluster.http.post("/generate", json={"text": "a", "return_routed_experts": True})
        assert (response.status_code, "--enable-return-routed-experts" in response.text) == (400, True)
        assert not decode.bodies


@pytest.mark.parametrize("logprobs", [None, 1])
async def test_prefill_request_omits_prompt_echo_options_unless_logprobs_need_them(logprobs):
    fields = {"echo": True, "return_token_ids": True, "return_prompt_token_ids": True}
    async with serve_pair() as (cluster, prefill, decode):
        (await cluster.http.post("/v1/completions", json={"prompt": "a", "logprobs": logprobs, **fields})).raise_for_status()
        await eventually(lambda: prefill.bodies, "prefill has the request")
    assert fields.items() <= decode.bodies[0].items()
    assert fields.keys() & prefill.bodies[0].keys() == ({"echo"} if logprobs else set())


@pytest.mark.parametrize(
    ("info", "fields", "cause"),
    [
        ({}, {}, "no_cache_reports"),
        ({}, {"image_data": "AAAA"}, "media"),
        ({}, {"text": ["a", "b"]}, "unsupported"),
        ({"disable_radix_cache": True}, {}, None),
    ],
)
async def test_routing_without_exact_prompt_tokens_is_counted_by_cause(info, fields, cause, tmp_path):
    if cause == "media":
        info = {"kv_events_config": json.dumps({"publisher": "zmq", "endpoint": f"ipc://{tmp_path}/e"})}
    async with serve_pair(num_ranks=(2, 1), prefill_info=info) as (cluster, _, _):
        (await cluster.http.post("/generate", json={"text": "a", **fields})).raise_for_status()
        lines = (await cluster.http.get("/metrics")).text.splitlines()
    counted = [line for line in lines if line.startswith("kvferry_exact_routing_fallbacks_total") and line.endswith(" 1.0")]
    assert [line.split('"')[1] for line in counted] == ([cause] if cause else [])


@pytest.mark.parametrize(
    ("num_ranks", "info", "shares_prefixes"), [(1, {}, True), (2, {}, False), (1, {"disable_radix_cache": True}, False)]
)
async def test_requests_share_kv_only_within_one_prefix_cache(num_ranks, info, shares_prefixes):
    async with serve_pair(num_ranks=(num_ranks, 1), prefill_info=info) as (cluster, _, _):
        records = cluster.router.backend.sglang.scheduler.registry.records.values()
        (kv,) = (each.backlog.kv for each in records if each.instance.role.prefills)
        await eventually(lambda: kv.used_tokens is not None, "the load is read", 60)
        assert kv.shares_prefixes == shares_prefixes


async def test_every_spelling_of_an_adapter_selects_it_or_is_refused():
    chat = "/v1/chat/completions"
    # The route, the client's fields, and the model and lora_path that the instances get.
    cases = [
        (chat, {"model": "tuned"}, ("tuned", "tuned")),
        (chat, {"model": "tiny:tuned"}, ("tiny:tuned", "tuned")),
        (chat, {"model": "team:tuned"}, ("tiny:team:tuned", None)),
        (chat, {"model": "tiny"}, ("tiny", None)),
        ("/v1/completions", {"model": "tuned", "prompt": "a"}, ("tuned", "tuned")),
        ("/generate", {"lora_path": "tuned"}, (None, "tuned")),
        ("/generate", {"model": "tiny:tuned"}, ("tiny:tuned", "tuned")),
        ("/v1/messages", {"model": "tuned"}, ("tiny:tuned", None)),
        ("/v1/score", {"model": "tuned"}, ("tiny:tuned", None)),
    ]
    models = {"data": [{"id": "tiny"}, {"id": "tuned", "parent": "tiny"}, {"id": "team:tuned", "parent": "tiny"}]}
    async with serve_pair(prefill_info=models) as (cluster, prefill, decode):
        decode.info |= models
        backend = cluster.router.backend.sglang
        await eventually(lambda: all(each.adapters for each in backend.monitors.values()), "both list the adapter", 60)
        with mock.patch.object(backend.prefixes, "search", wraps=backend.prefixes.search) as search:
            (await cluster.http.post(chat, json={"model": "tuned"})).raise_for_status()
            assert search.call_args.args[0].model == "tuned"
        for path, body, expected in cases:
            prefill.bodies.clear()
            decode.bodies.clear()
            (await cluster.http.post(path, json=body)).raise_for_status()
            assert {(each.get("model"), each.get("lora_path")) for each in prefill.bodies + decode.bodies} == {expected}
        for path, model in [("/v1/responses", "tuned"), ("/v1/responses", "tiny:tuned"), ("/v1/rerank", "tuned")]:
            refused = await cluster.http.post(path, json={"model": model})
            assert (refused.status_code, refused.json()["error"]["param"]) == (400, "model")
