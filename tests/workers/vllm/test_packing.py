"""Packed hand-offs between any two shardings, without sidecars: a slot is copied from one pool to the other."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.control import Piece
from kvferry.errors import InvalidRequestError, LayoutMismatchError
from kvferry.layout import FUSED, DType, Layout
from kvferry.router.backends.vllm.overlap import Overlap
from kvferry.workers.device.base import HostDevice
from kvferry.workers.handoff.packing import Part
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.cache.pieces import BlockTable, Layer, Model
from kvferry.workers.vllm.messages.params import Source, build_response_params, source_of
from kvferry.workers.vllm.packing.packer import Packer
from kvferry.workers.vllm.topology import Sharding

NUM_BLOCKS = 24
SHARD_BYTES = 3
NUM_SLOTS = 4
NUM_SHARDS = (1, 4, 1)  # of each layer
POOL = Layout(2, 1, 1, 14, DType.UINT8, 1, NUM_SLOTS, FUSED)


class Rank:
    """A cache in which each shard of each block holds its layer, its number and the block's position in the prompt."""

    def __init__(self, sharding, rank, num_positions):
        self.place = place = sharding.locate(rank)
        self.table = [NUM_BLOCKS - 1 - index for index in range(-(-num_positions // sharding.dcp_size))]
        self.expected = []
        layers = []
        offset = 0
        for number, num_shards in enumerate(NUM_SHARDS):
            first = place.tp_rank * num_shards // sharding.tp_size
            count = max(1, num_shards // sharding.tp_size)
            pages = np.zeros((NUM_BLOCKS, count, SHARD_BYTES), np.uint8)
            is_dealt = num_shards == 1
            for index, block in enumerate(self.table if sharding.stages[number] == place.stage else ()):
                position = index * sharding.dcp_size + place.dcp_rank if is_dealt else 0
                pages[block] = [(1 + number, shard, position) for shard in range(first, first + count)]
            self.expected.append(pages)
            part = Part(0, num_shards, SHARD_BYTES)
            stride = count * SHARD_BYTES
            layers.append(Layer(int(not is_dealt), (part,), offset, stride, NUM_BLOCKS, 1, is_dealt, not is_dealt))
            offset += pages.nbytes
        self.caches = [pages.copy() for pages in self.expected]
        self.tables = [BlockTable(self.table, len(self.table)), BlockTable(self.table[-1:], len(self.table))]
        memory = CacheMemory([cache.reshape(-1) for cache in self.caches])
        self.packer = Packer(Model(tuple(layers), sharding), rank, memory, POOL)


@st.composite
def shardings(draw):
    tp_size = draw(st.sampled_from((1, 2, 4, 8)))
    pcp_size = draw(st.integers(1, 3))
    pp_size = draw(st.integers(1, 3))
    dcp_size = draw(st.sampled_from([size for size in range(1, 9) if tp_size * pcp_size % size == 0]))
    return Sharding(tp_size, pp_size, pcp_size, dcp_size, tuple(layer * pp_size // 3 for layer in range(3)))


def copy(packed, pool, slots, *, to_host):
    for each in packed.build_copies(pool, slots):
        each.validate()
        HostDevice().start_copy(each, to_host=to_host)


@given(shardings(), shardings(), st.integers(1, NUM_BLOCKS), st.integers(1, NUM_SLOTS))
def test_every_decode_rank_gets_its_kv_shards_and_every_prefill_rank_can_free_its_blocks(ours, theirs, num_positions, max_slots):
    sources = [Rank(theirs, rank, num_positions) for rank in range(theirs.num_ranks)]
    calls = []
    for rank in range(ours.num_ranks):
        target = Rank(ours, rank, num_positions)
        for cache in target.caches:
            cache[:] = 0
        batches, unneeded = target.packer.plan(theirs, target.tables, max_slots)
        calls += unneeded
        for pieces, [call] in batches:
            source = sources[call.rank]
            pool = np.zeros(POOL.pool_bytes, np.uint8)
            packed = target.packer.pack(pieces, target.tables)
            assert packed.num_slots <= max_slots
            slots = range(NUM_SLOTS - 1, -1, -1)[: packed.num_slots]
            copy(source.packer.pack(pieces, source.tables), pool, slots, to_host=True)
            copy(packed, pool, slots, to_host=False)
            calls.append(call)
        in_prompt = [
            block for index, block in enumerate(target.table) if index * ours.dcp_size + target.place.dcp_rank < num_positions
        ]
        for cache, expected, blocks in zip(
            target.caches, target.expected, (in_prompt, target.table[-1:], in_prompt), strict=True
        ):
            np.testing.assert_array_equal(cache[blocks], expected[blocks])
    for rank in range(theirs.num_ranks):
        own = [call for call in calls if call.rank == rank]
        counts = {call.reader: max(1, call.num_segments) for call in own}
        assert sorted((call.reader, call.number) for call in own) == [
            (reader, number) for reader in range(own[0].num_readers) for number in range(counts[reader])
        ]


@pytest.mark.parametrize(
    "change",
    [{"layer": 3}, {"layer": 2}, {"part": 1}, {"first_shard": 1}, {"first_unit": 1}, {"num_units": 0}, {"num_units": 1 << 31}],
    ids=str,
)
def test_request_for_kv_that_the_rank_lacks_is_refused(change):
    source = Rank(Sharding(2, 2, 1, 2, (0, 0, 1)), 0, 8)
    piece = Piece(0, 0, 0, 1, 0, 2, 4)
    assert source.packer.pack([piece], source.tables).num_slots == 1
    with pytest.raises(LayoutMismatchError, match="cannot be resharded"):
        source.packer.pack([replace(piece, **change)], source.tables)


def test_decode_request_sent_before_its_prefill_finishes_includes_the_prefill_sharding():
    sharding = Sharding(2, 1, 1, 2, (0, 0, 0))
    params = build_response_params(Source("engine", ("host:1",) * 2, "r", sharding=sharding), [])
    overlap = Overlap()
    for _ in range(3):
        overlap.note_response("url", params)
    assert source_of(overlap.predict_params("url", "name")).sharding == sharding


@pytest.mark.parametrize("change", [{"tp_size": 4}, {"dcp_size": 0}, {"dcp_size": 3}, {"stages": [1]}, {"stages": "0"}], ids=str)
def test_transfer_params_with_an_invalid_remote_sharding_are_refused(change):
    params = build_response_params(Source("engine", ("host:1",) * 2, "r", sharding=Sharding(2, stages=(0,))), [])
    params["remote_sharding"] |= change
    with pytest.raises(InvalidRequestError, match="remote_sharding"):
        source_of(params)
