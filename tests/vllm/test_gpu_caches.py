"""Hands GPU cache formats off between real sidecars, and compares the bytes through the tensor views that vLLM created."""

import asyncio
import os
import pickle
import subprocess
from dataclasses import replace

import numpy as np
import pytest

from kvferry.router.instances import VLLM, KvFormat
from kvferry.types import Verify
from kvferry.workers.vllm.agent import TransferAgent
from kvferry.workers.vllm.groups import order_blocks
from kvferry.workers.vllm.metadata import Chunk, Load, Prompt, StepPlan
from kvferry.workers.vllm.params import Source
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.shards import HeadShards
from kvferry.workers.vllm.staging.cache import DeviceCache
from tests.fakes.device import EmulatedDevice
from tests.integration.daemons import eventually, worker_info
from tests.integration.test_sidecar import cluster_in, wait_for_release
from tests.tiny_models import tiny_llama
from tests.vllm.conftest import PYTHON
from tests.vllm.engines import ENVIRONMENT
from tests.vllm.gpu_configs import COMPATIBLE, INCOMPATIBLE, NUM_BLOCKS, TOTAL_HEADS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

NUM_TOKENS = 90


@pytest.fixture(scope="module")
def allocated(tmp_path_factory):
    folder = tmp_path_factory.mktemp("caches")
    model = tiny_llama(folder / "model", num_key_value_heads=TOTAL_HEADS)
    subprocess.run([PYTHON, "-m", "tests.vllm.gpu_caches", model, folder / "out"], env=os.environ | ENVIRONMENT, check=True)
    return pickle.loads((folder / "out").read_bytes())  # noqa: S301 (written above)


async def attach(cluster, name, engine, num_slots=0):
    """Start a sidecar, and return each rank's agent and randomly filled cache. ``num_slots`` enables staging."""
    await cluster.sidecar(name, pool_bytes=8 << 20, verify=Verify.FULL)
    attached = []
    for rank in engine.ranks:
        layout, topology = rank.format.layout, rank.topology
        settings = Settings(cluster.folder / name, staging_bytes=num_slots * layout.block_bytes)
        shards, memory, cache = HeadShards(topology.tp_rank, topology.tp_size), np.zeros(layout.pool_bytes, np.uint8), None
        if num_slots:
            cache = DeviceCache(EmulatedDevice([memory], 0.002, 0.001), memory, layout, settings)
            cluster.stack.callback(cache.close)
        info = replace(
            worker_info(layout=cache.pool_layout if cache else layout, fingerprint=rank.fingerprint, context=8), target=""
        )
        agent = TransferAgent(
            settings, info, shards, rank.format.group_layers, local_rank=topology.rank, topology=topology, device_cache=cache
        )
        cluster.stack.push_async_callback(asyncio.to_thread, agent.close)
        await asyncio.to_thread(agent.start)
        agent.connection.use(session := agent.connection.select_session())
        if cache:
            await asyncio.to_thread(cache.use, session, None)
        else:
            memory = session.arena.array[: layout.pool_bytes]
        rng = np.random.default_rng([ord(name), topology.pp_rank, layout.held_heads.start])
        memory[:] = rng.integers(256, size=len(memory), dtype=np.uint8)
        attached.append((agent, memory))
    return attached


def list_blocks(engine, *, mirrored=False):
    """Return each group's blocks for the prompt. ``mirrored`` gives the prefill side other block IDs."""
    groups = engine.groups.blocks(engine.tables[NUM_TOKENS], NUM_TOKENS)
    return tuple(tuple(NUM_BLOCKS - block if mirrored else block for block in blocks) for blocks in groups)


