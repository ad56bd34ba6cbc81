"""``kvferry sim live``: the mock engines' protocols, and a small run through the real router."""

import asyncio
import json

import aiohttp
import pytest
import zmq.asyncio
from msgspec import msgpack

from kvferry.bench.router.engine import MockEngine
from kvferry.bench.router.live.config import LiveConfig
from kvferry.bench.router.live.engines import MockCluster
from kvferry.cli import main
from kvferry.sim.inputs import build_cluster

SPEC = build_cluster(LiveConfig(model="llama-3-8b"), 1, 1, 0)
# What hash_block_tokens of vLLM 0.36 returns with sha256_cbor for 16 of the mock engines' tokens for "text".
FIRST_VLLM_HASH = "a1a1acf97a949c7296022ff988d023e9b901da54e52bdf8a85454e4d34cb0ce1"


async def post(url, path="/v1/completions", **body):
    async with aiohttp.request("POST", url + path, json={"max_tokens": 2, **body}, raise_for_status=True) as response:
        return await response.json()


async def test_mock_engine_shares_one_prefix_cache_between_the_vllm_and_sglang_protocols():
    async with MockCluster(SPEC).serve() as cluster:
        prefill, decode = cluster.urls.values()
        first, _ = await asyncio.gather(*(post(url, prompt="text" * 600, bootstrap_room=7) for url in (prefill, decode)))
        second = await post(prefill, prompt="text" * 900, kv_transfer_params={"do_remote_decode": True})
        result = await post(decode, prompt="text" * 900, kv_transfer_params=second["kv_transfer_params"])
    assert [each["kv_transfer_params"]["remote_prefill_cached_tokens"] for each in (first, second)] == [0, 512]
    assert result["usage"] == {"prompt_tokens": 900, "completion_tokens": 2, "total_tokens": 902}


async def test_all_mock_engines_tokenize_so_that_vllm_router_can_match_prefixes():
    async with MockCluster(SPEC).serve() as cluster, MockEngine({}).serve() as engine:
        for url in (cluster.urls["prefill-0"], engine.url):
            chats = [[{"role": "user", "content": "the " * 50 + ending}] for ending in ("red fox", "old dog")]
            one, other = [(await post(url, "/tokenize", messages=chat))["tokens"] for chat in chats]
            assert one[:50] == other[:50]
            assert one != other


async def test_mock_prefill_instance_replays_its_kv_events_with_the_hashes_of_vllm():
    async with MockCluster(SPEC).serve() as cluster:
        [(url, publisher)] = cluster.publish_kv_events().items()
        for num_tokens in (600, 1100):
            await post(url, prompt="text" * num_tokens, kv_transfer_params={"do_remote_decode": True})
        with zmq.asyncio.Context() as context, context.socket(zmq.DEALER) as socket:
            socket.connect(publisher.replay_endpoint)
            await socket.send_multipart((b"", bytes(8)))
            payloads = [(await socket.recv_multipart())[-1] for _ in range(3)]
    assert payloads.pop() == b""
    [first], [second] = (msgpack.decode(payload)[1] for payload in payloads)
    assert first["block_hashes"][0].hex() == FIRST_VLLM_HASH
    assert second["parent_block_hash"] == first["block_hashes"][-1]
    assert len(first["block_hashes"]) == len(second["block_hashes"]) == 512 // 16


@pytest.mark.slow
def test_sim_live_command_serves_every_request_of_a_small_workload(capsys):
    flags = "--model=llama-3-8b --requests=10 --output-tokens=4 --prefill=2 --decode=1 --json"
    assert main(["sim", "live", *flags.split()]) == 0
    joint, prefix = json.loads(capsys.readouterr().out)["rows"]
    assert (joint["router"], joint["live"]["unserved"], prefix["live"]["unserved"]) == ("kvferry joint", 0, 0)
    assert prefix["live"]["local"] == prefix["simulated"]["local"] == 0


@pytest.mark.slow
def test_sim_live_command_hands_off_within_one_pool_as_often_as_the_simulator(capsys):
    flags = "--model=llama-3-8b --requests=10 --output-tokens=64 --prefill=2 --decode=1 --pool --rate=20 --json"
    assert main(["sim", "live", *flags.split()]) == 0
    [row] = json.loads(capsys.readouterr().out)["rows"]
    assert row["live"]["unserved"] == 0
    assert row["live"]["local"] == pytest.approx(row["simulated"]["local"], abs=0.25)
