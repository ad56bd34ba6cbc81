"""What of a client's request reaches vLLM: everything, except what could affect another client."""

import json
import math

import pytest

from tests.fakes.vllm import REQUEST, vllm_cluster

FORM = "/v1/audio/transcriptions"
PEER = {"host": "peer.invalid"}


def list_bodies(router):
    return [each.body for server in (*router.prefill, *router.decode) for each in server.asked]


async def post_form(router, *parts, content_type="multipart/form-data; boundary=B"):
    content = b"".join(b"--B\r\nContent-Disposition: form-data; %b\r\n\r\n%b\r\n" % part for part in parts) + b"--B--\r\n"
    return await router.http.post(FORM, content=content, headers={"content-type": content_type})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_all_json_that_python_accepts_reaches_both_instances(encoding):
    fields = {"prompt": "a\ud83d", "logit_bias": {"5": -math.inf}, "\udc00": 10**30, "image": "A" * (9 << 20)}
    async with vllm_cluster([{}], [{}]) as router:
        response = await router.http.post("/v1/completions", content=json.dumps(REQUEST | fields).encode(encoding))
        assert (response.status_code, router.decode[0].fetched) == (200, 1)
        assert all(fields.items() <= body.items() for body in list_bodies(router))


@pytest.mark.parametrize("field", ["model", "cache_salt", "kv_namespace", "request_id", "previous_response_id"])
async def test_surrogate_in_a_field_that_the_router_reads_is_no_internal_error(field):
    async with vllm_cluster([{}], [{}]) as router:
        for path in ("/v1/completions", "/v1/responses"):
            assert (await router.http.post(path, content=json.dumps(REQUEST | {field: "\ud83d"}))).status_code < 500
        assert (await router.http.post("/admin/api/ListRequests", json={})).status_code == 200


async def test_request_id_in_the_body_is_not_overridden():
    async with vllm_cluster([{}], [{}]) as router:
        assert (await router.ask(request_id="mine")).headers["x-request-id"] == "mine"
        [asked] = router.decode[0].asked
        assert (asked.body["request_id"], asked.headers.get("x-request-id")) == ("mine", None)


async def test_client_supplied_transfer_params_of_any_connector_never_reach_the_engines():
    params = {"ec_transfer_params": PEER, "kv_transfer_params": PEER, "future_transfer_params": PEER}
    body = REQUEST | params | {"vllm_xargs": params, "sampling_params": params | {"extra_args": params}}
    kept = {"tools": [{"properties": {"kv_transfer_params": {}}}]}
    async with vllm_cluster([{}], [{}], ignore_reserved_fields=True) as router:
        for path in ("/v1/completions", "/v1/messages", "/v1/embeddings", "/v1/decisions", "/v1/completions/render"):
            escaped = json.dumps(body | kept).replace("ec_", r"\u0065c_")
            assert (await router.http.post(path, content=escaped)).status_code == 200
        assert "peer.invalid" not in repr(list_bodies(router))
        assert all(kept.items() <= each.items() for each in list_bodies(router))


async def test_http_form_with_kv_transfer_params_is_rejected_however_the_field_name_is_encoded():
    parts = [
        (b"name=kv_transfer_params", b"{}"),
        (b'NAME = "ec_transfer_params"', b"{}"),
        (b"name*=utf-8''kv%5Ftransfer_params", b"{}"),
        (b'name="kv\\_transfer_params"', b"{}"),
        (b'name="vllm_xargs[ec_transfer_params]"', b"x"),
        (b'name="vllm_xargs"', rb'{"\u006bv_transfer_params": "x"}'),
        (b'name="kv_transfer_params"; filename="a"', b"{}"),
    ]
    async with vllm_cluster([{}], [{}]) as router:
        assert [(await post_form(router, part)).status_code for part in parts] == [400] * len(parts)
        wide = b'name="vllm_xargs"', '{"kv_transfer_params": "x"}'.encode("utf-16")
        assert (await post_form(router, wide, content_type="multipart/form-data; charset=utf-16; boundary=B")).status_code == 400
        assert (await router.http.post(FORM, data={"kv_transfer_params": "x"})).status_code == 400
        assert not list_bodies(router)
        # Parsers disagree about which name counts, so the engine must see only the one that was checked.
        await post_form(router, (b'name="prompt"; name="kv_transfer_params"', b"x"))
        assert list_bodies(router) == [{"prompt": "x"}]


