"""The commands in docs/operate/ttft.md find a timestamp in the system prompt, and show that removing it helps."""

import asyncio
import os
import random
import re
import sys
from pathlib import Path

import pytest
from aiohttp import web

from kvferry.bench.router.engine import MockEngine
from kvferry.bench.router.workload import BLOCK_TOKENS, MODEL, generate_vocabulary
from tests.fakes.vllm import format_metrics, router_process
from tests.support.guides import read_sessions

pytestmark = [pytest.mark.slow, pytest.mark.extended]
NUM_TURNS = 10


class Engine(MockEngine):
    """It also reports its block size, as vLLM does."""

    async def _get_metrics(self, _):
        return web.Response(text=format_metrics(self._num_generated, BLOCK_TOKENS))


class Agent:
    """A conversation of about 22,000 tokens, which grows by 100 in each turn."""

    def __init__(self, http):
        self._http = http
        self._random = random.Random(0)
        self._words = generate_vocabulary(self._random)
        self._rules = self._write(2000)
        self._messages = [{"role": "user", "content": self._write(20_000)}]

    async def send_turns(self, *, has_timestamp):
        """Send several turns, and return the ID of the last."""
        for minute in range(NUM_TURNS):
            system = f"It is 12:{minute:02}. {self._rules}" if has_timestamp else self._rules
            messages = [{"role": "system", "content": system}, *self._messages]
            body = {"model": MODEL, "messages": messages, "max_tokens": 4, "stream": True}
            response = (await self._http.post("/v1/chat/completions", json=body)).raise_for_status()
            self._messages.append({"role": "assistant", "content": " word" * 4})
            self._messages.append({"role": "user", "content": self._write(100)})
        return response.headers["x-request-id"]

    def _write(self, num_words):
        return " ".join(self._random.choices(self._words, k=num_words))


async def run(command, **variables):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | variables | {"PATH": path, "COLUMNS": "120", "no_proxy": "127.0.0.1"}
    process = await asyncio.create_subprocess_shell(command, env=environment, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0, command
    return output.decode()


def read_number(name, output):
    return float(re.search(rf"{re.escape(name)}\W* ([\d.e-]+)", output)[1])


async def test_commands_in_the_ttft_guide_diagnose_a_changing_system_prompt(monkeypatch, pytestconfig):
    if pytestconfig.getoption("--router-tls"):
        pytest.skip("the page's commands use plain HTTP")
    monkeypatch.setenv("KVFERRY_ADMIN_KEY", "an-admin-key-for-the-guide")
    latest, stages, misses, explain, latest_again = [command for command, _ in read_sessions("operate/ttft.md")]
    handoffs = {}
    async with (
        Engine(handoffs).serve() as prefill,
        Engine(handoffs).serve() as decode,
        router_process([prefill.url], [decode.url]) as http,
    ):
        router = str(http.base_url).rstrip("/")
        agent = Agent(http)
        request = await agent.send_turns(has_timestamp=True)
        assert read_number("numCachedTokens", await run(latest, ROUTER=router)) == 0
        assert read_number('stage="prefill', await run(stages, ROUTER=router)) > 4  # The mock takes 20 µs for each token.
        assert read_number('cause="system_changed",model="mock', await run(misses, ROUTER=router)) > 200_000
        assert re.search(r"22\d\d\d +system_changed", await run(explain, ROUTER=router, ID=request))

        await agent.send_turns(has_timestamp=False)
        output = await run(latest_again, ROUTER=router)
        assert read_number("numCachedTokens", output) > 0.99 * read_number("numPromptTokens", output)
