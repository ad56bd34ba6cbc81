"""Generates the turns of an agent's conversation, and writes them as the clients of each API do."""

import json
from dataclasses import dataclass

PATHS = ("/v1/chat/completions", "/v1/messages", "/v1/responses")
_WORDS = ("a", "read", "wörd", "語", '"role":"user"', "\\", "\n", "x = [1, {2}]", "🙂")
_SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}}


@dataclass(frozen=True)
class Exchange:
    """A reply of the model, followed by the ``results`` of its tool calls or, if it made none, by the user's ``question``."""

    reasoning: str
    answer: str
    results: dict[str, str]
    question: str


class Conversation:
    """Starts with a task of ``num_first_words`` words. Each later text has at most ``max_words``."""

    def __init__(self, rng, num_first_words, max_words, *, num_tools=0, reasons=False):
        self._rng = rng
        self._max_words = max_words
        self._reasons = reasons
        self.system = self._write()
        self.tools = {f"tool{number}": self._write() for number in range(num_tools)}
        self.task = self._write(num_first_words)
        self.exchanges = []

    def extend(self):
        num_calls = self._rng.choice((0, 1, 1, 2)) if self.tools else 0
        results = {f"call{len(self.exchanges)}x{number}": self._write() for number in range(num_calls)}
        reasoning = self._write(self._max_words) if self._reasons else ""
        answer = "" if results else self._write()
        self.exchanges.append(Exchange(reasoning, answer, results, "" if results else self._write()))

    def build(self, path):
        """Return the current turn as a request for one token."""
        builders = dict(zip(PATHS, (self._build_chat, self._build_messages, self._build_responses), strict=True))
        return {name: value for name, value in builders[path]().items() if value}

    def _write(self, num_words=0):
        return " ".join(["so", *self._rng.choices(_WORDS, k=num_words or self._rng.randint(1, self._max_words)), "end"])

    def _build_chat(self):
        messages = [{"role": "system", "content": self.system}, {"role": "user", "content": self.task}]
        for each in self.exchanges:
            reply = {"content": each.answer, "role": "assistant"}
            if each.reasoning:
                reply["reasoning"] = each.reasoning
            if each.results:
                function = {"name": "tool0", "arguments": "{}"}
                reply["tool_calls"] = [{"id": call, "type": "function", "function": function} for call in each.results]
            results = [{"role": "tool", "tool_call_id": call, "content": text} for call, text in each.results.items()]
            messages += [reply, *(results or [{"role": "user", "content": each.question}])]
        functions = [{"name": name, "description": text, "parameters": _SCHEMA} for name, text in self.tools.items()]
        tools = [{"type": "function", "function": each} for each in functions]
        return {"messages": messages, "tools": tools, "reasoning_effort": "low", "max_tokens": 1}

    def _build_messages(self):
        """Like Claude Code, change a line of the system prompt and move the cache hint with each request."""
        messages = [{"role": "user", "content": [{"type": "text", "text": self.task}]}]
        for each in self.exchanges:
            thinking = [{"type": "thinking", "thinking": each.reasoning, "signature": "s"}] if each.reasoning else []
            calls = [{"type": "tool_use", "id": call, "name": "tool0", "input": {}} for call in each.results]
            results = [{"tool_use_id": call, "type": "tool_result", "content": text} for call, text in each.results.items()]
            messages.append({"role": "assistant", "content": thinking + (calls or [{"type": "text", "text": each.answer}])})
            messages.append({"role": "user", "content": results or [{"type": "text", "text": each.question}]})
        messages[-1]["content"][-1]["cache_control"] = {"type": "ephemeral"}
        billing = f"x-anthropic-billing-header: cch={self._rng.getrandbits(20):05x};"
        system = [{"type": "text", "text": billing}, {"type": "text", "text": self.system}]
        tools = [{"name": name, "description": text, "input_schema": _SCHEMA} for name, text in self.tools.items()]
        return {"system": system, "messages": messages, "tools": tools, "max_tokens": 1}

    def _build_responses(self):
        items = [{"type": "message", "role": "user", "content": [{"type": "input_text", "text": self.task}]}]
        for number, each in enumerate(self.exchanges):
            if each.reasoning:
                content = [{"type": "reasoning_text", "text": each.reasoning}]
                items.append({"id": f"rs_{number}", "type": "reasoning", "summary": [], "content": content})
            items += [{"type": "function_call", "call_id": call, "name": "tool0", "arguments": "{}"} for call in each.results]
            items += [{"call_id": call, "output": text, "type": "function_call_output"} for call, text in each.results.items()]
            if not each.results:
                items += [{"role": "assistant", "content": each.answer}, {"role": "user", "content": each.question}]
        tools = [
            {"type": "function", "name": name, "description": text, "parameters": _SCHEMA} for name, text in self.tools.items()
        ]
        settings = {"reasoning": {"effort": "low"}, "max_output_tokens": 1}
        return {"instructions": self.system, "input": items, "tools": tools, **settings}


def list_parts(body):
    """Return the (kind, text) of each part of a request's conversation, whatever its API."""
    parts = []
    for item in body.get("messages") or body["input"]:
        if item.get("reasoning"):
            parts.append(("reasoning", item["reasoning"]))
        blocks = item["content"] if isinstance(item.get("content"), list) else [item]
        parts += [_read_block(item.get("role"), block) for block in item.get("tool_calls") or blocks]
    return parts


def _read_block(role, block):
    call = block.get("call_id") or block.get("tool_use_id") or block.get("tool_call_id") or block.get("id")
    if block.get("type") in ("function", "tool_use", "function_call"):
        return "call", call
    if call:
        return "result", f"{call} {json.dumps(block.get('output') or block['content'])}"
    if block.get("type") in ("thinking", "reasoning_text"):
        return "reasoning", block.get("thinking") or block["text"]
    return role, block.get("text") or block["content"]
