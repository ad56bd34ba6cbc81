"""What a prefill server is asked for."""

from __future__ import annotations

import json

from kvferry.router.backends.vllm.bodies import for_prefill


def test_prefill_gets_the_fields_that_affect_the_prompt_and_not_the_costly_output_options() -> None:
    prompt = {
        "model": "m",
        "messages": [{"role": "user", "content": "hi"}],
        "tools": [{"type": "function", "function": {"name": "f"}}],
        "tool_choice": "auto",
        "response_format": {"type": "json_object"},
        "chat_template_kwargs": {"enable_thinking": False},
        "truncate_prompt_tokens": 9,
        "cache_salt": "s",
        "logit_bias": {"5": 1},
        "a_future_field": [1],
    }
    answer = {
        "structured_outputs": {"regex": "a+"},
        "seed": 1,
        "logprobs": True,
        "top_logprobs": 2,
        "return_token_ids": True,
        "min_tokens": 3,
        "stream_options": {"include_usage": True},
    }
    own = {"max_tokens", "max_completion_tokens", "stream", "kv_transfer_params"}
    asked = json.loads(for_prefill({**prompt, **answer, "stream": True, "max_tokens": 50}))
    assert {name: value for name, value in asked.items() if name not in own} == prompt
    assert (asked["max_tokens"], asked["stream"]) == (1, False)


def test_messages_api_prefill_with_a_forced_tool_stops_before_the_tool_arguments() -> None:
    body = {"messages": [], "stop_sequences": ["END"], "tool_choice": {"type": "tool", "name": "f"}}
    forced = json.loads(for_prefill(body))
    assert forced["stop_sequences"] == ["{"]
    assert forced["tool_choice"] == body["tool_choice"], "the first token needs the tool's grammar"
    assert json.loads(for_prefill(body | {"tool_choice": {"type": "auto"}}))["stop_sequences"] == ["END"]