async def test_multipart_form_request_is_routed_to_an_instance_that_serves_its_model():
    fields = {"model": (None, "audio"), "prompt": (None, 'Say "kv_transfer_params" in München\r\n--')}
    async with vllm_cluster([{}], [{}, {"models": ("audio",)}]) as router:
        response = await router.http.post(FORM, files=fields | {"file": ("a b.wav", bytes(range(256)), "audio/wav")})
        body = router.decode[1].asked[0].body
        assert (response.status_code, body["prompt"]) == (200, fields["prompt"][1])
        assert (body["file"].filename, body["file"].content_type) == ("a b.wav", "audio/wav")
        for raw in (b"", b"--B\r\n", b"--B\r\nno headers\r\n--B--", b"--B\r\n\r\n\r\n\r\n--B--"):
            broken = await router.http.post(FORM, content=raw, headers={"content-type": "multipart/form-data; boundary=B"})
            assert broken.status_code == 400


async def test_stored_response_is_visible_only_to_its_tenant(tmp_path):
    tenants = {"acme": "acme", "rival": "rival", "shared": "", "gateway": "*"}
    keys = tmp_path / "keys.toml"
    keys.write_text("".join(f'[[keys]]\nname="{name}"\nkey="{name}"\ntenant="{each}"\n' for name, each in tenants.items()))
    async with vllm_cluster([{}], [{}, {}], api_keys_file=keys) as router:

        async def call(key, method, suffix="", **body):
            return await router.http.request(method, f"/v1/responses{suffix}", json=body, headers={"x-kvferry-key": key})

        async def access(key, id_):
            calls = ("GET", f"/{id_}", {}), ("POST", f"/{id_}/cancel", {}), ("POST", "", {"previous_response_id": id_})
            return {(await call(key, method, suffix, **body)).status_code for method, suffix, body in calls}

        for owner, readers in (("acme", {"acme"}), ("shared", {"shared", "gateway"})):
            id_ = (await call(owner, "POST", input="secret")).json()["id"]
            assert {key: await access(key, id_) for key in tenants} == {key: {200 if key in readers else 404} for key in tenants}
            for key in tenants.keys() - readers:
                assert (await call(key, "POST", input="overwritten", request_id=id_)).status_code == 400


@pytest.mark.parametrize(
    ("allowed", "expected"),
    [((), None), (("*",), "*"), (("https://a.example",), "https://a.example"), (("https://b.example",), None)],
)
async def test_cors_headers_are_sent_only_for_allowed_origins_and_never_on_admin_routes(allowed, expected, tmp_path):
    (keys := tmp_path / "keys.toml").write_text('[[keys]]\nname="a"\nkey="a"\nrole="admin"\n')
    origin = {"origin": "https://a.example"}
    key = {"authorization": "Bearer a"}
    preflight = origin | {"access-control-request-method": "POST", "access-control-request-headers": "authorization"}
    async with vllm_cluster([{}], [{}], allowed_origins=allowed, api_keys_file=keys) as router:
        responses = [
            await router.http.options("/v1/completions", headers=preflight),
            await router.http.post("/v1/completions", json=REQUEST | {"stream": True}, headers=origin | key),
            await router.http.post("/v1/completions", json=REQUEST, headers=origin),
        ]
        assert [each.status_code for each in responses] == [200 if expected else 401, 200, 401]
        assert {each.headers.get("access-control-allow-origin") for each in responses} == {expected}
        assert responses[0].headers.get("access-control-allow-headers") == (expected and "authorization")
        assert "access-control-allow-origin" not in (await router.http.get("/admin/state.json", headers=origin | key)).headers


async def test_deeply_nested_body_is_never_an_internal_error():
    async with vllm_cluster([{}], [{}]) as router:
        for depth, status in ((300, 200), (100_000, 400)):
            content = b'{"prompt": "a", "nested": %b}' % (b"[" * depth + b"]" * depth)
            assert (await router.http.post("/v1/completions", content=content)).status_code == status
