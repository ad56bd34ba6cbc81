"""Checks that concurrent dispatch to a data-parallel prefill instance gives one engine's responses on every API."""

import asyncio
import itertools
import re
from dataclasses import dataclass, replace

from tests.fakes import cluster
from tests.fakes.agent_streams import CHAT, MESSAGES, QUESTION, RESPONSES, TEXT, TOOLS
from tests.support.parity import Case
from tests.vllm.support.servers import fetched

DISPATCH_FLAGS = ("--enable-prompt-tokens-details", "--enable-scale-out")
TOKENS = "/inference/v1/generate"
PATHS = (TEXT, CHAT, MESSAGES, RESPONSES, TOKENS)


@dataclass
class SaltedCase(Case):
    """The decode instance at ``reference`` also serves as the single engine. A salt keeps those prompts apart in its cache."""

    reference: str = ""

    def send(self, url):
        salt = {"cache_salt": "reference"} if url == self.reference else {}
        return Case.send(replace(self, body=self.body | salt), url)


def build_body(path, suffix="", *, max_tokens=3, is_stream=False):
    """Return a request whose first block is that of the others. It has fields that the prefill instance does not get."""
    text = QUESTION[:36] + suffix
    chat = {"messages": [{"role": "user", "content": text}], "max_tokens": max_tokens}
    usage = {"stream_options": {"include_usage": True}} if is_stream else {}
    tools = {"tools": TOOLS[RESPONSES], "tool_choice": "none"}
    fields = {
        TEXT: {"prompt": text, "max_tokens": max_tokens, "echo": True, "stop": ["never"], **usage},
        CHAT: {**chat, "return_token_ids": True, "logprobs": not is_stream, **usage},
        MESSAGES: {**chat, "stop_sequences": ["never"]},
        RESPONSES: {"input": text, "instructions": "Hi", "max_output_tokens": max_tokens, "store": False, **tools},
        TOKENS: {"token_ids": list(text.encode()), "sampling_params": {"max_tokens": max_tokens, "temperature": 0}, **usage},
    }
    return {"model": "tiny", "temperature": 0, "stream": is_stream, **fields[path]}


async def count_sequential(router):
    found = re.findall(r'kvferry_sequential_dispatches_total\{why="(\w+)"\} (\d+)', await router.metrics())
    return {why: int(count) for why, count in found}


async def cache_first_blocks(prefill, decode):
    """Give both prefill ranks and the single engine the same cache hits."""
    requests = []
    for path in (TEXT, CHAT, RESPONSES, TOKENS):
        body = build_body(path, max_tokens=1)
        requests.append(decode.http.post(path, json=body | {"cache_salt": "reference"}))
        requests += [prefill.http.post(path, json=body, headers={"x-data-parallel-rank": rank}) for rank in "01"]
    for response in await asyncio.gather(*requests):
        assert response.is_success, response.text


async def check_bare_prefill(prefill, decode):
    body = build_body(RESPONSES, max_tokens=1)
    marked = body | {"kv_transfer_params": {"do_remote_decode": True, "discards_output": True}}
    response = (await prefill.http.post(RESPONSES, json=marked)).json()
    params = response["kv_transfer_params"]
    assert not any(item["content"] for item in response["output"]), response
    assert (response["tools"], response["instructions"], params["remote_block_ids"]) == ([], None, []), response
    assert (await decode.http.post(RESPONSES, json=body | {"kv_transfer_params": params})).json()["tools"]


async def check_concurrent_dispatch(prefill, decode):
    """``prefill`` has two data-parallel engines, and ``decode`` stores responses."""
    await cache_first_blocks(prefill, decode)
    async with cluster.serving([], prefill=(prefill.url,), decode=(decode.url,), stall_timeout=300) as router:

        async def knows_both_engines():
            await router.http.post(TEXT, json={"model": "tiny", "prompt": [1, 2], "max_tokens": 1}, timeout=120)
            return (await count_sequential(router)).get("new_engine") == 2

        await cluster.eventually(knows_both_engines, "both engines have responded", 60)
        num_received = await fetched(decode.url, "kvferry_received_prompts")
        cases = list(itertools.product(PATHS, (False, True)))
        for number, (path, is_stream) in enumerate(cases):
            case = SaltedCase(path, build_body(path, str(number) * 32, is_stream=is_stream), reference=decode.url)
            response = await asyncio.to_thread(case.compare, decode.url, router.url)
            assert re.search(r'"(cached_tokens|cache_read_input_tokens)":[1-9]', response.text)
        assert await fetched(decode.url, "kvferry_received_prompts") == num_received + len(cases)
        records = (await router.http.post("/admin/api/ListRequests", json={})).json()["requests"]
        assert sum(each["ttftStageSeconds"].get("tokenize", 0) > 0 for each in records) == len(PATHS)

        stored = await router.http.post(RESPONSES, json=build_body(RESPONSES, max_tokens=1) | {"store": True}, timeout=120)
        retrieved = await router.http.get(f"{RESPONSES}/{stored.json()['id']}")
        assert retrieved.json()["usage"]["input_tokens_details"]["cached_tokens"]

        causes = await count_sequential(router)
        # An engine whose metrics still show a request counts as busy, and a short prefill can outrun the report of its start.
        assert causes.pop("prefill_finished", 0) < len(cases)
        assert causes == {"new_engine": 2, "stateful": 1}, causes
        assert "kvferry_request_retries_total{" not in await router.metrics()
    await check_bare_prefill(prefill, decode)
