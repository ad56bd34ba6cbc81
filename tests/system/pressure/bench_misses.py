"""Measures the router's CPU time per request with and without miss tracking: ``python -m tests.system.pressure.bench_misses``.

The workloads are those of ``kvferry bench router``, and a coding agent's. Two processes of the same code can differ by several
percent, so one router serves both sides, and a signal switches its tracking on or off between short runs.
"""

import argparse
import asyncio
import json
import os
import runpy
import signal
import sys
from contextlib import AsyncExitStack
from itertools import islice
from pathlib import Path
from statistics import geometric_mean, stdev
from tempfile import TemporaryDirectory

from kvferry.bench.router import engine as mock
from kvferry.bench.router.engine import MockEngine
from kvferry.bench.router.long_prompts import generate_turns
from kvferry.bench.router.routers import build_own_command, start_router
from kvferry.bench.router.serving import _time_chats
from kvferry.bench.router.workload import Turn, generate_chats
from kvferry.router.backends.proxy.request import ProxyRequest

SIGNALS = {True: signal.SIGUSR1, False: signal.SIGUSR2}


def generate_agent(seed):
    """Return the turns of a conversation of tool calls, whose results are full of quotes and line breaks."""
    turns = generate_turns(seed, 32_000)
    messages = [dict(each) for each in turns[-1].messages]
    for number, (call, result) in enumerate(zip(messages[1::2], messages[2::2], strict=True)):
        function = {"name": "read", "arguments": json.dumps({"path": f"{number}.py"})}
        call["tool_calls"] = [{"id": f"call_{number}", "type": "function", "function": function}]
        code = result["content"].replace("a", '"').replace("b", "_").replace(" c", "\n")
        result.update(role="tool", tool_call_id=f"call_{number}", content=code)
    return [Turn(messages[: len(each.messages)], 1) for each in turns]


WORKLOADS = {
    "chats": lambda seed: list(islice(generate_chats(seed), 32)),
    "agent, 32,000 tokens": lambda seed: [generate_agent(2 * seed + each) for each in range(2)],
    "chat, 128,000 tokens": lambda seed: [generate_turns(seed, 128_000)],
}


def mark(chats, word):
    """Start each prompt with a word, so that the two sides have the same requests but share no prefix."""
    return [
        [
            Turn([{**each.messages[0], "content": f"{word} {each.messages[0]['content']}"}, *each.messages[1:]], each.max_tokens)
            for each in chat
        ]
        for chat in chats
    ]


async def count_missed(router):
    async with router.session.get("/metrics") as response:
        lines = (await response.text()).splitlines()
    return sum(float(each.split()[-1]) for each in lines if each.startswith("kvferry_missed_tokens_total"))


async def compare(router, engines, generate, seeds):
    """Return the CPU milliseconds per request of each run, with and without tracking."""
    times = {True: [], False: []}
    num_missed = await count_missed(router)
    for seed in seeds:
        chats = generate(seed)
        for is_tracked in (True, False) if seed % 2 else (False, True):
            os.kill(router.pid, SIGNALS[is_tracked])
            for engine in engines:
                engine.reset()
            seconds = await _time_chats(router, mark(chats, int(is_tracked)))
            times[is_tracked].append(1e3 * seconds / sum(map(len, chats)))
            num_missed += is_tracked * sum(each.num_prompt_tokens - each.num_cached_tokens for each in engines)
    assert await count_missed(router) == num_missed, "the router must attribute the misses of exactly the tracked runs"
    return times[True][1:], times[False][1:]  # The first round warms up.


async def measure(num_rounds):
    async with AsyncExitStack() as stack:
        handoffs = {}
        run_dir = Path(stack.enter_context(TemporaryDirectory()))
        engines = [await stack.enter_async_context(MockEngine(handoffs).serve()) for _ in range(6)]
        urls = [each.url for each in engines]
        command = build_own_command(urls[:4], urls[4:], run_dir)
        command[1 : command.index("router")] = "-m", __spec__.name
        router = await stack.enter_async_context(start_router("kvferry", command, run_dir))
        print(f"{'CPU per request, ms':22}  with  without  ratio ± standard error")
        for number, (name, generate) in enumerate(WORKLOADS.items()):
            if name != "chats":  # Otherwise a long prompt takes seconds, whose health checks would count for both sides.
                mock._PREFILL = mock._PREFILL.slow_down(0)
            tracked, untracked = await compare(router, engines, generate, range(first := number << 20, first + num_rounds + 1))
            ratios = [ours / base for ours, base in zip(tracked, untracked, strict=True)]
            means = "{:6.2f}{:9.2f}{:7.3f}".format(*map(geometric_mean, (tracked, untracked, ratios)))
            print(f"{name:22}{means} ± {stdev(ratios) / num_rounds**0.5:.3f}", flush=True)


def run_router():
    async def skip(*_):
        pass

    methods = {SIGNALS[True]: ProxyRequest.track_misses, SIGNALS[False]: skip}
    for each in methods:
        signal.signal(each, lambda number, _: setattr(ProxyRequest, "track_misses", methods[number]))
    runpy.run_module("kvferry.cli", run_name="__main__")


if __name__ == "__main__":
    if sys.argv[1:2] == ["router"]:
        run_router()
    else:
        parser = argparse.ArgumentParser(description=__doc__)
        parser.add_argument("--rounds", type=int, default=30, help="Pairs of runs per workload, at least 2.")
        asyncio.run(measure(max(2, parser.parse_args().rounds)))
