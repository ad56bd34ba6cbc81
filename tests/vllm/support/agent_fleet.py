"""Starts, drains and restarts instances that serve agents, and defines the requests of those agents."""

import asyncio
import contextlib
import os
import signal
import sys
from types import SimpleNamespace

from tests.fakes.agent_streams import (
    ANSWER,
    CHAT,
    COMMON_CASES,
    ONLY_BYTES,
    QUESTION,
    RESPONSES,
    SAMPLED,
    TEXT,
    TOOLS,
    VERDICT,
    Sdks,
    build_case,
)
from tests.fakes.cluster import eventually
from tests.fakes.vllm import router_process
from tests.system.e2e.cluster_process import children
from tests.vllm.support.servers import get_pid, managed_config, ready, serving
from tests.vllm.support.verifying import verify_fleet

AGENT_FLAGS = (
    *("--enable-auto-tool-choice", "--tool-call-parser=hermes", "--reasoning-parser=qwen3"),
    "--enable-prompt-tokens-details",
)
# With a reasoning parser, vLLM applies a grammar only after the reasoning has ended.
AFTER_REASONING = {"prompt": f"{QUESTION}</think>"}
CASES = {
    **COMMON_CASES,
    "seed": build_case(CHAT, 16, top_k=20, **SAMPLED, **ANSWER, **ONLY_BYTES),
    "samples": build_case(CHAT, 6, n=3, **SAMPLED, **ANSWER, **ONLY_BYTES),
    "regex": build_case(TEXT, 20, structured_outputs={"regex": "[a-m]{4}-[0-9]{4}-[n-z]{4}"}, **SAMPLED, **AFTER_REASONING),
    "stop string": build_case(
        TEXT, 20, structured_outputs={"regex": "[a-z]{6}STOP[a-z]{6}"}, stop=["STOP", "xST?"], **AFTER_REASONING
    ),
    "repetition": build_case(TEXT, logit_bias={70: 100}, repetition_detection={"max_pattern_size": 1, "min_count": 6}),
    "thinking budget": build_case(CHAT, 40, tools=TOOLS[CHAT], thinking_token_budget=1),
    "schema after reasoning": build_case(CHAT, tools=TOOLS[CHAT], tool_choice="none", structured_outputs={"json": VERDICT}),
    "seed on responses": build_case(RESPONSES, 16, **SAMPLED, **ANSWER),
    "token IDs": build_case(TEXT, 8, logprobs=2, return_token_ids=True, return_tokens_as_token_ids=True, **ONLY_BYTES),
    "default limit": build_case(TEXT, None, **ONLY_BYTES),
    "stream interval": build_case(CHAT, 16, stream_interval=3, **ANSWER, **ONLY_BYTES),
    "samples that end apart": build_case(
        TEXT, 12, n=2, structured_outputs={"regex": "a|b{6}|c{9}"}, temperature=2, seed=3, **AFTER_REASONING
    ),
    "prompts": build_case(TEXT, 6, prompt=[QUESTION, QUESTION[::-1]], **ONLY_BYTES),
    "hidden reasoning": build_case(CHAT, 40, tools=TOOLS[CHAT], include_reasoning=False),
    "end of the context": build_case(TEXT, None, prompt=(QUESTION * 20)[:1016], **ONLY_BYTES),
    "bad words": build_case(TEXT, 8, bad_words=["gg", "hgh"], logit_bias={70: 100, 71: 80, 72: 60}),
    "stop string before min_tokens": build_case(
        TEXT, 10, min_tokens=5, stop=["gg"], include_stop_str_in_output=True, logit_bias={70: 100}
    ),
}


@contextlib.asynccontextmanager
async def running(folder, model, names, *flags):
    async with contextlib.AsyncExitStack() as stack:
        urls = []
        directory = f"unix:{folder}/directory.sock"
        for name in names:
            transfer = managed_config("kv_producer" if name == "p" else "kv_consumer", directory=directory, node=name)
            server = serving(model, folder / f"{name}.log", transfer, *flags, module="tests.vllm.support.launchers.respawning")
            urls.append(await stack.enter_async_context(server))
        await ready(urls)
        await verify_fleet(urls[:1], urls[1:], directory=directory)
        yield SimpleNamespace(prefill=tuple(urls[:1]), decode=tuple(urls[1:]), directory=directory)


@contextlib.asynccontextmanager
async def discovering(fleet, *flags):
    """Yield a router to which the instances announce themselves, once it knows all of them."""
    async with router_process([], [], extra=[f"--directory-listen={fleet.directory}", *flags]) as http:
        router = SimpleNamespace(url=str(http.base_url).rstrip("/"), http=http)

        async def metrics():
            return (await http.get("/metrics")).text

        router.metrics = metrics
        await wait_for_decodes(router, 2)
        async with contextlib.aclosing(Sdks(router.url)) as router.sdks:
            yield router


async def wait_for_decodes(router, number):
    async def are_ready():
        state = (await router.http.get("/ready")).json()
        return state["whole"] and sum(state["decode"].values()) == number

    await eventually(are_ready, f"{number} decode instances are ready", 240)


async def drain(router, name):
    command = (sys.executable, "-m", "kvferry.cli", "drain", name, f"--router={router.url}", "--timeout=4m")
    assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0


async def restart(url):
    [pid] = children(get_pid(url))
    os.kill(pid, signal.SIGTERM)
    await eventually(lambda: pid not in children(get_pid(url)), "the instance has exited", 90)
    await ready([url])
