"""ProbeBlocks, DeleteBlocks and Prefetch."""

from concurrent import futures

import pytest

from kvferry.control import Acquire, Lease, Prefetch
from kvferry.proto.codec import api
from tests.kvstore.daemon.conftest import POOL, chain, restart
from tests.workers.conftest import wait_until

KEYS = chain("prompt", 6)
OTHER = chain("other", 200)


@pytest.fixture
def worker(start_sidecar, attach, tmp_path):
    """A pool of 256 blocks that has KEYS and OTHER only on disk."""
    writer = attach(start_sidecar(disk_dir=tmp_path / "disk", disk_bytes="4MiB"))
    writer.store(KEYS)
    writer.store(OTHER)
    writer.wait_for_disk(206)
    worker = restart(writer, attach)
    worker.wait_for_disk(206)
    return worker


def prefetch(worker, keys):
    worker.sidecar.call(api.PREFETCH, Prefetch(keys), POOL)


def test_probe_blocks_rpc_finds_keys_in_memory_and_on_disk_without_restoring_them(worker):
    fresh = chain("fresh", 3)
    worker.store(fresh[:2])
    assert worker.probe((fresh[1], fresh[2], KEYS[4], fresh[0])) == [1, 0, 1, 1]
    assert worker.count_in_memory(KEYS) == 0


def test_delete_removes_descendants_but_not_ancestors_or_held_blocks(attach):
    worker = attach()
    held = chain("held", 2)
    worker.store(KEYS)
    worker.store(held)
    worker.call(api.LEASE, Lease("reader", held))
    assert worker.call(api.DELETE_BLOCKS, (KEYS[2], held[0], OTHER[0])) == 4
    assert worker.probe(KEYS + held) == [1, 1, 0, 0, 0, 0, 1, 1]


def test_deleted_blocks_stay_gone_after_a_restart(worker, attach):
    worker.call(api.LEASE, Lease("reader", KEYS[:3]))
    worker.call(api.RELEASE, "reader")
    assert worker.call(api.DELETE_BLOCKS, (KEYS[1], OTHER[100])) == 105
    expected = [1] + [0] * 5 + [1] * 100 + [0] * 100
    assert worker.probe(KEYS + OTHER) == expected
    worker = restart(worker, attach)
    wait_until(lambda: worker.status().disk)
    assert worker.probe(KEYS + OTHER) == expected


def test_prefetch_loads_blocks_into_memory_without_reserving_them_or_counting_a_cache_lookup(worker):
    prefetch(worker, KEYS)
    wait_until(lambda: worker.count_in_memory(KEYS) == 6 and not worker.owners())
    assert worker.status().namespaces == ()


def test_request_joins_a_running_prefetch(worker, slow_disk):
    prefetch(worker, KEYS)
    prefetch(worker, KEYS)
    with futures.ThreadPoolExecutor(1) as threads:
        acquiring = threads.submit(worker.call, api.ACQUIRE, Acquire("r/prefill", KEYS, 7))
        with pytest.raises(futures.TimeoutError):
            acquiring.result(0.1)
        slow_disk.resume.set()
        assert acquiring.result().cached_blocks == 6
    assert slow_disk.calls == [6]


def test_request_shares_the_disk_read_of_a_prefetch_whose_first_blocks_are_already_cached(worker, slow_disk):
    prefetch(worker, KEYS)
    worker.store(KEYS[:2])
    with futures.ThreadPoolExecutor(1) as threads:
        acquiring = threads.submit(worker.call, api.ACQUIRE, Acquire("r/prefill", KEYS, 7))
        wait_until(worker.owners)
        slow_disk.resume.set()
        assert acquiring.result().cached_blocks == 6
    assert slow_disk.calls == [6]


def test_prefetches_are_bounded_in_number_and_size(worker, slow_disk):
    for number in range(3):
        prefetch(worker, chain(f"short-{number}", 10))
    prefetch(worker, OTHER)
    prefetch(worker, KEYS)
    assert slow_disk.calls == [10, 10, 10, 128 - 30]


def test_prefetch_yields_its_blocks_to_a_request(worker, slow_disk):
    worker.store(OTHER[:100])
    prefetch(worker, OTHER)
    wait_until(worker.owners)
    assert len(worker.call(api.ACQUIRE, Acquire("r/prefill", (), 256)).blocks) == 256
