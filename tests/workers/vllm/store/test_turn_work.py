"""Counts what the connector and a real sidecar do for one more turn of a long conversation."""

import asyncio
from collections import Counter
from dataclasses import replace
from hashlib import blake2b
from types import SimpleNamespace

import numpy as np
import pytest

from kvferry.keys import block_keys
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.pool.table import BlockTable
from kvferry.proto.codec import api
from kvferry.proto.codec.framed import FramedChannel
from kvferry.workers.vllm import metadata
from kvferry.workers.vllm.store import index, scheduler
from kvferry.workers.vllm.store.chains import Chains
from tests.fakes.vllm_store import make_request
from tests.kvstore.daemon.cluster import call, cluster_in
from tests.support.daemons import FINGERPRINT, Control
from tests.workers.vllm.handoff.device_ranks import CACHE, DeviceRank
from tests.workers.vllm.store.store_rig import SIZE, WHOLE, Engine, wait_for_counts

NUM_OLD = 640
NUM_NEW = 10
NUM_BLOCKS = NUM_OLD + NUM_NEW
TABLES = [range(1, NUM_BLOCKS + 2)]
HASHES = [number.to_bytes(32) for number in range(NUM_BLOCKS + 1)]


class Work(Counter):
    """The total size of the calls to each watched function."""

    def watch(self, monkeypatch, target, name, measure):
        original = getattr(target, name)

        def counting(*arguments, **named):
            self[name] += measure(*arguments)
            return original(*arguments, **named)

        monkeypatch.setattr(target, name, counting)


@pytest.fixture
async def conversation(tmp_path):
    """A sidecar and an engine that have served the earlier turns."""
    async with cluster_in(tmp_path) as cluster:
        node = await cluster.sidecar("a", store_bytes=4 << 20)
        async with Engine(tmp_path / "a", 2, replace(WHOLE, blocks=2 * NUM_BLOCKS), has_events=True) as engine:
            for _ in range(2):
                await engine.compute(range(NUM_OLD * SIZE), TABLES, block_hashes=HASHES)
                await wait_for_counts(node, NUM_OLD)
            yield node, engine


async def test_lookup_for_the_next_chat_turn_does_not_reprocess_the_blocks_of_earlier_turns(conversation, monkeypatch):
    _, engine = conversation
    monkeypatch.setattr(CostModel, "computing", lambda _: 1.0)  # Asking peers is then always worthwhile.
    work = Work()
    work.watch(monkeypatch, GrpcDirectory, "locate", lambda _, keys: len(keys))
    work.watch(monkeypatch, index, "describe_block", lambda *_: 1)
    work.watch(monkeypatch, Chains, "list_chain", lambda _, first, end: end - first)
    work.watch(monkeypatch, BlockTable, "share", lambda _, blocks, num_held, __: len(blocks) - num_held)
    assert await engine.compute(range(NUM_BLOCKS * SIZE), TABLES, block_hashes=HASHES) == NUM_OLD * SIZE
    assert work.pop("share") == NUM_OLD
    assert work.pop("locate") == NUM_NEW + 1  # A lookup starts at the last anchor that the sidecar has.
    assert work == dict.fromkeys(("describe_block", "list_chain"), NUM_NEW)


async def test_store_lookup_of_a_long_prompt_is_sent_before_add_request_returns(conversation, monkeypatch):
    _, engine = conversation
    for name, value in {"_MIN_LONG_TOKENS": 1, "_WAIT_SECONDS_PER_TOKEN": 1.0, "_MAX_WAIT_SECONDS": 60.0}.items():
        monkeypatch.setattr(scheduler, name, value)
    work = Work()
    work.watch(monkeypatch, FramedChannel, "call", lambda _, method, *__: method is api.ACQUIRE)
    request = make_request(range(NUM_BLOCKS * SIZE), block_hashes=HASHES)
    engine.scheduler.add_request(request, "")
    assert work["call"] == 1
    assert await asyncio.to_thread(engine.scheduler.count_stored, request, 0) == NUM_OLD * SIZE


async def test_wait_for_a_store_lookup_is_limited_by_the_time_to_compute_the_uncached_tokens(conversation, monkeypatch):
    _, engine = conversation
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(scheduler, "time", clock)
    request = make_request(range(100_000), block_hashes=HASHES)
    engine.scheduler.add_request(request, "")
    # The sidecar cannot respond, because it runs on this event loop.
    assert engine.scheduler.count_stored(request, 99_800) == 0
    assert engine.scheduler.count_stored(request, 98_000) is None
    clock.monotonic = lambda: 0.4
    assert engine.scheduler.count_stored(request, 98_000) == 0
    assert engine.scheduler.count_stored(request, 50_000) is None


def test_next_turns_prompt_is_hashed_incrementally_with_the_same_result_as_hashing_it_whole(monkeypatch):
    metadata.digest_of(range(100_000), "turns")
    work = Work()
    work.watch(monkeypatch, metadata, "_extend_state", lambda _, packed: len(packed) // 4)
    for tokens, num_hashed in ((range(102_000), 102_000 % 4096), ([1, *range(1, 102_000)], 102_000)):
        assert metadata.digest_of(tokens, "turns") == blake2b(np.array(tokens, "<u4").tobytes(), digest_size=16).digest()
        assert work.pop("_extend_state") == num_hashed


async def test_storing_a_response_also_stores_prompt_blocks_that_the_sidecar_has_evicted(conversation):
    node, engine = conversation
    keys = block_keys("", FINGERPRINT, SIZE, range(NUM_OLD * SIZE))
    assert await call(f"{node.control}#store0", api.EVICT_PROMPT, keys[-1].hex()) == NUM_OLD
    request = make_request(range(NUM_BLOCKS * SIZE + 1), num_prompt_tokens=NUM_OLD * SIZE, block_hashes=HASHES)
    engine.requests[request.request_id] = request
    engine.finish(request, TABLES)
    await engine.settle()
    await wait_for_counts(node, NUM_BLOCKS)
    targets = range(NUM_BLOCKS, NUM_BLOCKS + NUM_OLD)
    assert await engine.load(range(NUM_OLD * SIZE), [targets], block_hashes=HASHES) == NUM_OLD * SIZE
    assert np.array_equal(engine.get(targets), engine.get(TABLES[0][:NUM_OLD]))


@pytest.mark.parametrize(("prefill_block_tokens", "num_listed"), [(SIZE, 2), (2 * SIZE, 60)])
async def test_decode_rank_lists_its_cached_blocks_to_its_sidecar_only_if_the_prefill_block_size_differs(
    tmp_path, monkeypatch, prefill_block_tokens, num_listed
):
    work = Work()
    work.watch(monkeypatch, Store, "receive", lambda _, wanted, *__: len(wanted.blocks))
    layout = replace(CACHE, block_tokens=prefill_block_tokens)
    async with cluster_in(tmp_path) as cluster:
        for name in "pd":
            await cluster.sidecar(name)
        async with DeviceRank(Control("p", tmp_path), 8, layout) as prefill, DeviceRank(Control("d", tmp_path), 8) as decode:
            prefill.prefill("turn", list(range(60 * SIZE // prefill_block_tokens)))
            decode.load("turn", list(range(60)), prefill, num_cached=58, early=True)
            await decode.until_received("turn")
    assert work == {"receive": num_listed}
