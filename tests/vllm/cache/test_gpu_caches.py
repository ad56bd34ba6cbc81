"""Hands off and stores GPU cache formats with real sidecars, and compares the bytes through the views that vLLM created."""

import asyncio
import contextlib
from dataclasses import replace
from functools import partial
from itertools import accumulate

import numpy as np
import pytest

from kvferry._released.vllm.shards import HeadShards
from kvferry.layout import Axis, differences
from kvferry.router.fleet.instances import VLLM, KvFormat
from kvferry.types import DevicePath, Verify
from kvferry.workers.device.base import HostDevice
from kvferry.workers.vllm.cache.groups import order_blocks
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.handoff.params import Source, build_response_params, source_of
from kvferry.workers.vllm.metadata import Chunk, Load, Prompt, StepPlan
from kvferry.workers.vllm.packing.packer import Packer
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.store.chains import Chains
from tests.compat import snapshots, vllm_caches
from tests.fakes.device import EmulatedDevice
from tests.fakes.vllm_store import StoreEngine, describe_rank
from tests.kvstore.daemon.cluster import cluster_in, wait_for_release
from tests.support.daemons import eventually, worker_info
from tests.vllm.cache.gpu_allocation import allocate_with
from tests.vllm.cache.gpu_configs import COMPATIBLE, INCOMPATIBLE, NUM_BLOCKS, REFUSED_LATE, SHARED_IN_STORE, Config
from tests.vllm.cache.gpu_contents import MAX_TOKENS, list_contents
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON

