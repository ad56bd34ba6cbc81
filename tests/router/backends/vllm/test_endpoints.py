"""vLLM's token API, stored responses and realtime sessions through the router."""

import aiohttp
import pytest

from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import vllm_cluster


@pytest.mark.parametrize("n", [1, 2])
async def test_router_drops_kv_transfer_params_that_a_client_nests_in_vllm_xargs_or_extra_args(n):
    extra = {"kv_transfer_params": "x", "a": 1}
    async with vllm_cluster([{}], [{}], ignore_reserved_fields=True) as router:
        await router.ask(vllm_xargs=extra, n=n)
        await router.http.post("/inference/v1/generate", json={"sampling_params": {"extra_args": extra, "n": n}})
        form = {"model": (None, "m"), "vllm_xargs": (None, '{"kv_transfer_params": "x"}')}
        assert (await router.http.post("/v1/audio/transcriptions", files=form)).status_code == 400
    bodies = [each.body for each in router.prefill[0].asked + router.decode[0].asked]
    assert [body.get("vllm_xargs") or body["sampling_params"]["extra_args"] for body in bodies] == [{"a": 1}] * (4 // n)


@pytest.mark.parametrize("sampling", [{}, {"max_tokens": 9, "min_tokens": 4, "seed": 1}])
async def test_generate_requests_with_token_ids_are_split_between_prefill_and_decode(sampling):
    async with vllm_cluster([{}], [{}]) as router:
        for fields in ({}, {"n": 2}, {"prompt_logprobs": 0}):
            await router.http.post("/inference/v1/generate", json={"token_ids": [1, 2], "sampling_params": sampling | fields})
    assert [each.body["sampling_params"] for each in router.prefill[0].asked] == [{"max_tokens": 1}]
    assert router.decode[0].asked[0].body["sampling_params"] == sampling
    assert (router.decode[0].fetched, router.decode[0].computed) == (1, 2)


async def test_any_router_finds_a_stored_response():
    async with (
        vllm_cluster([{}], [{}] * 3) as router,
        serving([], prefill=(router.prefill[0].url,), decode=tuple(each.url for each in router.decode)) as other,
    ):
        for text in "abc":
            created = (await router.http.post("/v1/responses", json={"input": text})).json()
            for method, suffix in (("GET", ""), ("GET", "?starting_after=2"), ("POST", "/cancel")):
                path = f"/v1/responses/{created['id']}{suffix}"
                assert (await other.http.request(method, path)).json() == {"text": created["text"], "call": f"{method} {path}"}
            for _ in range(2):
                body = {"input": "more", "previous_response_id": created["id"]}
                created = (await other.http.post("/v1/responses", json=body)).raise_for_status().json()
        assert [len(each.responses) for each in router.decode] == [3, 3, 3]
        assert (await router.http.get("/v1/responses/resp_unknown")).status_code == 404
        assert (await router.http.get("/v1/responses/..%2F..%2Fmetrics")).status_code == 400
        router.decode[2].status = 500
        assert (await other.http.post("/v1/responses", json=body)).status_code == 503


@pytest.mark.parametrize("source_status", [200, 503], ids=["restarted", "down"])
async def test_stored_response_is_found_after_another_router_migrated_it_to_another_instance(source_status):
    async with vllm_cluster([{}], [{"can_resume": True}] * 3) as router:
        response_id = (await router.http.post("/v1/responses", json={"input": "a"})).json()["id"]
        _, target, source = sorted(router.decode, key=lambda each: len(each.responses))
        target.responses[response_id] = source.responses.pop(response_id)
        source.status = source_status
        next_turn = await router.http.post("/v1/responses", json={"input": "more", "previous_response_id": response_id})
        assert next_turn.json()["id"] in target.responses
        assert (await router.http.get(f"/v1/responses/{response_id}")).json()["text"] == target.responses[response_id]


async def test_a_trailing_slash_redirect_keeps_the_query():
    async with vllm_cluster([{}], [{}]) as router:
        assert (await router.http.post("/v1/completions/?a=b%20c")).headers["location"] == "../completions?a=b%20c"


@pytest.mark.parametrize(("closer", "code"), [("engine", 4001), ("client", 1000), ("router", 1001)])
async def test_realtime_sessions_are_relayed(closer, code):
    async with vllm_cluster([{}], [{}, *[{"models": ("audio",)}] * 2]) as router, aiohttp.ClientSession() as session:
        router.decode[1].status = 500
        engine = router.decode[2]
        async with session.ws_connect(str(router.http.base_url.join("/v1/realtime?model=audio"))) as socket:
            assert await socket.receive_str() == engine.url
            await socket.send_bytes(b"pcm")
            assert await socket.receive_bytes() == b"pcm"
            assert router.cluster.router.cluster.registry.get_load(engine.url) == 1
            if closer == "router":
                router.cluster.router._admission.abort_all()
            else:
                await (socket.send_str("4001") if closer == "engine" else socket.close())
            await socket.receive()
            assert socket.close_code == code
        await eventually(lambda: not engine.running, "the engine's session has ended")
        await router.until(lambda body: not any(each["requests"] for each in body["instances"]))


async def test_refused_realtime_handshake_returns_its_http_status():
    async with vllm_cluster([{}], [{"api_key": "k"}]) as router, aiohttp.ClientSession() as session:
        url = str(router.http.base_url.join("/v1/realtime"))
        key = {"authorization": "Bearer k"}
        assert (await router.http.get(url)).status_code == 400
        for headers, status in (({}, 401), (key | {"x-kvferry-namespace": "acme"}, 400)):
            with pytest.raises(aiohttp.WSServerHandshakeError) as refusal:
                await session.ws_connect(url, headers=headers)
            assert refusal.value.status == status
        async with session.ws_connect(url, headers=key) as socket:
            assert await socket.receive_str() == router.decode[0].url


async def test_render_fingerprint_route_is_proxied():
    async with vllm_cluster([{}], [{}]) as router:
        response = await router.http.get("/inference/v1/render_fingerprint")
    assert response.status_code == 200
    assert response.json()["object"] == "list"  # The fake instance returns its models for any other GET.
