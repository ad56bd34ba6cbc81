"""Hand-offs that are aborted or refused."""

import logging
import random
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from kvferry.errors import InternalError, KvferryError, PeerUnavailableError, Reason
from tests.workers.conftest import SPEC, random_kv, wait_until

NUM_THREADS = 4
NUM_BLOCKS = 6


@pytest.mark.slow
@pytest.mark.parametrize("path", ["shm", "tcp"])
def test_aborted_handoffs_leak_no_blocks_and_do_not_corrupt_concurrent_handoffs(connect, start_sidecar, path, caplog):
    sidecars = [start_sidecar(path=path, verify="full") for _ in range(2)]
    source = random_kv(NUM_THREADS * NUM_BLOCKS, 4)
    target = np.zeros_like(source)
    sender, receiver = caches = [
        connect(sidecar=sidecar).register(kv, staging_bytes=8 * SPEC.layout.block_bytes)
        for sidecar, kv in zip(sidecars, (source, target), strict=True)
    ]

    def hand_off(thread):
        rng = random.Random(thread)
        blocks = list(range(thread * NUM_BLOCKS, (thread + 1) * NUM_BLOCKS))
        for number in range(60):
            name = f"{thread}-{number}"
            target[:, :, blocks] = 0
            jobs = receiver.receive(name, blocks, sender.address), sender.send(name, NUM_BLOCKS)
            jobs[1].write(blocks[:3])
            jobs[1].write(blocks[3:])
            time.sleep(rng.random() ** 2 * 0.05)
            aborted = rng.sample(jobs, rng.randrange(3))
            for job in aborted:
                job.abort()
            errors = [job.future.exception(20) for job in jobs]
            assert all(aborted and isinstance(each, KvferryError) and type(each) is not InternalError for each in errors if each)
            assert errors[0] or np.array_equal(target[:, :, blocks], source[:, :, blocks])

    with ThreadPoolExecutor(NUM_THREADS) as threads:
        list(threads.map(hand_off, range(NUM_THREADS)))
    pools = [cache._session.memory.slots for cache in caches]
    wait_until(lambda: all(pool.num_free == pool.num_slots for pool in pools))
    wait_until(lambda: not any(each.node.pushes.num_in_flight or each.node.incoming.is_busy for each in sidecars))
    assert not any(sidecar.status().holdings for sidecar in sidecars)
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


def connect_pair(connect, start_sidecar):
    sidecars = [start_sidecar(), start_sidecar()]
    caches = [connect(sidecar=each).register(random_kv(64, 4), staging_bytes=8 * SPEC.layout.block_bytes) for each in sidecars]
    return sidecars, *caches


def test_sender_fails_at_once_if_the_receiver_disconnects_partway_through_a_handoff(connect, start_sidecar, monkeypatch):
    sidecars, sender, receiver = connect_pair(connect, start_sidecar)
    segments = set()  # They keep their slots, so no further credit is given.
    monkeypatch.setattr(receiver._session.engine.receiver, "_finish_if_idle", lambda each: each.fill or segments.add(each))
    outgoing = sender.send("r", 64, timeout=60)
    outgoing.write(range(64))
    incoming = receiver.receive("r", range(64), sender.address)
    wait_until(lambda: len(segments) == 3)
    receiver._session._link.disconnect()
    error = outgoing.future.exception(20)
    assert isinstance(error, PeerUnavailableError)
    assert "the receiver of r" in str(error)
    assert incoming.future.exception(20)
    wait_until(lambda: sidecars[0].status().handoffs)
    assert [record.error.reason for record in sidecars[0].status().handoffs] == [Reason.CANCELLED]


def test_refused_handoff_is_recorded_by_the_sending_sidecar(connect, start_sidecar):
    sidecars, sender, receiver = connect_pair(connect, start_sidecar)
    outgoing = sender.send("r", 3)
    assert "num_blocks" in str(receiver.receive("r", range(2), sender.address).future.exception(20))
    assert outgoing.future.exception(20)
    wait_until(lambda: sidecars[0].status().handoffs)
    [record] = sidecars[0].status().handoffs
    assert "num_blocks" in str(record.error)
