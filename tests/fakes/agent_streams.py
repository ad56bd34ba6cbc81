"""Streams of all four APIs, read through the official SDKs, in a form that does not depend on IDs or on the size of deltas."""

import asyncio
import contextlib
import difflib
import functools
import itertools
import re
import secrets
import warnings
from pprint import pformat

import anthropic
import openai
import pytest

from tests.fakes import cluster
from tests.fakes.failover import Cutter
from tests.support.tiny_models import EOS, VOCAB_SIZE

TEXT = "/v1/completions"
CHAT = "/v1/chat/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
QUESTION = "Is it warmer in Oslo or in Lima today, and by how many degrees?"
CITY = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
VERDICT = {
    "type": "object",
    "properties": {"in": {"enum": ["Oslo", "Lima"]}, "ok": {"type": "boolean"}},
    "required": ["in", "ok"],
    "additionalProperties": False,
}
TOOLS = {
    CHAT: [{"type": "function", "function": {"name": "weather", "parameters": CITY}}],
    MESSAGES: [{"name": "weather", "input_schema": CITY}],
    RESPONSES: [{"type": "function", "name": "weather", "parameters": CITY, "strict": False}],
}
# The tiny models emit random bytes, so half of all seams follow an incomplete character.
ONLY_BYTES = {"logit_bias": dict.fromkeys(range(256, VOCAB_SIZE), -100)}
FEW_LETTERS = {"logit_bias": dict.fromkeys(range(70, 76), 50)}
ANSWER = {"chat_template_kwargs": {"enable_thinking": False}}
SAMPLED = {"temperature": 1.2, "seed": 7}

_SCHEMA = {"name": "verdict", "schema": VERDICT}
_IDS = ("id", "item_id", "call_id", "signature", "created", "created_at")
_DELTAS = ("delta", "text", "content", "reasoning", "reasoning_content", "thinking", "arguments", "partial_json")


def build_case(path, max_tokens=12, **fields):
    """Return the path and the body of a greedy request."""
    usage = {"stream_options": {"include_usage": True}}
    messages = [{"role": "user", "content": QUESTION}]
    defaults = {
        TEXT: {"prompt": QUESTION, "max_tokens": max_tokens, **usage},
        CHAT: {"messages": messages, "max_tokens": max_tokens, **usage},
        MESSAGES: {"messages": messages, "max_tokens": max_tokens},
        RESPONSES: {"input": QUESTION, "max_output_tokens": max_tokens},
    }
    return path, {"model": "tiny", "temperature": 0, **defaults[path], **fields}


COMMON_CASES = {
    **{f"tools on {path}": build_case(path, 40, tools=tools) for path, tools in TOOLS.items()},
    **{f"reasoning on {path}": build_case(path) for path in TOOLS},
    "one tool call only": build_case(CHAT, 16, tools=TOOLS[CHAT], parallel_tool_calls=False),
    "limit inside a tool call": build_case(RESPONSES, 9, tools=TOOLS[RESPONSES]),
    "schema": build_case(CHAT, 24, response_format={"type": "json_schema", "json_schema": _SCHEMA}, **ANSWER),
    "schema on responses": build_case(RESPONSES, 12, text={"format": {"type": "json_schema", **_SCHEMA}}, **ANSWER),
    "penalties": build_case(TEXT, 24, frequency_penalty=1.5, presence_penalty=1.0, repetition_penalty=1.3, **ONLY_BYTES),
    "stop sequence": build_case(MESSAGES, 40, tools=TOOLS[MESSAGES], stop_sequences=["will look"]),
    "min_tokens": build_case(TEXT, min_tokens=8, logit_bias={EOS: 100}),
    "logprobs": build_case(TEXT, logprobs=2, **ONLY_BYTES),
    "logprobs of the prompt": build_case(TEXT, 6, logprobs=1, echo=True, **ONLY_BYTES),
    "logprobs on chat": build_case(CHAT, logprobs=True, top_logprobs=2, **ANSWER, **ONLY_BYTES),
}


class Sdks:
    """Clients of one server. Each request has a cache salt of its own, so that its usage does not depend on the others."""

    def __init__(self, url):
        options = {"api_key": "none", "max_retries": 0, "timeout": 600}
        self.openai = openai.AsyncOpenAI(base_url=f"{url}/v1", **options)
        self.anthropic = anthropic.AsyncAnthropic(base_url=url, **options)

    async def aclose(self):
        await self.openai.close()
        await self.anthropic.close()

    async def send(self, path, body, *, stream, headers=None):
        create, names = {
            TEXT: (self.openai.completions.create, ("prompt",)),
            CHAT: (self.openai.chat.completions.create, ("messages",)),
            MESSAGES: (self.anthropic.messages.create, ("messages", "max_tokens")),
            RESPONSES: (self.openai.responses.create, ("input",)),
        }[path]
        body = {
            "cache_salt": secrets.token_hex(8),
            **body,
            **({} if stream or path not in (TEXT, CHAT) else {"stream_options": None}),
        }
        arguments = {name: body.pop(name) for name in ("model", *names)}
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # OpenAI has deprecated completions.
            sending = create(**arguments, stream=stream, extra_body=body, extra_headers=headers)
        return await sending

    async def read(self, path, body, *, headers=None, events=None):
        """Return the events of a stream. They are also appended to ``events`` as they arrive."""
        events = [] if events is None else events
        async for event in await self.send(path, body, stream=True, headers=headers):
            events.append(event.to_dict(warnings=False))
        return events