pytestmark = [
    pytest.mark.slow,
    pytest.mark.vllm_ci,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

NUM_TOKENS = 90
NUM_CACHED = 64
# The slots of the prefill and the decode ranks. With few of them, prompts move in segments.
POOLS = {"in the arena": (0, 0), "small decode pool": (NUM_BLOCKS, 4), "small prefill pool": (4, NUM_BLOCKS), "nixl": (4, 4)}


@pytest.fixture(scope="module")
def allocated(tmp_path_factory):
    return allocate_with(PYTHON, tmp_path_factory.mktemp("caches"))


def is_packed(config):
    has_groups = config.model not in ("dense", "mla", "v3.2", "draft")
    return config.reshard or config.dcp > 1 or config.pcp > 1 or (config.pp > 1 and has_groups)


def list_cases():
    """Packed pairs are always staged. The others also run in the arena and on a direct path."""
    for name, configs in COMPATIBLE.items():
        yield name, "small decode pool"
        yield name, "small prefill pool" if any(map(is_packed, configs)) else "in the arena"
        if not any(map(is_packed, configs)):
            yield name, "nixl"


def stage(rank, memory, settings):
    buffers = CacheMemory(np.split(memory, list(accumulate(rank.sizes))[:-1]))
    create_packer = partial(Packer, rank.model, rank.topology.rank, buffers)
    device = HostDevice() if settings.is_direct else EmulatedDevice([memory], 0.002, 0.0002)
    return DeviceCache(device, buffers, rank.format.layout, settings, create_packer, is_packed=rank.is_packed)


async def attach(cluster, name, engine, num_slots=0, device_path=DevicePath.STAGED):
    """Start a sidecar, and return each rank's agent and randomly filled cache. ``num_slots`` enables staging."""
    await cluster.sidecar(name, pool_bytes=16 << 20, verify=Verify.FULL)
    attached = []
    for rank in engine.ranks:
        layout = rank.format.layout
        topology = rank.topology
        settings = Settings(cluster.folder / name, staging_bytes=num_slots * layout.block_bytes, device_path=device_path)
        shards = HeadShards(topology.tp_rank, topology.tp_size)
        memory = np.zeros(sum(rank.sizes), np.uint8)
        cache = None
        if num_slots:
            cache = stage(rank, memory, settings)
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
    source = source_of(build_response_params(replace(source, sharding=first.model.sharding if first.is_packed else None), []))
    num_missing = decode.groups.count_missing(NUM_TOKENS, num_cached)
    order = order_blocks(decode.groups.blocks(decode.tables[NUM_TOKENS], NUM_TOKENS), num_missing)
    cached_tokens = order.there * decode.ranks[0].format.layout.block_tokens
    ends = decode.groups.find_ends(NUM_TOKENS)
    for agent, _ in receivers:
        agent.load([Load(name, source, order.blocks, cached_tokens, num_missing=num_missing, ends=ends)])


def find_router_mismatch(*engines):
    ours, theirs = (
        KvFormat(each.ranks[0].fingerprint, each.ranks[0].format.layout, (("block_size", str(each.groups.block_tokens)),), VLLM)
        for each in engines
    )
    return ours.find_mismatch(theirs)


@pytest.mark.parametrize(("case", "pools"), list(list_cases()))
async def test_gpu_cache_bytes_are_unchanged_by_a_handoff(allocated, tmp_path_factory, caplog, monkeypatch, case, pools):
    if not allocated.keys() >= set(COMPATIBLE[case]):
        pytest.skip("this vLLM allocates the cache differently")
    prefill, decode = (allocated[config] for config in COMPATIBLE[case])
    assert find_router_mismatch(prefill, decode) is None
    whole = range(decode.groups.tokens(NUM_TOKENS))
    tables = decode.tables[NUM_TOKENS]
    path = DevicePath.NIXL if pools == "nixl" else DevicePath.STAGED
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    async with cluster_in(tmp_path_factory.mktemp("pair")) as cluster:
        senders = await attach(cluster, "p", prefill, POOLS[pools][0], path)
        receivers = await attach(cluster, "d", decode, POOLS[pools][1], path)
        for view, index, expected in iterate_contents(prefill, senders, mirror(prefill.tables[NUM_TOKENS]), lambda _: whole):
            view[index] = expected
        for num_cached in (0, NUM_CACHED):
            lost = partial(lambda first, layer: whole[first if layer.is_cached else 0 :], num_cached)
            for view, index, _ in iterate_contents(decode, receivers, tables, lost):
                view[index] = 0
            start_handoff(prefill, senders, decode, receivers, f"r{num_cached}", num_cached)
            await wait_for_release([*receivers, *senders])
            assert not [message for message in caplog.messages if "recomputing" in message]
            assert pools != "nixl" or not any(agent.connection.attachment.arena.array.any() for agent, _ in receivers), "staged"
            contents = list(iterate_contents(decode, receivers, tables, lambda _: whole))
            assert sum(expected.size for *_, expected in contents) > NUM_TOKENS
            for view, index, expected in contents:
                np.testing.assert_array_equal(view[index], expected)


@pytest.mark.parametrize("case", [*INCOMPATIBLE, *REFUSED_LATE])
async def test_handoff_between_incompatible_cache_formats_is_refused_with_the_cause(allocated, tmp_path_factory, caplog, case):
    *configs, cause = (INCOMPATIBLE | REFUSED_LATE)[case]
    prefill, decode = (allocated[config] for config in configs)
    assert case in REFUSED_LATE or cause in str(find_router_mismatch(prefill, decode))
    num_slots = NUM_BLOCKS * any(map(is_packed, configs))
    async with cluster_in(tmp_path_factory.mktemp("pair")) as cluster:
        senders = await attach(cluster, "p", prefill, num_slots)
        receivers = await attach(cluster, "d", decode, num_slots)
        start_handoff(prefill, senders, decode, receivers, "r")
        for agent, _ in receivers:

            async def has_failed(agent=agent):
                return agent.take_finished([]).failed

            await eventually(has_failed, "refused", 60)
        await wait_for_release(senders)
    assert any(cause in message for message in caplog.messages if "recomputing" in message)


@pytest.mark.parametrize("case", list(COMPATIBLE))
async def test_gpu_cache_bytes_round_trip_through_the_store(allocated, tmp_path_factory, case):
    """Each side of a pair stores a prompt. The other side reads it if it has the same pools, and otherwise the same side does."""
    if not allocated.keys() >= set(COMPATIBLE[case]):
        pytest.skip("this vLLM allocates the cache differently")
    pair = [allocated[config] for config in COMPATIBLE[case]]
    assert [engine.ranks[0].stored is None for engine in pair] == [False, case == "HiSparse on decode"]
    is_shared = pair[1].ranks[0].stored is not None and list_store_formats(pair[0]) == list_store_formats(pair[1])
    assert is_shared or case not in SHARED_IN_STORE
    for writer, reader in [pair] if is_shared else [(engine, engine) for engine in pair if engine.ranks[0].stored]:
        unit = Chains(writer.groups).unit_tokens
        hit = 96 // unit * unit
        tables = next(each for length, each in writer.tables.items() if writer.groups.tokens(length) == hit)
        if reader is not writer:
            assert Chains(reader.groups).unit_tokens == unit

        def select(layer, hit=hit):
            return range(layer.is_cached * (MAX_TOKENS if layer.content == "state" else hit))

        async with cluster_in(tmp_path_factory.mktemp("store")) as cluster:
            await cluster.sidecar("s", store_bytes=4 << 20)
            async with use_store(cluster.folder / "s", writer) as (engine, caches):
                for view, index, expected in iterate_contents(writer, caches, mirror(tables), select):
                    view[index] = expected
                engine.pool.cached = {(hit, group): table[-1] for group, table in enumerate(mirror(tables)) if table}
                await engine.compute(range(hit + 1), mirror(tables))
                await eventually(partial(engine.load, range(hit + 1), tables), "stored")
            async with use_store(cluster.folder / "s", reader) as (engine, caches):
                assert await engine.load(range(hit + 1), tables) == hit
                contents = list(iterate_contents(reader, caches, tables, select))
                assert sum(expected.size for *_, expected in contents) > hit
                for view, index, expected in contents:
                    np.testing.assert_array_equal(view[index], expected)


def list_store_formats(engine):
    return {
        (replace(share.pool_layout, blocks=0), fingerprint) for share, fingerprint, _ in (rank.stored for rank in engine.ranks)
    }


@contextlib.asynccontextmanager
async def use_store(socket_dir, engine):
    """Yield the engine's store code, and each rank's zeroed cache in the form that ``attach`` returns."""
    memories = [np.zeros(sum(rank.sizes), np.uint8) for rank in engine.ranks]
    ranks = [
        describe_rank(
            rank.stored[0], CacheMemory(np.split(memory, list(accumulate(rank.sizes))[:-1]), rank.order), rank.stored[1]
        )
        for rank, memory in zip(engine.ranks, memories, strict=True)
    ]
    async with StoreEngine(socket_dir, engine.groups, ranks) as started:
        yield started, [(None, memory) for memory in memories]


def test_handoff_selects_the_allocated_blocks_of_each_transferred_cache_group_and_skips_placeholders(allocated):
    for config, engine in allocated.items():
        for length, tables in engine.tables.items():
            for group, table, blocks in zip(engine.groups.members, tables, engine.groups.blocks(tables, length), strict=True):
                real = tuple(filter(None, table))  # Block 0 is a placeholder.
                assert blocks == (real if group.is_transferred else ()), (config, length)


def test_switching_to_a_block_major_cache_changes_neither_the_model_fingerprint_nor_the_stored_kv(allocated):
    requested = {config: engine for config, engine in allocated.items() if engine.block_major}
    assert {(config.model, config.cache_dtype) for config in requested} >= {("dense", "auto"), ("dense", "fp8"), ("mla", "auto")}
    for config, engine in requested.items():
        assert engine.groups == engine.block_major.groups, config
        for ours, theirs in zip(engine.ranks, engine.block_major.ranks, strict=True):
            assert (ours.fingerprint, ours.stored) == (theirs.fingerprint, theirs.stored), config
            assert not differences(ours.format.layout, theirs.format.layout), config
            assert theirs.format.layout.layers == 1 or theirs.format.layout.order[0] is Axis.BLOCK, config


def test_kv_cache_stays_layer_major_if_the_backend_or_connector_settings_rule_out_block_major(allocated):
    assert allocated[Config()].layouts == dict.fromkeys(("backend", "max_tp_size", "MultiConnector", "kernel blocks"), "LBHNC")


@pytest.mark.parametrize("release", snapshots.list_releases("vllm_caches.json"))
def test_gpu_cache_formats_equal_those_recorded_for_earlier_releases(allocated, release):
    """An earlier vLLM cannot allocate every recorded configuration."""
    current = vllm_caches.describe(allocated)
    released = {name: formats for name, formats in snapshots.load("vllm_caches", release).items() if name in current}
    assert len(released) > len(COMPATIBLE)
    assert list(snapshots.find_changes(released, current)) == []


@pytest.mark.skipif(OTHER_PYTHON in ("", PYTHON), reason="needs a second vLLM")
def test_another_vllm_version_has_the_same_cache_formats_and_store_keys(allocated, tmp_path):
    others = allocate_with(OTHER_PYTHON, tmp_path)
    assert len(others) > len(COMPATIBLE)
    for config in others.keys() & allocated.keys():
        ours, theirs = (
            [(rank.format, rank.fingerprint, rank.stored) for rank in each[config].ranks] for each in (allocated, others)
        )
        assert ours == theirs, config
        assert allocated[config].groups == others[config].groups, config
