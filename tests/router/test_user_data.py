"""The router removes a field only where the engine would act on it. Elsewhere, the same name is the user's data."""

import json

import pytest

from kvferry.router.backends.proxy.bodies import read, splice
from kvferry.router.backends.vllm import bodies

IMAGE = {"type": "image_url", "image_url": {"url": "data:,"}}
RECORD = {"uuid": "mine", "kv_transfer_params": "mine", "content": [{"uuid": "mine"}], "output": {"uuid": "mine"}}


def sanitize(body):
    parsed = read(bytearray(json.dumps(body).encode()))
    bodies.drop_transfer_params(parsed)
    bodies.drop_cache_ids(parsed)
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
def test_sanitizing_removes_the_client_supplied_uuid_of_every_content_part(build, padding):
    assert sanitize(build(IMAGE | padding | {"uuid": "theirs"})) == build(IMAGE | padding)
