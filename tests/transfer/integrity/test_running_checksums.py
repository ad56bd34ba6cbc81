"""Checksums that advance with the layers equal those that are computed at the end."""

import queue
from contextlib import closing, contextmanager
from dataclasses import replace
from random import Random
from unittest import mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.control import Receive
from kvferry.errors import ChecksumMismatchError, Where
from kvferry.handoff import Grant, PagesReady
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.layout import CROSS_LAYER, FUSED, DType, Layout
from kvferry.transfer import native
from kvferry.transfer.integrity import checksummer, checksums
from kvferry.transfer.integrity.checksummer import Checksummer, begin_checksums
from kvferry.transfer.regions import Regions
from kvferry.types import Verify
from tests.transfer.layouts import AXES, byte_offsets, sides


@contextmanager
def open_pool(layout):
    """Yield zeroed memory, its endpoint and its checksummer. Every step is large enough to run, and ends at once."""
    memory = np.zeros(layout.pool_bytes, np.uint8)
    with (
        mock.patch.multiple(checksummer, _MAX_TAIL_BYTES=0, _MAX_INLINE_BYTES=0),
        mock.patch.object(Checksummer, "_start_hashing", lambda _, hasher, n=1, total=1: hasher.advance(memory, n, total)),
        closing(Regions()) as regions,
        closing(Checksummer(layout, regions, regions.register(memory))) as checks,
    ):
        yield memory, regions.endpoint, checks


@given(pair=sides(2), data=st.data())
def test_incremental_checksums_read_only_finished_layers(pair, data):
    (source, target), _ = pair
    pool = source.layout
    order = data.draw(st.sampled_from([FUSED, AXES]) | st.permutations(AXES))
    theirs = replace(data.draw(st.sampled_from([pool, target.layout])), order=tuple(order))
    tokens = data.draw(st.integers(1, min(len(source.blocks) * pool.block_tokens, theirs.blocks * theirs.block_tokens)))
    grant = Grant(0, 1, "r", tuple(range(theirs.blocks_for(tokens))), tokens, data.draw(st.integers(0, tokens - 1)), 2)
    final = np.random.default_rng(0).integers(1, 256, pool.pool_bytes, np.uint8)
    expected = native.checksums(final, *checksums._plan_blocks(pool, source.blocks, theirs, grant))
    assert native.checksums(final, *checksums.checksummed(pool, source.blocks, theirs, grant)) == expected
    with open_pool(pool) as (memory, _, checks):
        if running := begin_checksums(checks, pool, source.blocks, theirs, grant):
            for layer in range(pool.layers):
                written = byte_offsets(pool, source.blocks, PagesReady(layer, 1, 0, tokens))
                memory[written] = final[written]
                running.advance(layer + 1)
            assert running.finish(None) == expected


