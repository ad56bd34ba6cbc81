"""vLLM's less common routes and fields work through the router, or are refused with the reason."""

import asyncio

import pytest

from tests.fakes.cluster import eventually
from tests.fakes.vllm import REQUEST, vllm_cluster

CHAT = {"model": "m", "messages": [{"role": "user", "content": "other text"}]}


@pytest.mark.parametrize("num_tokens", [3, 100_000])
async def test_prompt_token_ids_reach_both_instances(num_tokens):
    ids = list(range(num_tokens))
    body = CHAT | {"kv_transfer_params": {"prompt_token_ids": ids, "do_remote_prefill": False, "remote_host": None}}
    async with vllm_cluster([{}], [{}]) as router:
        [prefill], [decode] = router.prefill, router.decode
        for path in ("/v1/chat/completions", "/v1/messages", "/v1/responses", "/cohere/v2/chat", "/v1/chat/completions/render"):
            assert (await router.http.post(path, json=body | {"return_prompt_text": True})).status_code == 200
        assert (decode.fetched, len(decode.asked)) == (3, 5)
        for asked in prefill.asked + decode.asked:
            assert asked.body["kv_transfer_params"].get("prompt_token_ids") == ids
            assert asked.body["return_prompt_text"]


async def test_request_with_prompt_token_ids_is_placed_by_them_and_not_by_its_messages():
    async with vllm_cluster() as router:
        chosen = []
        for number, token in enumerate((1, 2, 2, 1, 1)):
            body = {"messages": [{"content": str(number)}], "kv_transfer_params": {"prompt_token_ids": [token] * 3000}}
            chosen.append((await router.http.post("/v1/chat/completions", json=CHAT | body)).json()["kvferry"]["prefill"])
        assert chosen[0] == chosen[3] == chosen[4]
        assert chosen[1] == chosen[2]


async def test_malformed_prompt_token_ids_are_left_for_vllm_to_refuse():
    async with vllm_cluster([{}], [{}]) as router:
        for ids in ([], "text", [1, "a"], [-1], {"a": 1}, 5, "x" * 300_000):
            await router.http.post("/v1/chat/completions", json=CHAT | {"kv_transfer_params": {"prompt_token_ids": ids}})
            assert router.decode[0].asked[-1].body["kv_transfer_params"]["prompt_token_ids"] == ids


async def test_reserved_field_is_refused_by_name():
    cases = {
        "kv_transfer_params.do_remote_decode": {"kv_transfer_params": {"do_remote_decode": True}},
        "kv_transfer_params": {"vllm_xargs": {"kv_transfer_params": "x"}},
        "ec_transfer_params": {"ec_transfer_params": {"item": 1}},
        "request_id": {"request_id": "mine", "kv_namespace": "acme"},
    }
    async with vllm_cluster([{}], [{}]) as router:
        for name, fields in cases.items():
            response = await router.ask("responses", **fields)
            assert response.status_code == 400
            assert response.json()["error"]["param"] == name
            assert "Remove it" in response.text
        assert not router.prefill[0].asked + router.decode[0].asked


async def test_invocation_is_disaggregated_on_the_route_that_its_body_fits():
    servers = [{"models": ("m", "tuned"), "adapters": ("tuned",)}]
    async with vllm_cluster(servers, servers) as router:
        await router.http.post("/invocations", json=REQUEST)
        await router.http.post("/invocations", json=CHAT, headers={"X-Amzn-SageMaker-Adapter-Identifier": "tuned"})
        assert "/v1/embeddings" in (await router.http.post("/invocations", json={"input": "a"})).text
        assert "sessions" in (await router.http.post("/invocations", json={"requestType": "NEW_SESSION"})).text
        received = [(each.path, each.body["model"]) for each in router.decode[0].asked]
        assert received == [("/v1/completions", "m"), ("/v1/chat/completions", "tuned")]
        assert router.decode[0].fetched == 2


async def test_abort_by_id_reaches_all_decode_instances_unless_the_key_is_a_tenants(tmp_path):
    keys = tmp_path / "keys.toml"
    keys.write_text('[[keys]]\nname="acme"\nkey="acme"\n[[keys]]\nname="gateway"\nkey="gateway"\ntenant="*"\n')
    body = {"request_ids": ["mine"]}
    async with vllm_cluster([{}], [{}, {}], api_keys_file=keys) as router:

        async def abort(key):
            return await router.http.post("/inference/v1/abort_requests", json=body, headers={"x-kvferry-key": key})

        assert [(await abort(key)).status_code for key in ("acme", "gateway")] == [200, 200]
        assert [[each.body for each in server.asked] for server in router.decode] == [[body], [body]]
        router.decode[1].breaks = True
        response = await abort("gateway")
        assert response.status_code == 502
        assert router.decode[1].url in response.text


async def test_load_counts_the_open_requests():
    hold = asyncio.Event()
    async with vllm_cluster([{}], [{"hold": hold}]) as router:
        assert (await router.http.get("/load")).json() == {"server_load": 0}
        request = asyncio.create_task(router.ask())
        await eventually(lambda: router.decode[0].asked, "the request is decoding")
        assert (await router.http.get("/load")).json() == {"server_load": 1}
        hold.set()
        await request
