"""The router edits a field only where the engine would act on it. Elsewhere, the same name is the user's data."""

import json

import pytest

from kvferry.errors import InvalidRequestError
from kvferry.router.backends.vllm import bodies
from kvferry.router.backends.vllm.media_ids import scope_media_ids
from kvferry.router.payloads.bodies import read, splice

IMAGE = {"type": "image_url", "image_url": {"url": "data:,"}}
RECORD = {"uuid": "mine", "kv_transfer_params": "mine", "content": [{"uuid": "mine"}], "output": {"uuid": "mine"}}


def sanitize(body, tenant="acme"):
    parsed = read(bytearray(json.dumps(body).encode()))
    bodies.drop_transfer_params(parsed)
    scope_media_ids(parsed, tenant)
    return json.loads(bytes(splice(parsed)))


@pytest.fixture(params=[0, 20_000, 300_000], ids=["parsed", "prompt unparsed", "unparsed"])
def padding(request):
    return {"padding": "x" * request.param}


def test_sanitizing_keeps_uuid_fields_in_user_data_such_as_tool_arguments(padding):
    record = RECORD | padding
    body = {
        "messages": [
            {"role": "user", "uuid": "mine", "content": "hi", **padding},
            {"role": "assistant", "content": [{"type": "tool_use", "input": record}], "tool_calls": [record]},
            {"role": "user", "content": [{"type": "text", "text": "hi", "content": [record]}]},
        ],
        "input": [{"type": "function_call", "uuid": "mine", "arguments": json.dumps(record)}],
        "documents": [{"uuid": "mine", "title": "a", "content": "text", **padding}],
        "tools": [{"type": "function", "function": {"parameters": {"properties": record}}, **record}],
        "questions": {"uuid": {"type": "text"}, "content": record},
        "vllm_xargs": {"uuid": "mine", **padding},
        "future_field": {"uuid": "mine", **padding},
        "uuid": "mine",
        **dict.fromkeys(("chat_template_kwargs", "mm_processor_kwargs", "media_io_kwargs", "metadata", "state"), record),
    }
    assert sanitize(body) == body


@pytest.mark.parametrize(
    "build",
    [
        lambda part: {"messages": [{"role": "user", "uuid": "mine", "content": ["hi", part]}]},
        lambda part: {"messages": [[{"role": "user", "content": [part]}]]},
        lambda part: {"messages": [{"role": "assistant", "reasoning": part | {"type": "prompt_embeds"}}]},
        lambda part: {"input": [{"type": "function_call_output", "output": [part]}]},
        lambda part: {"query": {"content": [part]}, "documents": ["text", {"uuid": "mine", "content": [part]}]},
        lambda part: {name: [{"content": [part]}] for name in ("queries", "items", "data_1", "data_2", "text_1", "text_2")},
        lambda part: {"token_ids": [1, 2], "content_parts": [part]},
    ],
    ids=["chat", "batch", "reasoning", "tool result", "rerank", "score", "generate"],
)
def test_uuid_of_every_content_part_is_scoped_to_its_tenant(build, padding):
    part = IMAGE | padding | {'a"uuid': "mine"}
    body = build(part | {"uuid": "cat"})
    assert sanitize(body) == build(part | {"uuid": scope("cat", "acme")})
    assert sanitize(build(part | {"uuid": None})) == build(part | {"uuid": None})
    with pytest.raises(InvalidRequestError, match="uuid: must be a string"):
        sanitize(build(part | {"uuid": 7}))


def scope(uuid, tenant):
    return sanitize({"content_parts": [{"uuid": uuid}]}, tenant)["content_parts"][0]["uuid"]


def test_no_tenant_can_spell_the_media_id_of_another():
    theirs = scope("cat", "acme")
    attempts = [scope(uuid, tenant) for uuid in ("cat", theirs) for tenant in ("", "other", "acme-")]
    assert len({"cat", theirs, *attempts}) == 8
    assert scope("dog", "acme") != theirs
