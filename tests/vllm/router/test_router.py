"""``kvferry router`` in front of two ``vllm serve``, with this connector and with vLLM's own for NIXL."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
from collections.abc import Sequence
from pathlib import Path

import httpx
import pytest

from tests.fakes.cluster import eventually, stream_events
from tests.fakes.vllm import router_process
from tests.support.daemons import is_alive, processes
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.system.e2e.cluster_process import children, command_line
from tests.vllm.support.engines import ENVIRONMENT, POOL_BYTES, START_SECONDS
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import fetched, kvferry_of, ready, serving, stock_router

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "What is a fox?"}], "temperature": 0, "max_tokens": 20}


async def tokens_of(http: httpx.AsyncClient, prompts: Sequence[list[int]]) -> list[list[int]]:
    """Send all prompts at once, and return their greedy outputs. The last one waits for all others, hence the long timeout."""
    common = {"model": "tiny", "max_tokens": 12, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
    requests = [http.post("/v1/completions", json={**common, "prompt": prompt}, timeout=300) for prompt in prompts]
    answers = await asyncio.gather(*requests)
    return [answer.raise_for_status().json()["choices"][0]["token_ids"] for answer in answers]


@pytest.mark.parametrize("connector", ["kvferry", "nixl"])
async def test_requests_through_the_router_give_the_same_tokens_as_a_single_server(
    connector: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And so they are behind vLLM's own router, which drives this connector as it does NIXL's."""
    draw = random.Random(1)
    prompts, others = ([[draw.randrange(VOCAB_SIZE) for _ in range(draw.randrange(1, 600))] for _ in range(50)] for _ in range(2))
    model = tiny_llama(tmp_path / "model", head_dim=32)
    async with contextlib.AsyncExitStack() as stack:
        if connector == "kvferry":
            daemons = await stack.enter_async_context(processes(tmp_path, pool_bytes=POOL_BYTES))
            transfers = [kvferry_of(daemon) for daemon in (daemons.source, daemons.target)]
            flags = []
        else:  # NIXL's threads spin, which starves the engines on a small machine.
            monkeypatch.setenv("UCX_NET_DEVICES", "lo")
            monkeypatch.setenv("UCX_MM_ERROR_HANDLING", "y")  # Shared memory needs no progress on the idle sender.
            nixl = {"kv_connector": "NixlConnector", "kv_buffer_device": "cpu", "kv_role": "kv_both"}
            transfers = [nixl | {"kv_connector_extra_config": {"num_threads": 0}}] * 2
            flags = ["--worker-extension-cls=tests.vllm.support.plugins.step_recorder.TunedNixl"]
        prefill, decode = [
            await stack.enter_async_context(serving(model, tmp_path / f"{number}.serve.log", transfer, *flags))
            for number, transfer in enumerate(transfers)
        ]
        await ready((prefill, decode))
        async with httpx.AsyncClient(base_url=prefill, timeout=60, trust_env=False) as http:
            single = await tokens_of(http, prompts)
            other_single = await tokens_of(http, others)
            chat = (await http.post("/v1/chat/completions", json=CHAT)).json()
        assert len(set(map(tuple, single))) > 40, "the prompts matter"
        http = await stack.enter_async_context(router_process([prefill], [decode]))
        assert await tokens_of(http, prompts) == single
        events = stream_events(await http.post("/v1/chat/completions", json=CHAT | {"stream": True}))
        streamed = "".join(event["choices"][0]["delta"].get("content") or "" for event in events)
        assert streamed == chat["choices"][0]["message"]["content"]
        assert "kvferry_undivided_requests_total{" not in (await http.get("/metrics")).text
        asked = sum(map(len, prompts)) + chat["usage"]["prompt_tokens"]
        assert await fetched(decode) == asked
        if connector == "kvferry":
            http = await stack.enter_async_context(stock_router(prefill, decode, tmp_path / "router.log"))
            assert await tokens_of(http, others) == other_single
            assert await fetched(decode) == asked + sum(map(len, others))
            assert await fetched(decode, "kvferry_received_prompts") == len(prompts) + len(others) + 1
            assert await fetched(decode, "kvferry_lost_prompts") == 0


def descendants(pid: int) -> list[int]:
    return [each for child in children(pid) for each in (child, *descendants(child))]


async def keeps_a_prompt(http: httpx.AsyncClient, link: str) -> bool:
    """Return whether the dashboard at ``link``, which ends in its key, shows cached blocks in the prefill instance's store."""
    url, key = link.split("#key=")
    state = (await http.get(f"{url}/state.json", headers={"Authorization": f"Bearer {key}"})).json()
    nodes = {node["node"]: node for node in state["nodes"]}
    return bool(nodes["prefill-0.store0"]["pool"]["cached"])


async def test_kvferry_up_starts_a_vllm_cluster_and_cleans_up_when_stopped(tmp_path: Path) -> None:
    """Not the engine of a server that was killed either; without it the other one answers alone."""
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    sizes = ("--pool-bytes=64MiB", "--store-bytes=64MiB", "--vllm-args=--enforce-eager")
    flags = ("--engine=vllm", f"--model={model}", "--port=0", *sizes, f"--run-dir={tmp_path / 'run'}")
    environment = {name: value for name, value in (os.environ | ENVIRONMENT).items() if name != "VLLM_CPU_KVCACHE_SPACE"}
    command = (PYTHON, "-m", "kvferry.cli", "up", *flags)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, env=environment)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(START_SECONDS):
            greeting = (await process.stdout.readuntil(b"/v1\n")).decode()
            link = (await process.stdout.readline()).decode().split()[-1]
        async with httpx.AsyncClient(base_url=greeting.split()[-1].removesuffix("/v1"), timeout=60, trust_env=False) as http:
            assert len((await tokens_of(http, [[*range(200)]]))[0]) == 12
            assert "kvferry_undivided_requests_total{" not in (await http.get("/metrics")).text
            await eventually(lambda: keeps_a_prompt(http, link), "the store beside it has the prompt")
            lines = {pid: command_line(pid) for pid in children(process.pid)}
            [server] = [pid for pid, line in lines.items() if "kvferry.cli.vllm_server" in line and "/prefill-0" in line[-2]]
            engines = descendants(server)
            assert engines
            os.kill(server, signal.SIGKILL)
            await eventually(lambda: not any(map(is_alive, engines)), "the engine has ended too")
            assert len((await tokens_of(http, [[*range(200)]]))[0]) == 12
            everything = descendants(process.pid)
    finally:
        process.terminate()
        await process.communicate()
    assert process.returncode == 0
    await eventually(lambda: not any(map(is_alive, everything)), "all have ended")  # the kernel takes a moment