def read_kv(engine, attached, blocks):
    """Return, for each layer, the prompt's bytes in each distinct head of all ranks."""
    layers = {}
    for rank, (_, memory) in zip(engine.ranks, attached, strict=True):
        for names, table in zip(rank.names, blocks, strict=True):
            for name in names:
                offset, shape, strides = rank.views[name]
                pages = np.ndarray(shape, np.uint8, memory, offset, strides).reshape(NUM_BLOCKS, -1, *shape[1:])[list(table)]
                heads = np.moveaxis(pages, 2, 0).reshape(shape[1], -1, shape[3])[:, :NUM_TOKENS]
                layers[name] = list(dict.fromkeys([*layers.get(name, ()), *(head.tobytes() for head in heads)]))
    return layers


def start_handoff(prefill, senders, decode, receivers, name, num_cached=0):
    prompt = Prompt(name, name, list_blocks(prefill, mirrored=True), has_all_tokens=prefill.groups.has_all_tokens)
    for agent, _ in senders:
        agent.begin(StepPlan((prompt,), chunks=(Chunk(name, sum(prompt.blocks, ()), 1 + num_cached),)))
        agent.end()
        agent.take_finished([name])
    source = Source("engine", tuple(agent.address for agent, _ in senders), name, pp_size=prefill.ranks[0].topology.pp_size)
    num_missing = decode.groups.count_missing(NUM_TOKENS, num_cached)
    order = order_blocks(list_blocks(decode), num_missing)
    cached_tokens = order.there * decode.ranks[0].format.layout.block_tokens
    for agent, _ in receivers:
        agent.load([Load(name, source, order.blocks, cached_tokens, num_missing=num_missing)])


def find_router_mismatch(*engines):
    ours, theirs = (
        KvFormat(each.ranks[0].fingerprint, each.ranks[0].format.layout, (("block_size", str(each.groups.block_tokens)),), VLLM)
        for each in engines
    )
    return ours.find_mismatch(theirs)


@pytest.mark.parametrize("case", COMPATIBLE)
@pytest.mark.parametrize("slots", [(0, 0), (NUM_BLOCKS, 4)], ids=["in the arena", "on an emulated device"])
async def test_bytes_are_equal(allocated, tmp_path_factory, case, slots):
    prefill, decode = (allocated[config] for config in COMPATIBLE[case])
    assert find_router_mismatch(prefill, decode) is None
    async with cluster_in(tmp_path_factory.mktemp("pair")) as cluster:
        senders, receivers = await attach(cluster, "p", prefill, slots[0]), await attach(cluster, "d", decode, slots[1])
        sent = read_kv(prefill, senders, list_blocks(prefill, mirrored=True))
        for num_cached in (0, 64):
            assert read_kv(decode, receivers, list_blocks(decode)) != sent
            start_handoff(prefill, senders, decode, receivers, f"r{num_cached}", num_cached)
            await wait_for_release([*receivers, *senders])
            assert read_kv(decode, receivers, list_blocks(decode)) == sent
            offset, stride, nbytes = decode.ranks[0].format.layout.locate_pages()[0]
            for blocks in list_blocks(decode):
                receivers[0][1][offset + blocks[-1] * stride :][:nbytes] = 0


@pytest.mark.parametrize("case", INCOMPATIBLE)
async def test_mismatch_is_refused_by_name(allocated, tmp_path_factory, caplog, case):
    *configs, cause = INCOMPATIBLE[case]
    prefill, decode = (allocated[config] for config in configs)
    assert cause in str(find_router_mismatch(prefill, decode))
    async with cluster_in(tmp_path_factory.mktemp("pair")) as cluster:
        senders, receivers = await attach(cluster, "p", prefill), await attach(cluster, "d", decode)
        start_handoff(prefill, senders, decode, receivers, "r")
        for agent, _ in receivers:

            async def has_failed(agent=agent):
                return agent.take_finished([]).failed

            await eventually(has_failed, "refused", 60)
        await wait_for_release(senders)
    assert any(cause in message for message in caplog.messages if "recomputing" in message)


def test_transferred_blocks_are_those_that_vllm_allocates(allocated):
    for config, engine in allocated.items():
        for length, tables in engine.tables.items():
            real = tuple(tuple(filter(None, table)) for table in tables)  # Block 0 is a placeholder.
            assert engine.groups.blocks(tables, length) == real, (config, length)
