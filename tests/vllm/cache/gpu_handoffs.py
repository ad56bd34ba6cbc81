"""Hands the caches of ``gpu_caches`` off through real sidecars."""

import asyncio
from dataclasses import replace
from functools import partial
from itertools import accumulate

import numpy as np

from kvferry.node import HandoffFormat
from kvferry.router.fleet.instances import VLLM, KvFormat
from kvferry.types import DevicePath, Verify
from kvferry.workers.device.base import HostDevice
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.groups import order_blocks
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.handoff.resharding import ReshardingAgent
from kvferry.workers.vllm.messages.params import Source, build_response_params, source_of
from kvferry.workers.vllm.metadata import Chunk, Load, Prompt, StepPlan
from kvferry.workers.vllm.packing.packer import Packer
from kvferry.workers.vllm.settings import Settings
from tests.fakes.device import EmulatedDevice
from tests.kvstore.daemon.cluster import cluster_in, wait_for_release
from tests.support.daemons import worker_info
from tests.vllm.cache.gpu_configs import NUM_BLOCKS
from tests.vllm.cache.gpu_contents import list_contents

NUM_TOKENS = 90
NUM_CACHED = 64


def stage(rank, memory, settings):
    buffers = CacheMemory(np.split(memory, list(accumulate(rank.sizes))[:-1]))
    create_packer = partial(Packer, rank.model, rank.topology.rank, buffers)
    device = HostDevice() if settings.is_direct else EmulatedDevice([memory], 0.002, 0.0002)
    return DeviceCache(device, buffers, rank.format.layout, settings, create_packer, is_packed=rank.is_packed)


def add_second_pool(rank, memory, primary):
    resharded = rank.resharded
    buffers = CacheMemory(np.split(memory, list(accumulate(rank.sizes))[:-1]))
    create_packer = partial(Packer, resharded.model, rank.topology.rank, buffers)
    staging = DeviceCache(None, buffers, resharded.layout, Settings(None), create_packer, is_packed=True, primary=primary)
    return partial(ReshardingAgent, staging, resharded.fingerprint)


async def attach(cluster, name, engine, num_slots=0, device_path=DevicePath.STAGED, *, may_reshard=False):
    """Start a sidecar, and return each rank's agent and randomly filled cache. ``num_slots`` enables staging."""
    await cluster.sidecar(name, pool_bytes=16 << 20, verify=Verify.FULL)
    attached = []
    for rank in engine.ranks:
        layout = rank.format.layout
        topology = rank.topology
        settings = Settings(cluster.folder / name, staging_bytes=num_slots * layout.block_bytes, device_path=device_path)
        memory = np.zeros(sum(rank.sizes), np.uint8)
        cache = None
        if num_slots:
            cache = stage(rank, memory, settings)
            cluster.stack.callback(cache.close)
        info = replace(
            worker_info(layout=cache.pool_layout if cache else layout, fingerprint=rank.fingerprint, context=8), target=""
        )
        has_second_pool = may_reshard and rank.resharded
        create_agent = add_second_pool(rank, memory, cache) if has_second_pool else TransferAgent
        agent = create_agent(
            settings, info, rank.format.group_layers, local_rank=topology.rank, topology=topology, device_cache=cache
        )
        cluster.stack.push_async_callback(asyncio.to_thread, agent.close)
        await asyncio.to_thread(agent.start)
        agent.connection.use(session := agent.connection.select_session())
        if has_second_pool:
            await asyncio.to_thread(agent.relocate_secondary)
        if cache:
            await asyncio.to_thread(cache.use, session, None)
        else:
            memory = session.arena.array[: layout.pool_bytes]
        memory[:] = np.frombuffer(np.random.default_rng([ord(name), topology.rank]).bytes(len(memory)), np.uint8)
        attached.append((agent, memory))
    return attached


def mirror(tables):
    """Give the prefill side other block IDs than the decode side."""
    return [[block and NUM_BLOCKS - block for block in table] for table in tables]


