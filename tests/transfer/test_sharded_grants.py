"""Several tensor- and pipeline-parallel ranks fill one grant, on every path."""

# ruff: noqa: F811 - pytest passes the imported fixtures as arguments
from dataclasses import replace

import numpy as np
import pytest

from kvferry.errors import ChecksumMismatchError, ProtocolError
from kvferry.handoff import PagesReady
from kvferry.layout import FUSED, DType, Layout
from kvferry.transfer.grants import GrantState
from tests.transfer.ferry_rig import PATIENCE, POLICIES
from tests.transfer.path_fixtures import path, rig  # noqa: F401
from tests.transfer.transports.transport_rig import wait_until

UNIFORM = (8, 8, 8)
MIXED = (8, 3, 8)
NUM_TOKENS = 40


def make_layout(dims, layers=range(3), tp_rank=0, tp_size=1, block_tokens=4):
    local = dims[layers.start : layers.stop]
    layout = Layout(len(local), 1, 4 // tp_size, max(local), DType.UINT8, block_tokens, 24, FUSED)
    layout = replace(layout, tp_rank=tp_rank, tp_size=tp_size, first_layer=layers.start, layers_after=3 - layers.stop)
    order = tuple(sorted(range(len(local)), key=local.__getitem__))
    return replace(layout, layer_dims=local, layer_order=order) if dims == MIXED else layout


def read_heads(side, blocks, dims):
    """Return the bytes of each model-wide (layer, head), without using the planner."""
    layout = side.layout
    memory = side.arena.bytes
    found = {}
    for layer in sorted(layout.held_layers, key=dims.__getitem__):
        shape = layout.blocks, layout.heads, layout.block_tokens, dims[layer]
        array, memory = np.split(memory, [np.prod(shape)])
        found |= {(layer, head): array.reshape(shape)[list(blocks), i].tobytes() for i, head in enumerate(layout.held_heads)}
    return found


def push(source, target, grant):
    blocks = source.blocks(grant.tokens)
    handoff = source.engine.open(target.ticket(grant), blocks, PATIENCE)
    handoff.ready(PagesReady(0, source.layout.layers, 0, grant.tokens))
    handoff.finish().exception(PATIENCE)
    return blocks


@pytest.mark.parametrize("dims", [UNIFORM, MIXED])
@pytest.mark.parametrize("layers", [range(3), range(1, 3)])
def test_receive_completes_only_after_every_source_rank_has_sent_its_shard(rig, path, dims, layers):
    target = rig.target(make_layout(dims, layers, block_tokens=8))
    grant = target.gate.open(NUM_TOKENS, checksum_every=1)
    sent = {}
    for stage in (range(2, 3), range(2)):
        for tp_rank in range(2):
            assert target.gate.state(grant) is GrantState.GRANTED
            assert target.gate.table.layers_in(grant.grant, grant.epoch) == 0
            source = rig.source(POLICIES[path], layout=make_layout(dims, stage, tp_rank, 2))
            sent |= read_heads(source, push(source, target, grant), dims)
    target.gate.wait_complete(grant)
    assert read_heads(target, grant.blocks, dims).items() <= sent.items()


@pytest.mark.parametrize("tp_size", [1, 2, 4])
def test_incoming_transfer_fails_if_two_senders_write_overlapping_kv_shards(rig, path, tp_size):
    target = rig.target(make_layout(UNIFORM))
    grant = target.gate.open(NUM_TOKENS)
    for size in (2, tp_size):
        push(rig.source(POLICIES[path], layout=make_layout(UNIFORM, tp_size=size)), target, grant)
    wait_until(lambda: grant.grant in target.gate.failed)
    assert isinstance(target.gate.failed[grant.grant], ProtocolError)


def test_corruption_of_one_tp_shard_fails_the_whole_transfer_with_a_checksum_error(rig, path):
    target = rig.target(make_layout(MIXED))
    grant = target.gate.open(NUM_TOKENS, checksum_every=1)
    for tp_rank in range(2):
        target.arena.bytes[:] ^= 1
        push(rig.source(POLICIES[path], layout=make_layout(MIXED, tp_rank=tp_rank, tp_size=2)), target, grant)
    wait_until(lambda: grant.grant in target.gate.failed)
    assert isinstance(target.gate.failed[grant.grant], ChecksumMismatchError)
