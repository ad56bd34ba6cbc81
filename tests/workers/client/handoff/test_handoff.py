from dataclasses import replace

import numpy as np
import pytest
import torch

import kvferry
from kvferry import errors
from kvferry.proto.codec import api
from kvferry.types import Role
from kvferry.workers.client import Engine
from kvferry.workers.client.handoff import transfer
from tests.fakes.device import EmulatedDevice
from tests.workers.client.handoff.slots import assert_slots_returned
from tests.workers.conftest import SPEC, random_kv, wait_until

BLOCK_BYTES = SPEC.layout.block_bytes
SOURCE = random_kv(24, 4)


@pytest.fixture
def target():
    return np.zeros_like(SOURCE)


@pytest.fixture
def pair(connect, target):
    caches = connect().register(SOURCE), connect().register(target)
    yield caches
    assert_slots_returned(*caches)


@pytest.mark.parametrize("path", ["shm", "tcp"])
def test_early_kv_chunks_are_transferred_before_the_last_is_written(connect, start_sidecar, target, path):
    sidecar = start_sidecar(path=path)
    sender = connect(sidecar=sidecar).register([(k.clone(), v.clone()) for k, v in torch.from_numpy(SOURCE)])
    receiver = connect(sidecar=start_sidecar(verify="full")).register(target)
    incoming = receiver.receive("r", [2, 0, 1], sender.address)
    outgoing = sender.send("r", 3)
    outgoing.write([9])
    outgoing.write([4, 7], layer=0)
    wait_until(lambda: np.array_equal(target[:, :, 2], SOURCE[:, :, 9]))
    assert not incoming.done()
    outgoing.write([4, 7], layer=2)
    outgoing.write([4, 7], layer=1, metadata=b"first token")
    assert incoming.result() == outgoing.result()
    assert incoming.metadata == b"first token"
    assert np.array_equal(target[:, :, [2, 0, 1]], SOURCE[:, :, [9, 4, 7]])
    assert not target[:, :, 3:].any()
    report = sidecar.call(api.GET_HANDOFF, "r")
    assert (report.path.value, report.bytes) == (path, 3 * BLOCK_BYTES)


def test_sender_may_use_different_source_block_ids_for_each_layer(pair, target):
    sender, receiver = pair
    outgoing = sender.send("r", 2)
    for layer in range(3):
        outgoing.write([layer, layer + 10], layer)
    receiver.receive("r", [5, 6], sender.address).result()
    assert all(np.array_equal(target[layer, :, [5, 6]], SOURCE[layer, :, [layer, layer + 10]]) for layer in range(3))


def test_small_staging_pools_do_not_deadlock_when_handoffs_are_sent_in_reverse_order(connect, target):
    sender = connect().register(SOURCE, staging_bytes=8 * BLOCK_BYTES)
    receiver = connect().register(target, staging_bytes=12 * BLOCK_BYTES)
    blocks = dict(zip("abcd", np.arange(24).reshape(4, 6), strict=True))
    handoffs = {name: (receiver.receive(name, ids, sender.address), sender.send(name, 6)) for name, ids in blocks.items()}
    for name, (incoming, outgoing) in reversed(handoffs.items()):
        outgoing.write(blocks[name][:3])
        outgoing.write(blocks[name][3:])
        assert len(incoming.result()) == len(outgoing.result()) >= 3
    assert np.array_equal(target, SOURCE)
    assert_slots_returned(sender, receiver)


def test_hand_off_works_between_unequal_tensor_parallel_sizes(connect, start_sidecar, target):
    sidecar = start_sidecar()
    shards = [np.zeros((3, 2, 24, 4, 2, 16), np.float32) for _ in range(2)]
    ranks = [connect(replace(SPEC, tp_rank=rank, tp_size=2), sidecar).register(shards[rank]) for rank in range(2)]
    first = connect().register(SOURCE)
    last = connect().register(target)
    first.send("split", 24, num_receivers=2).write(range(24))
    for rank in ranks:
        rank.receive("split", range(24), first.address).result()
        rank.send("join", 24).write(range(24))
    assert np.array_equal(np.concatenate(shards, axis=4), SOURCE)
    last.receive("join", range(24), [rank.address for rank in ranks]).result()
    assert np.array_equal(target, SOURCE)
    ranks[0].send("half", 1).write([0])
    with pytest.raises(errors.LayoutMismatchError, match="source ranks"):
        last.receive("half", [0], ranks[0].address).result()


@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize("is_started", [False, True])
def test_abort_ends_the_handoff_for_sender_and_receiver(pair, target, side, is_started):
    sender, receiver = pair
    handoffs = sender.send("r", 2), receiver.receive("r", [0, 1], sender.address)
    if is_started:
        handoffs[0].write([0])
        wait_until(receiver._session.memory.pool.any)
    handoffs[side].abort()
    with pytest.raises(errors.CancelledByCallerError):
        handoffs[side].result()
    with pytest.raises(errors.PeerUnavailableError):
        handoffs[1 - side].result()
    assert not target[:, :, 1:].any()
    sender.send("next", 24).write(range(24))
    receiver.receive("next", range(24), sender.address).result()
    assert np.array_equal(target, SOURCE)


