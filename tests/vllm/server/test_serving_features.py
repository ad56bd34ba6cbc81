"""Stored responses, lease renewal and MultiConnector, over real vLLM servers."""

import asyncio
import contextlib
import json
import random
import re

import httpx
import pytest

from kvferry.keys import block_keys
from tests.support.daemons import ROOT, Daemon, all_free, directory_server, eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import fetched, kvferry_of, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

LEASE_SECONDS = 6


class Pair:
    def __init__(self, http, urls, daemons):
        self.http = http
        (self.prefill, self.decode) = urls
        self.daemons = daemons

    async def post(self, url, prompt, max_tokens, **fields):
        body = {"prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
        response = await self.http.post(f"{url}/v1/completions", json=body | fields)
        assert response.is_success, response.text
        return response.json()

    async def generate(self, url, prompt, max_tokens, **fields):
        return (await self.post(url, prompt, max_tokens, **fields))["choices"][0]["token_ids"]

    async def hand_off(self, prompt, max_tokens):
        first = await self.post(
            self.prefill, prompt, 1, kv_transfer_params={"do_remote_decode": True, "do_remote_prefill": False}
        )
        return await self.generate(self.decode, prompt, max_tokens, kv_transfer_params=first["kv_transfer_params"])

    async def recompute(self, prompt, max_tokens):
        return await self.generate(self.prefill, prompt, max_tokens, cache_salt=f"unshared-{len(prompt)}")


@contextlib.asynccontextmanager
async def start_pair(folder, configure):
    model = tiny_llama(folder / "model", head_dim=32)
    async with directory_server(folder / "dir", knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        urls = []
        daemons = []
        for role in ("prefill", "decode"):
            daemons.append(Daemon(role, folder, f"unix:{folder}/dir", f"--store-bytes={POOL_BYTES}", pool_bytes=POOL_BYTES))
            stack.push_async_callback(daemons[-1].close)
            await daemons[-1].ready(directory)
            server = serving(model, folder / f"{role}.vllm.log", configure(daemons[-1], role), "--max-num-seqs=1")
            urls.append(await stack.enter_async_context(server))
        await ready(urls)
        await verify_fleet(urls[:1], urls[1:])
        yield Pair(await stack.enter_async_context(httpx.AsyncClient(trust_env=False, timeout=300)), urls, daemons), directory


def draw(num_tokens):
    return random.Random(num_tokens).choices(range(VOCAB_SIZE), k=num_tokens)


async def check_next_turn_hits_the_response(pair, directory):
    prompt = draw(70)
    response = await pair.hand_off(prompt, 123)
    assert response == await pair.recompute(prompt, 123)
    assert await fetched(pair.decode) >= 69
    turn = prompt + response + draw(9)
    [store] = [node for node in await directory.nodes() if node.address.node == "decode.store0"]
    keys = block_keys("", store.worker.fingerprint, 32, turn)

    async def is_listed():
        return any(replica.blocks == 6 for replica in await directory.locate(keys))

    await eventually(is_listed, "the idle decode instance has stored the response", 60)
    assert await pair.hand_off(turn, 8) == await pair.recompute(turn, 8)
    assert await fetched(pair.prefill) == 192 - 64  # vLLM's own cache has the first turn's two blocks.


@pytest.mark.healthy_fleet
async def test_next_turn_hits_the_stored_kv_of_a_response_and_queued_requests_renew_their_kv_leases(tmp_path):
    async with start_pair(tmp_path, lambda daemon, _: kvferry_of(daemon, keep_seconds=LEASE_SECONDS)) as (pair, directory):
        await check_next_turn_hits_the_response(pair, directory)

        before = await fetched(pair.decode, "generation_tokens")
        blocker = asyncio.create_task(pair.post(pair.decode, [[1]] * 64, 1000))

        async def is_busy():
            return await fetched(pair.decode, "generation_tokens") > before + 50

        await eventually(is_busy, "the decode instance has a queue", 60)
        queued = asyncio.create_task(pair.hand_off(draw(100), 8))
        await asyncio.sleep(2.5 * LEASE_SECONDS)
        expected = await pair.recompute(draw(100), 8)  # Leases are checked in each step.
        assert not queued.done()
        blocker.cancel()
        assert await queued == expected
        assert await fetched(pair.decode, "kvferry_received_prompts") == 3
        assert await fetched(pair.decode, "kvferry_lost_prompts") == 0
        for daemon in pair.daemons:
            await eventually(lambda daemon=daemon: all_free(daemon), "no block is held")


@pytest.mark.healthy_fleet
async def test_kv_store_hits_whether_it_is_listed_before_or_after_nixl_in_the_multi_connector(tmp_path, monkeypatch):
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    documented = re.search(r'(?s)```json\n(\{"kv_connector": "MultiConnector".*?)```', (ROOT / "docs/start/vllm.md").read_text())[
        1
    ]

    def configure(daemon, role):
        config = json.loads(documented)
        nixl, kvferry = connectors = config["kv_connector_extra_config"]["connectors"]
        nixl["kv_buffer_device"] = "cpu"
        kvferry["kv_connector_extra_config"] = {"socket_dir": str(daemon.socket_dir)}
        if role == "decode":
            connectors.reverse()
        return config

    async with start_pair(tmp_path, configure) as (pair, directory):
        await check_next_turn_hits_the_response(pair, directory)
        assert await fetched(pair.decode, "kvferry_received_prompts") == 0
