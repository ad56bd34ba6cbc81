"""The work of an erase follows what it removes, and its waits follow its progress, whatever the size of the store."""

import asyncio
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvferry.control import Lease
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.cache.sweeper import Sweeper
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.disk.files import DiskFiles
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.pool.table import BlockTable
from kvferry.layout import DType, Layout
from kvferry.proto.codec import api
from tests.kvstore.daemon.conftest import WORKER
from tests.kvstore.pool.prompts import make_keys
from tests.workers.conftest import wait_until

TINY = replace(WORKER, layout=Layout(layers=1, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4))
NUM_BLOCKS = 1 << 14
SYSTEM_PROMPT = make_keys("system", 1)


@pytest.fixture
def open_store(start_sidecar, attach, monkeypatch):
    """Start a sidecar with NUM_BLOCKS tiny blocks, and return its worker and its cache pool."""
    nodes = []
    initialize = CachePool.__post_init__
    monkeypatch.setattr(CachePool, "__post_init__", lambda node: nodes.append(node) or initialize(node))

    def start(**flags):
        worker = attach(start_sidecar(store_bytes=NUM_BLOCKS * TINY.layout.block_bytes, **flags), worker=TINY)
        wait_until(lambda: worker.status().pool.total == NUM_BLOCKS)
        return worker, nodes[-1]

    return start


@pytest.fixture
def record(monkeypatch):
    """Return a list that receives ``measure(result, *arguments)`` after each call of a method."""

    def record_calls(owner, name, measure=lambda *_: 1):
        amounts = []
        method = getattr(owner, name)

        def call(*arguments, **named):
            result = method(*arguments, **named)
            amounts.append(measure(result, *arguments))
            return result

        monkeypatch.setattr(owner, name, call)
        return amounts

    return record_calls


