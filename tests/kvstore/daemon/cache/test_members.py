"""Several workers share one store pool."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from kvferry.control import Acquire, Lease
from kvferry.errors import PeerUnavailableError
from kvferry.keys import Fingerprint
from kvferry.proto.codec import api
from kvferry.types import member_owner
from tests.kvstore.daemon.conftest import WORKER, chain, restart
from tests.workers.conftest import wait_until

KEYS = chain("prompt", 6)


def hold(worker, request):
    owner = member_owner(request, worker.attached.membership)
    worker.call(api.ACQUIRE, Acquire(owner, (), 2))
    return owner


def test_shared_pool_size_is_store_bytes_times_the_number_of_ranks(start_sidecar, attach):
    attached = attach(start_sidecar(store_bytes="2MiB"), num_ranks=3).attached
    assert (attached.arena_bytes, attached.layout.blocks) == (6 << 20, 3 * 512)


def test_quota_in_bytes_applies_to_each_rank(start_sidecar, attach):
    worker = attach(start_sidecar(quota="acme=40KiB,dev=25%"), num_ranks=2)
    assert {use.namespace: use.quota for use in worker.status().namespaces} == {"acme": 20, "dev": 128}


def test_engines_that_share_a_pool_hit_each_others_cached_blocks(attach):
    first = attach(None, "a", 2)
    second = attach(first.sidecar, "a", 2)
    other = attach(first.sidecar, "b", 2)
    assert first.attached == second.attached == replace(other.attached, membership=first.attached.membership)
    assert other.attached.membership != first.attached.membership
    first.store(KEYS)
    assert other.call(api.ACQUIRE, Acquire(member_owner("r", other.attached.membership), KEYS, 7)).cached_blocks == 6


def test_blocks_that_an_engine_holds_are_freed_when_its_last_worker_detaches(attach):
    first = attach(None, "a")
    second = attach(first.sidecar, "a")
    other = attach(first.sidecar, "b")
    ours = hold(first, "r")
    theirs = hold(other, "r")
    first.close()
    third = attach(first.sidecar, "c")
    marker = hold(third, "r")
    third.close()
    wait_until(lambda: marker not in other.owners())  # The sidecar has seen the earlier departure too.
    assert other.owners() == {ours, theirs}
    second.close()
    wait_until(lambda: other.owners() == {theirs})
    with pytest.raises(PeerUnavailableError, match="detached"):
        hold(first, "late")
    assert other.owners() == {theirs}


def test_engine_with_other_weights_is_refused_until_all_engines_have_left_the_shared_pool(attach):
    updated = replace(WORKER, fingerprint=Fingerprint("m", "newer", "float32"))
    first = attach(None, "a")
    second = attach(first.sidecar, "b")
    for worker in (first, second):
        with pytest.raises(PeerUnavailableError, match="another model"):
            attach(first.sidecar, "c", worker=updated)
        worker.close()
    wait_until(lambda: first.status().info.worker is None)
    assert attach(first.sidecar, "c", worker=updated).status().info.worker.fingerprint == updated.fingerprint


@pytest.mark.parametrize("method", [api.ACQUIRE, api.LEASE], ids=["acquire", "lease"])
def test_disk_restore_holds_no_blocks_if_its_engine_detaches_meanwhile(start_sidecar, attach, slow_disk, tmp_path, method):
    writer = attach(start_sidecar(disk_dir=tmp_path / "disk", disk_bytes="2MiB"))
    writer.store(KEYS)
    writer.wait_for_disk(6)
    leaving = restart(writer, attach)
    staying = attach(leaving.sidecar, "b")
    hold(leaving, "marker")
    owner = member_owner("r", leaving.attached.membership)
    with ThreadPoolExecutor(1) as threads:
        restoring = threads.submit(staying.call, method, Acquire(owner, KEYS, 6) if method is api.ACQUIRE else Lease(owner, KEYS))
        wait_until(lambda: slow_disk.calls)
        leaving.close()
        wait_until(lambda: not staying.owners())
        slow_disk.resume.set()
        with pytest.raises(PeerUnavailableError, match="detached"):
            restoring.result()
    assert (staying.owners(), staying.count_in_memory(KEYS)) == (set(), 6)
