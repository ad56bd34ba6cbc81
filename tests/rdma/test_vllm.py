"""The device path rdma between two real vLLMs on two hosts, with a memfd in place of each dma-buf."""

import asyncio
import contextlib
import os
import random
import re
import sys
from pathlib import Path

import pytest

from tests.support.daemons import Daemon, directory_server, eventually
from tests.vllm.support.engines import ENVIRONMENT, Engine, Pair

PYTHON = os.environ.get("KVFERRY_VLLM_PYTHON", "")
LENGTHS = (2, 32, 33, 200, 300)
NUM_OUTPUT_TOKENS = 8
BLOCK_TOKENS = 32

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(1400),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-rdma-vllm"),
]


async def test_tokens_equal_those_of_a_single_engine_in_both_directions(tmp_path, hosts, monkeypatch):
    from tests.support.tiny_models import VOCAB_SIZE, tiny_llama

    monkeypatch.setattr("tests.vllm.support.engines.START_SECONDS", 1200)
    if os.environ.get("RDMA_VM") == "uml":
        monkeypatch.setitem(ENVIRONMENT, "PYTHONPATH", f"{Path(__file__).with_name('guest')}:{ENVIRONMENT['PYTHONPATH']}")
        monkeypatch.setitem(ENVIRONMENT, "PYTHONMALLOC", "malloc")
    model = tiny_llama(tmp_path / "model", head_dim=32)
    rng = random.Random(0)
    async with directory_server(tmp_path / "directory.sock") as directory, contextlib.AsyncExitStack() as stack:
        sidecars = {}
        engines = {}
        for host in hosts:
            flags = f"--listen={host.ipv4}:0", f"--data-listen={host.ipv4}:0", "--path=rdma", "--rdma-timeout=18"
            within = *host.command, sys.executable, "-m", "tests.rdma.memfd_daemon"
            sidecar = Daemon(host.name, tmp_path, f"unix:{tmp_path}/directory.sock", *flags, pool_bytes=4 << 20, within=within)
            stack.push_async_callback(sidecar.close)
            options = {"socket_dir": str(sidecar.socket_dir), "device_path": "rdma", "staging_bytes": "4MiB"}
            engine = Engine(
                PYTHON,
                model,
                sidecar,
                "kv_both",
                BLOCK_TOKENS,
                as_on_gpu=True,
                gpu_module="tests.vllm.support.plugins.on_memfds",
                **options,
            )
            stack.push_async_callback(engine.kill)
            sidecars[host] = sidecar
            engines[host] = engine
        await asyncio.gather(*(engine.start() for engine in engines.values()))

        for source, target in (hosts, hosts[::-1]):
            pair = Pair(engines[source], engines[target], sidecars[source], sidecars[target], directory, as_on_gpu=True)
            prompts = [[rng.randrange(VOCAB_SIZE) for _ in range(length)] for length in LENGTHS]
            answers = await asyncio.gather(*(pair.ask(prompt, NUM_OUTPUT_TOKENS) for prompt in prompts))
            expected = await asyncio.gather(*(pair.prefill.ask(prompt, NUM_OUTPUT_TOKENS) for prompt in prompts))
            assert [each.tokens for each in answers] == [each.tokens for each in expected]

            async def is_free(pair=pair):
                return not (await pair.prefill.held_blocks() or await pair.decode.held_blocks())

            await eventually(is_free, "all blocks are free", 60)
            loads = re.findall(r"^on memfds: loaded", pair.decode.log.read_text(), re.MULTILINE)
            paths = re.findall(r" path=(\S+) outcome=(\S+)", pair.source.log.read_text())
            assert (len(loads), set(paths)) == (len(prompts), {("rdma-direct", "complete")})
