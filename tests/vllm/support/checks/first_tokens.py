"""Checks that a real decode instance sends the prefill instance's first token exactly when that gives one engine's response."""

import asyncio
import contextlib
import re
import secrets
from collections import Counter

from tests.vllm.support.fleet import make_prompts

_COUNTER = re.compile(r'^vllm:kvferry_first_tokens_total\{.*outcome="(\w+)".*\} (\S+)$', re.MULTILINE)
_NUM_TOKENS = 3


async def count_outcomes(server):
    counts = Counter()
    for outcome, count in _COUNTER.findall((await server.http.get("/metrics")).text):
        counts[outcome] += int(float(count))
    return counts


@contextlib.asynccontextmanager
async def expecting_outcomes(server, **expected):
    before = await count_outcomes(server)
    yield
    assert await count_outcomes(server) - before == expected


async def split(prefill, decode, prompt, fields, prefill_fields, source=None):
    """Return the responses of both instances. With the ``source`` parameters of an earlier prefill, dispatch concurrently."""
    common = {"transfer_id": secrets.token_hex(8)} if source else {}
    limit = {"max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True, **common}}
    prefilling = prefill.complete(prompt, **prefill_fields | limit)
    if source:
        return await asyncio.gather(prefilling, decode.complete(prompt, **fields, kv_transfer_params=source | common))
    first = await prefilling
    return first, await decode.complete(prompt, **fields, kv_transfer_params=first["kv_transfer_params"])


def get_first_token(response):
    return response["choices"][0]["token_ids"][0]


def summarize(response):
    names = ("token_ids", "text", "finish_reason", "stop_reason")
    choices = [[choice[name] for name in names] for choice in response["choices"]]
    return choices, response["usage"]["prompt_tokens"], response["usage"]["completion_tokens"]


async def check_first_tokens(prefill, decode):
    """Compare split requests with the decode instance alone, which serves them afterwards under another cache salt."""
    [prompt] = make_prompts("first token", 1, 32)  # Its first token starts a block.
    first, _ = await split(prefill, decode, prompt, {"max_tokens": 1}, {})
    source = first["kv_transfer_params"]
    token = get_first_token(first)
    # Each case has the fields of both requests, and those that only the decode instance gets.
    cases = [
        ({}, {}),
        ({}, {"max_tokens": 1}),
        ({"stop_token_ids": [token]}, {}),
        ({"logit_bias": {7: 100, 8: 100, 9: 100}, "frequency_penalty": 2, "presence_penalty": 2}, {}),
        ({}, {"logit_bias": {token: -100}}),
        ({}, {"temperature": 1, "seed": 5}),
    ]

    async def compare(number, common, own):
        fields = {"max_tokens": _NUM_TOKENS} | common | own
        _, response = await split(prefill, decode, prompt, fields, common, source if number % 2 else None)
        alone = await decode.complete(prompt, **fields, cache_salt="alone")
        assert summarize(response) == summarize(alone), fields

    async def sample():
        fields = {"temperature": 2, "max_tokens": 2}
        first, response = await split(prefill, decode, prompt, fields, fields, source)
        assert get_first_token(response) == get_first_token(first)

    async with expecting_outcomes(decode, prefill=5, settings=1, seed=1):
        await asyncio.gather(sample(), *(compare(number, *case) for number, case in enumerate(cases)))