@pytest.mark.parametrize("max_inline_bytes", [0, 1 << 20])
@pytest.mark.parametrize("corrupt_layer", [None, 0, 5, 7])
def test_incremental_checksums_detect_a_corrupt_layer_whether_it_arrives_early_or_late(
    corrupt_layer, max_inline_bytes, monkeypatch
):
    monkeypatch.setattr(checksummer, "_MAX_AWAITED_BYTES", max_inline_bytes)
    layout = Layout(8, 2, 1, 4, DType.UINT8, block_tokens=2, blocks=128)
    settled = queue.SimpleQueue()
    sent = np.random.default_rng(0).integers(1, 256, (8, layout.pool_bytes // 8), np.uint8)
    with open_pool(layout) as (memory, endpoint, checks):
        identity = layout, Fingerprint("m", "r", "f"), GrantNumbers(Random(0))
        store = Store(*identity, ManualClock(), endpoint, 0, settled.put, Verify.SAMPLED, checks)
        grant = store.receive(Receive("r", 256, tuple(range(128)), 0, 60))
        expected = native.checksums(sent.ravel(), *checksums.checksummed(layout, grant.blocks, layout, grant))
        store.vouched(grant.grant, grant.epoch, expected, Where())
        for layer in (0, 1, 2, 3, 5, 6, 4, 7):
            memory.reshape(8, -1)[layer] = sent[layer] ^ (layer == corrupt_layer)
            store.arrived(grant.grant, grant.epoch, PagesReady(layer, 1, 0, 256), sent[layer].nbytes)
            checks.submit(grant, int).result()
        assert settled.get_nowait() == grant.grant
        if corrupt_layer is None:
            assert store.adopt(grant.grant, grant.epoch) == grant.blocks
        else:
            with pytest.raises(ChecksumMismatchError):
                store.adopt(grant.grant, grant.epoch)
        assert not store._ledger.running


@given(pair=sides(2), data=st.data())
def test_incremental_checksums_read_only_finished_tokens(pair, data):
    (source, target), _ = pair
    pool = source.layout
    theirs = target.layout
    tokens = data.draw(st.integers(1, min(len(source.blocks) * pool.block_tokens, theirs.blocks * theirs.block_tokens)))
    grant = Grant(0, 1, "r", tuple(range(theirs.blocks_for(tokens))), tokens, data.draw(st.integers(0, tokens - 1)), 2)
    final = np.random.default_rng(0).integers(1, 256, pool.pool_bytes, np.uint8)
    expected = native.checksums(final, *checksums._plan_blocks(pool, source.blocks, theirs, grant))
    with open_pool(pool) as (memory, _, checks):
        if running := begin_checksums(checks, pool, source.blocks, theirs, grant):
            for end in range(grant.cached_tokens + 1, tokens + 1):
                written = byte_offsets(pool, source.blocks, PagesReady(0, pool.layers, 0, end))
                memory[written] = final[written]
                running.advance_tokens(end)
            assert running.finish(None) == expected


@pytest.mark.parametrize("corrupt_chunk", [None, 0, 1, 3])
def test_store_verifies_the_checksums_of_kv_that_arrives_in_chunks(corrupt_chunk):
    layout = Layout(8, 2, 1, 4, DType.UINT8, block_tokens=2, blocks=256, order=CROSS_LAYER)
    settled = queue.SimpleQueue()
    sent = np.random.default_rng(0).integers(1, 256, (4, layout.pool_bytes // 4), np.uint8)
    with open_pool(layout) as (memory, endpoint, checks):
        identity = layout, Fingerprint("m", "r", "f"), GrantNumbers(Random(0))
        store = Store(*identity, ManualClock(), endpoint, 0, settled.put, Verify.SAMPLED, checks)
        grant = store.receive(Receive("r", 512, tuple(range(256)), 0, 60))
        for chunk in range(4):
            part = replace(grant, cached_tokens=128 * chunk, tokens=128 * (chunk + 1))
            values = native.checksums(sent.ravel(), *checksums.checksummed(layout, grant.blocks, layout, part))
            store.vouched(grant.grant, grant.epoch, values, Where())
            memory.reshape(4, -1)[chunk] = sent[chunk] ^ (chunk == corrupt_chunk)
            store.arrived(grant.grant, grant.epoch, PagesReady(0, 8, 128 * chunk, 128), sent[chunk].nbytes)
            checks.submit(grant, int).result()
        assert settled.get_nowait() == grant.grant
        if corrupt_chunk is None:
            assert store.adopt(grant.grant, grant.epoch) == grant.blocks
        else:
            with pytest.raises(ChecksumMismatchError):
                store.adopt(grant.grant, grant.epoch)
        assert not store._ledger.running


@pytest.mark.parametrize("num_steps", [1, 7, 80])
def test_incremental_checksums_of_uneven_extents_equal_those_computed_at_once(num_steps):
    rng = np.random.default_rng(num_steps)
    memory = rng.integers(0, 256, 1 << 20, np.uint8)
    ranges = rng.integers(0, 1 << 19, 200), rng.choice([0, 1, 8192, 200_000], 200), np.array([0, 1, 9, 26, 200])
    hasher = native.Hasher(*(array.view(np.uint64) for array in ranges))
    digests = [hasher.advance(memory, step + 1, num_steps) for step in range(num_steps)]
    assert digests[-1] == native.checksums(memory, *ranges)
