"""Once a request has ended, the router keeps and logs no long string of its client, whichever field or header had it."""

import gc
import logging
import re
import types

import pytest
from aiohttp import web

from kvferry.proto.codec.admin import METHODS
from tests.fakes.sglang import serve_pair
from tests.fakes.vllm import vllm_cluster

FIELDS = (
    *("model", "request_id", "rid", "user", "cache_salt", "kv_namespace", "previous_response_id", "lora_path", "extra_key"),
    *("priority", "prompt_cache_key", "prompt_cache_retention", "reasoning_effort", "routed_dp_rank", "session_id"),
)
HEADERS = (
    *("x-request-id", "x-kvferry-namespace", "x-data-parallel-rank", "x-vllm-priority", "x-override-priority", "traceparent"),
    *("x-amzn-sagemaker-adapter-identifier", "authorization", "origin", "user-agent"),
)
MESSAGES = {"messages": [{"role": "user", "content": "hi"}]}
BODIES = {
    "/v1/completions": {"prompt": "hi"},
    "/v1/chat/completions": MESSAGES | {"stream": True},
    "/v1/messages": MESSAGES,
    "/v1/responses": {"input": "hi"},
}
LONG = re.compile(r"LONG_([\w-]+?)_z{2000}")


def lengthen(name):
    """Return a string that fits into a header, and shows where it came from."""
    return f"LONG_{name}_" + "z" * 6000


def find_kept(router):
    """Return the origins of the long strings that the router's objects refer to."""
    found = set()
    seen = set()
    pending = [router]
    while pending:
        value = pending.pop()
        # These lead to the test's own objects, or to the last request of an open connection.
        is_foreign = type(value).__module__.startswith(("asyncio", "_asyncio", "uvloop", "logging", "tests"))
        if id(value) in seen or is_foreign or isinstance(value, type | types.ModuleType | types.FunctionType | web.BaseRequest):
            continue
        seen.add(id(value))
        if isinstance(value, str | bytes | bytearray):
            found.update(LONG.findall(repr(value)))
        pending += gc.get_referents(value)
        if isinstance(value, dict):  # The collector omits keys that are strings.
            pending += value
    return found


async def send_all(http, model):
    for path, prompt in BODIES.items():
        body = {"model": model, **prompt}
        for name in FIELDS:
            assert (await http.post(path, json=body | {name: lengthen(name)})).status_code < 500
        for name in HEADERS:
            assert (await http.post(path, json=body, headers={name: lengthen(name)})).status_code < 500
    for path in ("/", "/v1/models/", "/v1/responses/", "/version?", "/v1/realtime?model="):
        await http.get(path + lengthen("url"))
    (await http.post("/v1/completions", json={"model": model, "prompt": "hi"})).raise_for_status()


@pytest.fixture(autouse=True)
def check_log(caplog):
    caplog.set_level(logging.INFO, "kvferry")
    yield
    messages = [each.getMessage() for each in caplog.get_records("call") if each.name.startswith("kvferry")]
    assert not LONG.findall("\n".join(messages))


async def test_requests_to_vllm():
    async with vllm_cluster() as fleet:
        fleet.decode[1].responses[lengthen("previous_response_id")] = "stored"
        await send_all(fleet.http, "m")
        assert not find_kept(fleet.cluster.router)


async def test_requests_to_sglang():
    async with serve_pair() as (cluster, _, decode):
        decode.result = {"id": lengthen("response"), "usage": {"prompt_tokens": 1, "completion_tokens": 1}}
        await send_all(cluster.http, "tiny")
        assert not find_kept(cluster.router)


def list_long_bodies(message):
    """Yield a JSON body for each string field of a protobuf message, at any depth."""
    for field in message.fields:
        values = [lengthen(field.name)] if field.type == field.TYPE_STRING else []
        if field.message_type:
            values = list_long_bodies(field.message_type)
        for value in values:
            yield {field.name: [value] if field.is_repeated else value}


async def test_admin_calls():
    async with vllm_cluster(admin_key="key") as fleet:
        for name, method in METHODS.items():
            for body in list_long_bodies(method.request.message.DESCRIPTOR):
                response = await fleet.http.post(f"/admin/api/{name}", json=body, headers={"authorization": "Bearer key"})
                is_prompt = "text" in body.get("prefix", ())
                assert ("at most 1024 characters" in response.text) != is_prompt, name
        assert not find_kept(fleet.cluster.router)
