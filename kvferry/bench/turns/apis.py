"""Puts a conversation into each API's request, and finds the tokens in each API's stream. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from tokenizers import Tokenizer

from kvferry.bench.turns.config import Api
from kvferry.bench.turns.workload import READ_TOOL, SYSTEM_PROMPT, TASK, TOOL_SCHEMA, TOOLS, Step, render_message
from kvferry.config import Engine

_Json = dict[str, Any]
_TASK_MESSAGE = {"role": "user", "content": TASK}
_TEXT_FIELDS = ("content", "reasoning", "reasoning_content", "text", "thinking", "partial_json")
_LAST_EVENTS = ("message_stop", "response.completed", "response.incomplete")


@dataclass(frozen=True, slots=True)
class Request:
    route: str
    body: _Json


@dataclass(frozen=True, slots=True)
class Output:
    """A response's text, and the arrival of each of its tokens in seconds since the request."""

    text: str
    token_seconds: list[float]
    is_complete: bool


class Codec:
    """Builds the greedy streaming requests for one model, and reads their responses."""

    def __init__(self, engine: Engine, model: str, tokenizer: Tokenizer) -> None:
        self._engine = engine
        self._model = model
        self._tokenizer = tokenizer
        self._token_ids: dict[str, list[int]] = {}

    def build_request(self, api: Api, steps: Sequence[Step], max_tokens: int) -> Request:
        common = {"model": self._model, "stream": True, "temperature": 0}
        plain = _list_plain_messages(steps)
        system, *dialogue = plain
        if api in (Api.CHAT, Api.CHAT_TOOLS):
            prompt = _build_chat_with_tools(steps) if api.has_tools else {"messages": plain}
            return Request("/v1/chat/completions", {**common, **prompt, "max_tokens": max_tokens})
        if api in (Api.MESSAGES, Api.MESSAGES_TOOLS):
            prompt = _build_messages_with_tools(steps) if api.has_tools else {"system": system["content"], "messages": dialogue}
            return Request("/v1/messages", {**common, **prompt, "max_tokens": max_tokens})
        if api in (Api.RESPONSES, Api.RESPONSES_TOOLS):
            prompt = _build_responses_with_tools(steps) if api.has_tools else {"input": plain}
            return Request("/v1/responses", {**common, **prompt, "max_output_tokens": max_tokens, "store": False})
        pieces = [*map(render_message, plain), "<|im_start|>assistant\n"]
        if api is Api.IDS and self._engine is Engine.SGLANG:  # sglang-router accepts token IDs only on this route.
            sampling = {"temperature": 0, "max_new_tokens": max_tokens}
            return Request("/generate", {"input_ids": self._tokenize(pieces), "sampling_params": sampling, "stream": True})
        prompt = {"prompt": "".join(pieces) if api is Api.TEXT else self._tokenize(pieces)}
        return Request("/v1/completions", {**common, **prompt, "max_tokens": max_tokens})

    def read_output(self, events: Iterable[tuple[float, _Json]]) -> Output:
        """Time the tokens by tokenizing the text, because an event may have no token or several, and few APIs say how many."""
        text = ""
        char_seconds: list[float] = []
        is_complete = False
        for seconds, event in events:
            # The events of /generate repeat the text so far.
            piece = event.get("text", "").removeprefix(text) if "meta_info" in event else _read_text(event)
            text += piece
            char_seconds += [seconds] * len(piece)
            is_complete |= _is_last(event)
        offsets = self._tokenizer.encode(text, add_special_tokens=False).offsets
        token_seconds = [char_seconds[max(0, end - 1)] for _, end in offsets]
        return Output(text, token_seconds, is_complete)

    def _tokenize(self, pieces: Iterable[str]) -> list[int]:
        token_ids: list[int] = []
        for piece in pieces:
            if piece not in self._token_ids:
                self._token_ids[piece] = self._tokenizer.encode(piece, add_special_tokens=False).ids
            token_ids += self._token_ids[piece]
        return token_ids


def _list_plain_messages(steps: Sequence[Step]) -> list[dict[str, str]]:
    tools = "".join(f"\n{name}: {description}" for name, description in TOOLS.items())
    messages = [{"role": "system", "content": SYSTEM_PROMPT + tools}, _TASK_MESSAGE]
    for step in steps:
        messages += step.list_plain_messages()
    return messages


def _list_functions(schema_field: str) -> list[_Json]:
    return [{"name": name, "description": description, schema_field: TOOL_SCHEMA} for name, description in TOOLS.items()]


def _build_chat_with_tools(steps: Sequence[Step]) -> _Json:
    messages: list[_Json] = [{"role": "system", "content": SYSTEM_PROMPT}, _TASK_MESSAGE]
    for step in steps:
        call = {"id": step.call_id, "type": "function", "function": {"name": READ_TOOL, "arguments": json.dumps(step.arguments)}}
        messages.append({"role": "assistant", "content": step.remark, "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": step.call_id, "content": step.result})
    tools = [{"type": "function", "function": function} for function in _list_functions("parameters")]
    return {"tools": tools, "messages": messages}


def _build_messages_with_tools(steps: Sequence[Step]) -> _Json:
    messages: list[_Json] = [_TASK_MESSAGE]
    for step in steps:
        call = {"type": "tool_use", "id": step.call_id, "name": READ_TOOL, "input": step.arguments}
        result = {"type": "tool_result", "tool_use_id": step.call_id, "content": step.result}
        messages.append({"role": "assistant", "content": [{"type": "text", "text": step.remark}, call]})
        messages.append({"role": "user", "content": [result]})
    return {"system": SYSTEM_PROMPT, "tools": _list_functions("input_schema"), "messages": messages}


def _build_responses_with_tools(steps: Sequence[Step]) -> _Json:
    items: list[_Json] = [_TASK_MESSAGE]
    for step in steps:
        arguments = json.dumps(step.arguments)
        items.append({"role": "assistant", "content": step.remark})
        items.append({"type": "function_call", "call_id": step.call_id, "name": READ_TOOL, "arguments": arguments})
        items.append({"type": "function_call_output", "call_id": step.call_id, "output": step.result})
    tools = [{"type": "function", **function} for function in _list_functions("parameters")]
    return {"instructions": SYSTEM_PROMPT, "tools": tools, "input": items}


def _read_text(event: _Json) -> str:
    """Return what the model generated in an event: content, reasoning or part of a tool call."""
    choice = (event.get("choices") or [event])[0]
    delta = choice.get("delta") or {}
    if isinstance(delta, str):
        return delta
    if choice is not event and "text" in choice:
        return str(choice["text"] or "")
    text: str = next(filter(None, map(delta.get, _TEXT_FIELDS)), "")
    for call in delta.get("tool_calls") or ():
        function = call.get("function") or {}
        text += (function.get("name") or "") + (function.get("arguments") or "")
    return text


def _is_last(event: _Json) -> bool:
    reasons = {choice.get("finish_reason") for choice in event.get("choices") or ()}
    if finish := event.get("meta_info", {}).get("finish_reason"):
        reasons.add(finish["type"])
    return event.get("type") in _LAST_EVENTS or bool(reasons & {"stop", "length", "tool_calls"})