def fill(node, num_blocks, tenant="acme"):
    """Store conversations of 255 blocks that share a system prompt, and return the number of stored blocks."""
    store = node.state.generation.store
    for number in range(num_blocks // 256):
        keys = SYSTEM_PROMPT + make_keys(number, 255)
        store.seal("filler", store.acquire("filler", keys, len(keys), tenant).blocks, keys)
        store.release("filler")
    return store.counts().cached


def test_erase_zeroes_only_the_blocks_that_have_had_data_since_they_were_last_zeroed(erase, open_store, record):
    worker, _ = open_store()
    worker.store(SYSTEM_PROMPT, namespace="acme")
    zeroed = record(SlotBuffer, "empty", lambda *arguments: len(arguments[-1]))
    for tenant, num_zeroed in (("nobody", 0), ("acme", 1), ("acme", 1)):
        assert erase([worker.sidecar], f"--tenant={tenant}")[0] == 0
        assert sum(zeroed) == num_zeroed


@pytest.mark.parametrize(("head_dim", "num_zeroed"), [(2, 256), (3, NUM_BLOCKS * 2 // 3)])
def test_erase_zeroes_once_what_an_earlier_model_may_have_written(erase, open_store, attach, record, head_dim, num_zeroed):
    worker, node = open_store()
    fill(node, 256)
    arena = node.state.generation.regions.memory(0)
    is_same_layout = head_dim == TINY.layout.head_dim
    arena[: 8 if is_same_layout else NUM_BLOCKS * TINY.layout.block_bytes] = 1
    worker.close()
    wait_until(lambda: node.state.session_or_none is None)
    later = replace(TINY, fingerprint=Fingerprint("m", "later", "float32"), layout=replace(TINY.layout, head_dim=head_dim))
    attach(worker.sidecar, worker=later)
    zeroed = record(SlotBuffer, "empty", lambda *arguments: len(arguments[-1]))
    for _ in range(2):
        assert erase([worker.sidecar], "--tenant=acme")[0] == 0
        assert not arena.any()
        assert sum(zeroed) == num_zeroed


def test_erase_that_outlasts_its_patience_blames_no_held_blocks_while_it_advances(erase, open_store, record, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.eraser._POLL_SECONDS", 0.0)
    worker, node = open_store()
    num_stored = fill(node, NUM_BLOCKS)
    clock = SimpleNamespace(now=lambda: clock.seconds, seconds=node.clock.now())
    monkeypatch.setattr(node.clock, "now", clock.now)

    def pass_time(num_discarded, *_):
        clock.seconds += 100.0 * num_discarded / NUM_BLOCKS
        return {report(floor).problem for floor in node.order.floors for report in node.order.reporters}

    problems = record(Gate, "discard_all", pass_time)
    status, output = erase([worker.sidecar], "--tenant=acme")
    assert status == 0
    assert f"memory {num_stored}" in output
    assert set().union(*problems) == {""}


def test_erase_of_a_tenant_without_blocks_does_not_scan_a_full_store(erase, open_store, record):
    worker, node = open_store()
    num_stored = fill(node, NUM_BLOCKS)
    # The readers of the pool's journal list all blocks after the fill has overrun it. Only they pass no selection.
    scans = record(BlockTable, "list_keys", lambda _, __, ___, count, *selection: count if selection else 0)
    assert erase([worker.sidecar], "--tenant=nobody")[0] == 0
    assert sum(scans) == 0
    assert worker.status().pool.cached == num_stored
    assert erase([worker.sidecar], "--tenant=acme")[0] == 0
    assert sum(scans) > 0


def test_erase_of_a_model_evicts_in_pieces_and_checks_no_block_by_itself(erase, open_store, record):
    worker, node = open_store()
    num_stored = fill(node, NUM_BLOCKS)
    pieces = record(Gate, "discard_all", lambda num_discarded, *_: num_discarded)
    checks = record(Gate, "_is_stale")
    assert erase([worker.sidecar], "--model=m")[0] == 0
    assert sum(pieces) == num_stored
    assert max(pieces) <= 2048
    assert not checks


def test_request_for_an_erased_system_prompt_misses_without_evicting_all_of_its_descendants(open_store, erase, record):
    worker, node = open_store()
    fill(node, NUM_BLOCKS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Sweeper, "_apply_floor", lambda *_: asyncio.sleep(0))
        erase([worker.sidecar], "--tenant=acme")
    pieces = record(Gate, "discard_all", lambda num_discarded, *_: num_discarded)
    assert not worker.call(api.LEASE, Lease("reader", SYSTEM_PROMPT + make_keys(0, 255), "acme"))
    assert 0 < sum(pieces) < NUM_BLOCKS // 3


def test_duplicate_of_an_erased_block_is_not_cached_when_its_writer_releases_it(erase, open_store, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.erasing.memory._PATIENCE_SECONDS", 0.0)
    worker, node = open_store()
    store = node.state.generation.store
    blocks = {owner: store.acquire(owner, SYSTEM_PROMPT, 1, "acme").blocks for owner in ("first", "second")}
    for owner, own in blocks.items():
        store.seal(owner, own, SYSTEM_PROMPT)
    store.release("first")
    assert erase([worker.sidecar], "--tenant=acme")[0] == 1
    wait_until(lambda: not store.count_prefix(SYSTEM_PROMPT))
    store.release("second")
    assert not store.count_prefix(SYSTEM_PROMPT)


@pytest.mark.slow
def test_disk_drops_erased_records_in_bulk_and_zeroes_each_free_slot_once(erase, open_store, record, tmp_path):
    worker, node = open_store(disk_dir=tmp_path / "disk", disk_bytes="16MiB")
    num_stored = fill(node, 3072)
    worker.wait_for_disk(num_stored)
    reads = record(RecordTable, "read")
    zeroed = record(DiskFiles, "zero", lambda _, __, slots: Counter(slots.tolist()))
    status, output = erase([worker.sidecar], "--model=m")
    assert status == 0
    assert f"(disk {num_stored}, memory {num_stored})" in output
    assert len(reads) < 10
    assert erase([worker.sidecar], "--tenant=nobody")[0] == 0
    assert sum(zeroed, Counter()) == Counter(range(worker.status().disk.room))
