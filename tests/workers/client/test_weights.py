import asyncio
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import kvferry
from kvferry import errors
from kvferry.kvstore.daemon.handoff.pulls import StorePull
from kvferry.kvstore.daemon.rpc.services import PoolServices
from kvferry.workers.client import manifest
from kvferry.workers.client.memory.stream import BlockStream
from kvferry.workers.session.holds import Hold
from tests.workers.conftest import random_kv, run, wait_until


@pytest.fixture(autouse=True)
def _small_segments(monkeypatch):
    monkeypatch.setattr(manifest, "_SEGMENT_BLOCKS", 1)


def make_state(seed, rows=600):
    generator = torch.Generator().manual_seed(seed)
    embedding = torch.rand(rows, 1001, generator=generator)
    return {
        "empty": torch.zeros(0, 3),
        "odd": torch.rand(3, generator=generator).bfloat16().requires_grad_(),
        "embedding": embedding,
        "tied": embedding.detach(),
        "transposed": torch.rand(5, 7, generator=generator).T,
        "step": torch.tensor(seed),
        "numpy": (np.arange(12) + seed)[::2],
    }


def assert_equal(state, expected):
    torch.testing.assert_close(dict(state), expected, rtol=0, atol=0)


@pytest.mark.parametrize("path", ["shm", "tcp"])
def test_fetching_weights_updates_the_tensors_and_stops_hits_on_kv_of_the_old_weights(connect, start_sidecar, path):
    sidecar = start_sidecar()
    state = make_state(0)
    trainer = connect(None, start_sidecar(path=path))
    worker = connect(sidecar=sidecar)
    for step in 1, 2, 3:
        assert worker.put(range(4), random_kv(4)) == worker.lookup(range(4)) == 4
        worker.fetch_weights(trainer.publish_weights(f"run/{step}", make_state(step)), state)
        assert_equal(state, make_state(step))
        assert (worker.weight_version, worker.lookup(range(4))) == (f"run/{step}", 0)
    assert [(read.path.value, read.blocks) for read in sidecar.status("weights0").reads] == [(path, 9)]  # Tied tensors move once.


def test_publisher_keeps_the_last_two_weight_versions_and_accepts_larger_weights(connect):
    trainer = connect(None)
    worker = connect(None)
    state = make_state(0)
    handles = [trainer.publish_weights("same name", make_state(step)) for step in (1, 2, 3)]
    with pytest.raises(errors.PeerUnavailableError, match="later version"):
        worker.fetch_weights(handles[0], state)
    for step in 2, 3:
        worker.fetch_weights(handles[step - 1], state)
        assert_equal(state, make_state(step))
    with worker.open_weights(trainer.publish_weights("larger", make_state(4, 1200))) as weights:
        assert_equal(weights, make_state(4, 1200))
    wait_until(lambda: weights._stream is None)
    with pytest.raises(errors.InvalidRequestError, match="closed"):
        weights["step"]


def test_open_weights_handle_does_not_block_other_fetches_and_publishes(connect):
    trainer = connect(None)
    relay = connect(None, timeout=30)
    worker = connect(None)
    state = make_state(0)
    first, second = (trainer.publish_weights(f"v{step}", make_state(step)) for step in (1, 2))
    for _ in range(2):  # The pool must grow in the first round only.
        with relay.open_weights(first) as weights:
            worker.fetch_weights(relay.publish_weights("converted", weights), state)
            assert_equal(state, make_state(1))
            relay.fetch_weights(second, state)
            assert_equal(state, make_state(2))
            with relay.open_weights(second) as inner:
                assert_equal(inner, make_state(2))
            for step in 3, 4, 5:
                relay.publish_weights("other", make_state(step))
            assert_equal(weights, make_state(1))