def iterate_contents(engine, attached, tables, tokens):
    for rank, (_, memory) in zip(engine.ranks, attached, strict=True):
        yield from list_contents(engine.config, rank, memory, tables, tokens)


def start_handoff(prefill, senders, decode, receivers, name, num_cached=0):
    groups = prefill.groups
    first = prefill.ranks[0]
    blocks = groups.blocks(mirror(prefill.tables[NUM_TOKENS]), NUM_TOKENS)
    prompt = Prompt(name, name, blocks, has_all_tokens=groups.has_all_tokens, ends=groups.find_ends(NUM_TOKENS))
    for agent, _ in senders:
        agent.begin(StepPlan((prompt,), chunks=(Chunk(name, sum(prompt.blocks, ()), 1 + num_cached),)))
        agent.end()
        agent.take_finished([name])
    source = Source("engine", tuple(agent.address for agent, _ in senders), name, pp_size=prefill.config.pp * prefill.config.pcp)
    if isinstance(senders[0][0], ReshardingAgent):
        source = replace(source, resharding=first.resharded.model.sharding)
    source = source_of(build_response_params(replace(source, sharding=first.model.sharding if first.is_packed else None), []))
    num_missing = decode.groups.count_missing(NUM_TOKENS, num_cached)
    order = order_blocks(decode.groups.blocks(decode.tables[NUM_TOKENS], NUM_TOKENS), num_missing)
    cached_tokens = order.there * decode.ranks[0].format.layout.block_tokens
    ends = decode.groups.find_ends(NUM_TOKENS)
    for agent, _ in receivers:
        agent.load([Load(name, source, order.blocks, cached_tokens, num_missing=num_missing, ends=ends)])


def describe_to_router(engine):
    rank = engine.ranks[0]
    resharded = rank.resharded and HandoffFormat(rank.resharded.layout, rank.resharded.fingerprint)
    settings = (("block_size", str(engine.groups.block_tokens)),)
    return KvFormat(rank.fingerprint, rank.format.layout, settings, VLLM, engine.kv_settings, resharded_format=resharded)


def find_router_mismatch(prefill, decode):
    return describe_to_router(prefill).find_mismatch(describe_to_router(decode))


async def check_handoffs(prefill, decode, folder, caplog, slots=(NUM_BLOCKS, 4), path=DevicePath.STAGED, *, may_reshard=False):
    """Hand a prompt off without and with a cached prefix, and compare the bytes. ``slots`` sizes both sides' staging pools."""
    assert find_router_mismatch(prefill, decode) is None
    whole = range(decode.groups.tokens(NUM_TOKENS))
    tables = decode.tables[NUM_TOKENS]
    async with cluster_in(folder) as cluster:
        senders = await attach(cluster, "p", prefill, slots[0], path, may_reshard=may_reshard)
        receivers = await attach(cluster, "d", decode, slots[1], path, may_reshard=may_reshard)
        for view, index, expected in iterate_contents(prefill, senders, mirror(prefill.tables[NUM_TOKENS]), lambda _: whole):
            view[index] = expected
        for num_cached in (0, NUM_CACHED):
            lost = partial(lambda first, layer: whole[first if layer.is_cached else 0 :], num_cached)
            for view, index, _ in iterate_contents(decode, receivers, tables, lost):
                view[index] = 0
            start_handoff(prefill, senders, decode, receivers, f"r{num_cached}", num_cached)
            await wait_for_release([*receivers, *senders])
            assert not [message for message in caplog.messages if "recomputing" in message]
            assert path is DevicePath.STAGED or not any(
                agent.connection.attachment.arena.array.any() for agent, _ in receivers
            ), "staged"
            contents = list(iterate_contents(decode, receivers, tables, lambda _: whole))
            assert sum(expected.size for *_, expected in contents) > NUM_TOKENS
            for view, index, expected in contents:
                np.testing.assert_array_equal(view[index], expected)