def test_role_of_an_engine_may_be_a_string(connect):
    client = connect()
    with pytest.raises(errors.InvalidRequestError, match="invalid role 'prefil'"):
        client.register(SOURCE, engine=Engine(role="prefil"))
    cache = client.register(SOURCE, engine=Engine(role="prefill"))
    assert cache._session.worker.role is Role.PREFILL


def test_handoff_still_succeeds_after_calls_with_invalid_metadata_or_sender_addresses(pair):
    sender, receiver = pair
    outgoing = sender.send("r", 1)
    for metadata in 42, "token", bytes(2**20 + 1):
        with pytest.raises(errors.InvalidRequestError, match="metadata"):
            outgoing.write([0], metadata=metadata)
    for source in None, sender:
        with pytest.raises(errors.InvalidRequestError, match="invalid source"):
            receiver.receive("r", [0], source)
    outgoing.write([0])
    assert receiver.receive("r", [0], sender.address).result() == outgoing.result()


def test_send_fails_when_the_receiver_declines_the_handoff(pair):
    sender, receiver = pair
    outgoing = sender.send("r", 1)
    receiver.decline("r", sender.address).result()
    with pytest.raises(errors.PeerUnavailableError):
        outgoing.result()


async def test_deadlines_and_invalid_writes_raise_typed_errors(pair):
    sender, receiver = pair
    with pytest.raises(errors.DeadlineExceededError, match="receiving a timed out"):
        await receiver.receive("a", [0], sender.address, timeout=0.02)
    with pytest.raises(errors.PeerUnavailableError):
        await sender.send("a", 1)
    outgoing = sender.send("b", 1, timeout=0.02)
    for blocks, layer in ([0, 1], None), ([24], None), ([0], 3):
        with pytest.raises(errors.InvalidRequestError):
            outgoing.write(blocks, layer)
    with pytest.raises(errors.DeadlineExceededError):
        await outgoing


@pytest.mark.parametrize(
    ("model", "version", "blocks", "field"),
    [("b", "", [0], "model"), ("model-a", "v2", [0], "weight_version"), ("model-a", "", [0, 1], "num_blocks")],
)
def test_sender_and_receiver_both_report_what_makes_them_incompatible(connect, target, model, version, blocks, field):
    sender = connect().register(SOURCE)
    receiver = connect(replace(SPEC, model=model), weight_version=version).register(target)
    outgoing = sender.send("r", 1)
    outgoing.write([0])
    for handoff in receiver.receive("r", blocks, sender.address), outgoing:
        with pytest.raises(errors.PeerError, match=f"{field}: "):
            handoff.result()
    assert not target.any()


def test_device_copies_wait_for_compute_events_and_an_abort_waits_for_running_copies(connect, target, monkeypatch):
    source = np.zeros_like(SOURCE)
    devices = EmulatedDevice([source], compute_delay=0.1), EmulatedDevice([target], compute_delay=0.2)
    monkeypatch.setattr(transfer, "open_device", lambda pages: devices[np.may_share_memory(pages, target)])
    sender = connect().register(source)
    receiver = connect().register(target)
    source[...] = SOURCE
    sender.send("a", 24).write(range(24))
    receiver.receive("a", range(24), sender.address).result()
    devices[1].record_event().synchronize()
    assert np.array_equal(target, SOURCE)
    wait_until(lambda: all(device.has_pinned_its_pools() for device in devices))
    with devices[1].uploads.paused():
        sender.send("b", 1).write([0])
        incoming = receiver.receive("b", [0], sender.address)
        wait_until(lambda: devices[1].uploads.num_queued == 2)
        incoming.abort()
        with pytest.raises(TimeoutError):
            incoming.future.result(0.05)
    with pytest.raises(errors.CancelledByCallerError):
        incoming.result()


@pytest.mark.slow
@pytest.mark.parametrize("side", [0, 1])
def test_handoffs_fail_when_the_sidecar_stops_and_work_again_after_its_restart(connect, start_sidecar, target, side):
    sidecars = start_sidecar(), start_sidecar()
    caches = sender, receiver = connect(SPEC, sidecars[0]).register(SOURCE), connect(SPEC, sidecars[1]).register(target)
    handoffs = sender.send("a", 2), receiver.receive("a", [0, 1], sender.address)
    handoffs[0].write([0])
    wait_until(receiver._session.memory.pool.any)
    sidecars[side].stop()
    for handoff in handoffs:
        with pytest.raises(errors.PeerUnavailableError):
            handoff.result()
    sidecars[side].start()
    wait_until(lambda: caches[side].is_attached)
    sender.send("b", 24).write(range(24))
    receiver.receive("b", range(24), sender.address).result()
    assert np.array_equal(target, SOURCE)
    assert_slots_returned(*caches)


@pytest.mark.slow
def test_killed_sidecar_fails_both_sides(connect, target):
    receiver = connect().register(target)
    with kvferry.Client(SPEC) as client:
        sender = client.register(SOURCE)
        handoffs = sender.send("a", 2), receiver.receive("a", [0, 1], sender.address)
        handoffs[0].write([0])
        wait_until(receiver._session.memory.pool.any)
        client._embedded._process.kill()
        for handoff in handoffs:
            with pytest.raises(errors.PeerUnavailableError):
                handoff.result()
    assert_slots_returned(receiver)