def test_fetched_weights_stay_readable_through_their_handle_after_the_sidecar_connection_is_lost(connect):
    client = connect(None, timeout=30)
    client.publish_weights("large", make_state(0, 2400))
    with client.open_weights(connect(None).publish_weights("v1", make_state(1))) as weights:
        lost = client._weights.attachment
        run(lost.channel.close())
        wait_until(lambda: client._weights.attachment not in (None, lost))
        for step in range(2, 10):
            client.publish_weights("other", make_state(step))
        assert_equal(weights, make_state(1))


async def test_weight_fetchers_relay_to_each_other_and_fall_back_to_another_source(connect, start_sidecar):
    origin = start_sidecar()
    relay = start_sidecar()
    state = make_state(0)
    handle = connect(None, relay).fetch_weights(connect(None, origin).publish_weights("v1", make_state(1)), make_state(0))
    async with kvferry.AsyncClient(address=start_sidecar().path) as client, client.open_weights(handle) as weights:
        assert_equal(weights, make_state(1))
    assert len(origin.status("weights0").handoffs) == len(relay.status("weights0").handoffs) == 3
    relay.stop()
    connect(None).fetch_weights(handle, state)
    assert_equal(state, make_state(1))


def test_losing_the_publisher_during_a_fetch_leaves_the_weights_unchanged(connect, start_sidecar, monkeypatch):
    origin = start_sidecar()
    sidecar = start_sidecar()
    state = make_state(0)
    lease = Hold.lease
    handle = connect(None, origin).publish_weights("v1", make_state(1))
    worker = connect(None, sidecar, weight_version="v0")

    async def lease_and_stop(hold, source):
        blocks = await lease(hold, source)
        await asyncio.to_thread(origin.stop)
        return blocks

    monkeypatch.setattr(Hold, "lease", lease_and_stop)
    with pytest.raises(errors.PeerUnavailableError, match="v1"):
        worker.fetch_weights(handle, state)
    assert sidecar.status("weights0").reads[0].blocks
    assert_equal(state, make_state(0))
    assert worker.weight_version == "v0"
    wait_until(lambda: not sidecar.status("weights0").holdings)


def test_mismatched_weights_are_reported_and_leave_the_tensors_unchanged(connect):
    client = connect(None)
    state = make_state(0)
    handle = client.publish_weights("v1", make_state(1))
    for name, tensor in ("step", torch.tensor(0.5)), ("step", torch.tensor([0])), ("extra", torch.zeros(1)):
        with pytest.raises(errors.LayoutMismatchError, match=f"{name}: "):
            client.fetch_weights(handle, state | {name: tensor})
    for tensor in None, torch.zeros(1, device="meta"), torch.zeros(1).expand(2):
        with pytest.raises(errors.InvalidRequestError, match="step"):
            client.fetch_weights(handle, state | {"step": tensor})
    for text in "v1", "[]", handle[:-1], None:
        with pytest.raises(errors.InvalidRequestError, match="handle"):
            client.fetch_weights(text, state)
    assert_equal(state, make_state(0))


def test_weight_bytes_round_trip_through_non_contiguous_pool_blocks():
    memory = np.zeros((5, 1 << 20), np.uint8)
    data = np.random.default_rng(0).integers(0, 256, 3 << 20, np.uint8)
    stream = BlockStream(memory.ravel(), [4, 1, 2, 0], 1 << 20)
    stream.copy(100, data, to_stream=True)
    assert np.array_equal(memory[[4, 1, 2, 0]].ravel()[100:][: len(data)], data)
    assert np.array_equal(stream.read(100, len(data)), data)


async def test_weight_reads_yield_to_kv_transfers_without_starving():
    async def serve(pull, *_):
        return pull.is_background

    services = SimpleNamespace(_cache=SimpleNamespace(read_server=SimpleNamespace(serve=serve)))
    for is_busy, is_throttled in ([False, False, True, True].pop, False), (lambda: True, True):
        assert await PoolServices.serve_pull(services, StorePull(1, is_background=True), None, None, is_busy) is is_throttled
