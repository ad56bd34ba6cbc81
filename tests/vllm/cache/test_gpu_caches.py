"""Hands off and stores GPU cache formats with real sidecars, and compares the bytes through the views that vLLM created."""

import contextlib
from dataclasses import replace
from functools import partial
from itertools import accumulate

import numpy as np
import pytest

from kvferry.common.protocol.attention_backends import PAGE_KINDS
from kvferry.layout import Axis, differences
from kvferry.types import DevicePath
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.store.chains import Chains
from tests.compat import snapshots, vllm_caches
from tests.fakes.vllm_store import StoreEngine, describe_rank
from tests.kvstore.daemon.cluster import cluster_in, wait_for_release
from tests.support.daemons import eventually
from tests.vllm.cache.gpu_allocation import allocate_with
from tests.vllm.cache.gpu_configs import (
    COMPATIBLE,
    INCOMPATIBLE,
    NEED_EQUAL_BLOCKS,
    NUM_BLOCKS,
    REFUSED_LATE,
    RESHARDED,
    SHARED_IN_STORE,
    Config,
)
from tests.vllm.cache.gpu_contents import MAX_TOKENS
from tests.vllm.cache.gpu_handoffs import (
    attach,
    check_handoffs,
    describe_to_router,
    find_router_mismatch,
    iterate_contents,
    mirror,
    start_handoff,
)
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON

pytestmark = [
    pytest.mark.slow,
    pytest.mark.vllm_ci,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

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


@pytest.mark.parametrize(("case", "pools"), list(list_cases()))
async def test_gpu_cache_bytes_are_unchanged_by_a_handoff(allocated, tmp_path_factory, caplog, monkeypatch, case, pools):
    if not allocated.keys() >= set(COMPATIBLE[case]):
        pytest.skip("this vLLM allocates the cache differently")
    prefill, decode = (allocated[config] for config in COMPATIBLE[case])
    path = DevicePath.NIXL if pools == "nixl" else DevicePath.STAGED
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    await check_handoffs(prefill, decode, tmp_path_factory.mktemp("pair"), caplog, POOLS[pools], path)


@pytest.mark.parametrize("case", RESHARDED)
async def test_pair_finds_out_by_itself_whether_to_reshard(allocated, tmp_path_factory, caplog, case):
    prefill, decode = (allocated[config] for config in RESHARDED[case])
    await check_handoffs(prefill, decode, tmp_path_factory.mktemp("pair"), caplog, may_reshard=True)


def test_instance_without_a_second_pool_pairs_only_at_its_own_tp_size(allocated):
    one, two = (describe_to_router(allocated[config]) for config in RESHARDED["Qwen3.5"])
    released = replace(one, resharded_format=None)
    assert released.find_mismatch(one) is None
    assert "same --tensor-parallel-size" in released.find_mismatch(two).hint


@pytest.mark.parametrize("case", NEED_EQUAL_BLOCKS)
def test_router_names_the_block_size_if_pages_cannot_be_cut_by_tokens(allocated, case):
    prefill, decode = (allocated[config] for config in NEED_EQUAL_BLOCKS[case])
    assert "--block-size" in str(find_router_mismatch(prefill, decode))


def test_every_attention_backend_in_the_registry_has_a_kind_of_page(allocated):
    """If this fails, read how the new backend views its cache, and add it to ``attention_backends``."""
    without_cache = {"CUSTOM", "NO_ATTENTION", "TORCH_SDPA"}
    renamed = {"ROCM_AITER_FA": "FLASH_ATTN", "ROCM_AITER_TRITON_MLA": "AITER_TRITON_MLA"}
    renamed |= {name: f"{name}_ATTN" for name in ("LINEAR", "MAMBA1", "MAMBA2", "SHORT_CONV")}
    names = {renamed.get(name, name) for name in allocated[Config()].backends - without_cache}
    assert len(names) > 30
    assert names - PAGE_KINDS.keys() == set()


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
    assert allocated[Config()].layouts == dict.fromkeys(("backend", "MultiConnector", "kernel blocks"), "LBHNC")


@pytest.mark.parametrize("release", snapshots.list_releases("vllm_caches.json"))
def test_gpu_cache_formats_equal_those_recorded_for_earlier_releases(allocated, release):
    """An earlier vLLM cannot allocate every recorded configuration."""
    current = vllm_caches.describe(allocated)
    released = {name: formats for name, formats in snapshots.load("vllm_caches", release).items() if name in current}
    assert len(released) > len(COMPATIBLE)
    assert list(snapshots.find_changes(released, current)) == []


def test_fingerprints_that_name_attention_backends_equal_those_of_0_6(allocated):
    current = vllm_caches.describe(allocated, has_real_backends=True)
    released = {name: formats for name, formats in snapshots.load("vllm_backends", "45f9c3b9").items() if name in current}
    assert len(released) > 30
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