def summarize(path, events):
    """Number the IDs of a stream's events, and join its adjacent deltas."""
    if path == RESPONSES:
        assert [event.pop("sequence_number") for event in events] == [*range(len(events))]
    events = [number_ids(event, ids) for ids in [{}] for event in events]
    if "\ufffd" in str(events):
        events = _blur_reasoning_count(events)
    if path in (MESSAGES, RESPONSES):
        runs = itertools.groupby(events, _identify)
        return [each for (kind, *_), run in runs for each in ([functools.reduce(_join, run)] if "delta" in kind else run)]
    assert len({(event["id"], event["created"], event["model"]) for event in events}) == 1
    choices = {}
    calls = {}
    for choice in (choice for event in events for choice in event["choices"]):
        for call in choice.get("delta", {}).pop("tool_calls", None) or ():
            calls[choice["index"], call["index"]] = _join(calls.get((choice["index"], call["index"])), call)
        assert not choices.get(choice["index"], {}).get("finish_reason")
        choices[choice["index"]] = _join(choices.get(choice["index"]), choice)
    return {"choices": choices, "calls": calls, "usage": [event["usage"] for event in events if not event["choices"]]}


def number_ids(value, ids):
    """Return a response with its IDs and times replaced by their order of appearance, and without the router's own field."""
    if isinstance(value, list):
        return [number_ids(each, ids) for each in value]
    if not isinstance(value, dict):
        return value
    return {
        name: ids.setdefault(each, len(ids)) if name in _IDS and each else number_ids(each, ids)
        for name, each in value.items()
        if name != "kvferry"
    }


def _blur_reasoning_count(value):
    """Keep only whether there were reasoning tokens.

    vLLM counts a token that ends inside a character only if its API server, having fallen behind, merges it with the next.
    """
    if isinstance(value, list):
        return [_blur_reasoning_count(each) for each in value]
    if not isinstance(value, dict):
        return value
    return {name: bool(each) if name == "reasoning_tokens" else _blur_reasoning_count(each) for name, each in value.items()}


def _format(summary):
    return pformat(summary).splitlines()


def _identify(event):
    delta = event.get("delta")
    return event["type"], event.get("index"), event.get("item_id"), isinstance(delta, dict) and delta.get("type")


def _join(first, second, name=""):
    if first is None or second is None:
        return second if first is None else first
    if isinstance(first, dict):
        return {key: _join(first.get(key), second.get(key), key) for key in first | second}
    if isinstance(first, list) or name in (*_DELTAS, "role", "name", "finish_reason"):
        return first + second
    assert first == second, name
    return first


def approximate(value):
    """Return what equals ``value`` up to the rounding errors of log probabilities."""
    if isinstance(value, dict):
        return {name: approximate(each) for name, each in value.items()}
    if isinstance(value, list):
        return [approximate(each) for each in value]
    return pytest.approx(value, abs=2e-3) if isinstance(value, float) else value


@contextlib.asynccontextmanager
async def cutting(prefill, decode, **options):
    """Yield a router whose decode instances are ``decode`` behind a cutter, and that cutter.

    Without ``prefill``, they have both roles.
    """
    # Engines compile samplers on first use.
    cutter = Cutter(decode, has_plugin=True)
    options = {"stall_timeout": 300, **options}
    async with (
        cutter.listening(3) as urls,
        cluster.serving([], prefill=(prefill,) if prefill else urls, decode=urls, **options) as router,
    ):
        yield router, cutter


async def count(router, outcome):
    found = re.search(rf'kvferry_stream_failovers_total{{outcome="{outcome}"}} (\d+)', await router.metrics())
    return int(found[1]) if found else 0


async def check_cuts(url, cutter, case, plans=None):
    """Cut a stream as in each plan, by default after each event and once more, and return the number of cuts and the events."""
    async with contextlib.aclosing(Sdks(url)) as sdks:
        whole = await sdks.read(*case)
        cache_hits = case[0] == RESPONSES and whole[-1]["response"]["usage"]["input_tokens_details"]
        num_events = len(whole)
        exact = summarize(case[0], whole)
        slots = asyncio.Semaphore(4)
        expected = approximate(exact)

        async def check(plan):
            cuts = cutter.plans[name := secrets.token_hex(8)] = [*plan]
            async with slots:
                events = await sdks.read(*case, headers={"x-test-plan": name})
            if case[0] == RESPONSES and plan[0] < 3:  # It is cut before its first token, so only the retry reports cache hits.
                events[-1]["response"]["usage"]["input_tokens_details"] = cache_hits
            actual = summarize(case[0], events)
            assert actual == expected, "\n".join(difflib.unified_diff(_format(exact), _format(actual), str(plan)))
            return len(plan) - len(cuts)

        # A second cut counts only if the first has left more events than it lets pass.
        plans = plans or [(cut, cut % 3) if cut + cut % 3 < num_events - 1 else (cut,) for cut in range(1, num_events)]
        return sum(await asyncio.gather(*map(check, plans))), expected


async def check_hidden_tokens(url, cutter, case):
    """Cut a stream whose 100 tokens have no events, in and after the records that the engine sends for them."""
    async with contextlib.aclosing(Sdks(url)) as sdks:
        assert len(events := await sdks.read(*case)) < 6, events
    assert (await check_cuts(url, cutter, case, [(2, 1), (3,), (4, 0)]))[0] == 5
    assert max(trail[-1][2] for trail in cutter.trails) > 32
