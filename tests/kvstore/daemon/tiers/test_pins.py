"""Pins, tails and retention through a sidecar with a disk tier."""

import os
import time

import pytest

from kvferry.common.protocol.tail_keys import mark_tail
from kvferry.control import Lease
from kvferry.errors import ConfigError
from kvferry.kvstore.daemon.tiers import keeper
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES
from kvferry.kvstore.pool.pin_file import SavedPin, parse_pins
from kvferry.proto.codec import api
from kvferry.types import Pin
from tests.kvstore.daemon.conftest import POOL, chain, restart
from tests.kvstore.daemon.tiers.pinning import flush_memory, list_prompts, pin
from tests.workers.conftest import wait_until

KEYS = chain("prompt", 6)
TAIL = tuple(map(mark_tail, chain("tail", 4)))
OTHER = chain("other", 5)


@pytest.fixture
def worker(start_sidecar, attach, tmp_path, monkeypatch):
    """A pool of 32 blocks with a disk of 63."""
    monkeypatch.setattr(keeper, "_POLL_SECONDS", 0.01)
    return attach(start_sidecar(store_bytes="128KiB", disk_dir=tmp_path / "disk", disk_bytes="256KiB"))


def store(worker, keys, **options):
    written = wait_until(lambda: worker.status().disk).written
    worker.store(keys, **options)
    wait_until(lambda: worker.status().disk.written >= written + len(keys))


def test_pins_of_prefixes_and_their_sliding_window_blocks_survive_a_restart(worker, attach, tmp_path):
    store(worker, KEYS)
    store(worker, TAIL, after=KEYS[-1])
    store(worker, OTHER)
    assert (pin(worker, KEYS, Pin.HARD), pin(worker, OTHER[:2], Pin.SOFT)) == (10, 2)
    expected = {KEYS[-1]: (6, Pin.HARD), OTHER[1]: (2, Pin.SOFT)}
    worker = restart(worker, attach)
    wait_until(lambda: list_prompts(worker) == expected)
    flush_memory(worker, 22)
    assert [worker.count_in_memory(keys) for keys in (KEYS, TAIL, OTHER)] == [6, 4, 0]
    with pytest.raises(ConfigError, match="no blocks were evicted"):
        worker.sidecar.call(api.EVICT_PROMPT, KEYS[-1].hex(), POOL)
    assert (pin(worker, KEYS, None), pin(worker, OTHER[:2], None)) == (10, 2)
    assert not list((tmp_path / "disk").rglob("pins*"))


def test_saved_pin_is_reported_in_the_log_if_its_blocks_are_missing_after_a_restart(worker, attach, tmp_path, caplog):
    store(worker, KEYS)
    pin(worker, KEYS, Pin.HARD)
    os.truncate(next((tmp_path / "disk").rglob("index")), DESCRIPTION_BYTES)
    restart(worker, attach)
    wait_until(lambda: f"neither in memory nor on disk: key={KEYS[-1].hex()}" in caplog.text)


def test_soft_pinned_prefix_is_pinned_again_when_a_request_restores_it_from_disk(worker):
    store(worker, KEYS)
    pin(worker, KEYS, Pin.SOFT)
    flush_memory(worker)
    assert not list_prompts(worker)
    worker.call(api.LEASE, Lease("reader", KEYS))
    wait_until(lambda: list_prompts(worker) == {KEYS[-1]: (6, Pin.SOFT)})


def test_explicitly_evicting_a_soft_pinned_prefix_also_removes_its_pin(worker):
    store(worker, KEYS)
    pin(worker, KEYS, Pin.SOFT)
    assert worker.sidecar.call(api.EVICT_PROMPT, KEYS[-1].hex()[:8], POOL) == 6
    store(worker, KEYS)
    pin(worker, OTHER, None)  # It waits for a pass over the saved pins.
    assert list_prompts(worker) == {KEYS[-1]: (6, None)}


def test_disk_keeps_pinned_and_retained_prefixes(worker):
    retained = chain("retained", 5)
    store(worker, OTHER)
    store(worker, retained, retention_seconds=3600)
    store(worker, KEYS)
    store(worker, TAIL, after=KEYS[-1])
    pin(worker, KEYS, Pin.SOFT)
    flush_memory(worker)
    for number in range(3):
        store(worker, chain(f"filler-{number}", 30))
    assert [sum(worker.probe(keys)) for keys in (KEYS, TAIL, retained, OTHER)] == [6, 4, 5, 0]


@pytest.mark.parametrize("how", ["acquire", "lease"])
def test_blocks_survive_memory_pressure_while_their_retention_time_lasts(start_sidecar, attach, how):
    worker = attach(start_sidecar(store_bytes="128KiB", eviction="lru"))
    worker.store(KEYS, retention_seconds=3600 if how == "acquire" else 0)
    worker.call(api.LEASE, Lease("reader", KEYS, retention_seconds=3600 if how == "lease" else 0))
    worker.call(api.RELEASE, "reader")
    worker.store(OTHER, retention_seconds=0.01)
    worker.store(TAIL)
    time.sleep(0.02)
    flush_memory(worker, 26)
    assert [worker.count_in_memory(keys) for keys in (KEYS, OTHER, TAIL)] == [6, 0, 0]


def test_unpinning_a_prefix_keeps_the_sliding_window_blocks_that_another_pinned_prefix_shares(worker):
    store(worker, KEYS)
    worker.store(TAIL[:3], after=KEYS[4])
    worker.store(TAIL[1:], after=KEYS[5])
    assert list_prompts(worker, shared=True, disk=True) == {KEYS[-1]: (6, None)}
    pin(worker, KEYS[:5], Pin.HARD)
    pin(worker, KEYS, Pin.HARD)
    assert pin(worker, KEYS, None) == 2
    flush_memory(worker, 24)
    assert [worker.count_in_memory(keys) for keys in (KEYS, TAIL)] == [5, 3]


def test_recurrent_states_on_disk_do_not_appear_in_the_list_of_cached_prompts(worker, attach):
    store(worker, KEYS)
    store(worker, TAIL[:2], after=KEYS[2])
    store(worker, TAIL[2:], after=KEYS[-1])
    worker = restart(worker, attach)
    worker.wait_for_disk(10)
    assert list_prompts(worker, disk=True, shared=True) == {KEYS[-1]: (6, None)}
    assert [worker.sidecar.call(api.EVICT_PROMPT, TAIL[-1].hex()[:size], POOL) for size in (8, 32)] == [0, 0]
    assert worker.sidecar.call(api.EVICT_PROMPT, KEYS[-1].hex(), POOL) == 10
    assert not any(worker.probe(KEYS + TAIL))


def test_corrupt_lines_in_the_pin_file_lose_only_their_own_pins(worker, attach, tmp_path, caplog):
    for keys in (KEYS, OTHER):
        store(worker, keys)
        pin(worker, keys, Pin.HARD)
    (path,) = (tmp_path / "disk").rglob("pins")
    path.write_bytes(path.read_bytes().replace(OTHER[-1].hex()[8:].encode(), b"\xff\0") + b"hard " + b"0" * 32)
    worker = restart(worker, attach)
    wait_until(lambda: list_prompts(worker) == {KEYS[-1]: (6, Pin.HARD)})
    assert "corrupt lines of the pin file" in caplog.text


def test_hard_pinned_prefix_becomes_evictable_after_a_restart_with_too_small_a_pool(worker, start_sidecar, attach, tmp_path):
    store(worker, KEYS)
    pin(worker, KEYS, Pin.HARD)
    worker.close()
    worker.sidecar.stop()
    smaller = attach(start_sidecar(store_bytes="32KiB", disk_dir=tmp_path / "disk", disk_bytes="256KiB"))
    wait_until(lambda: list_prompts(smaller) == {KEYS[-1]: (6, Pin.SOFT)})


def test_pin_file_is_parsed_and_its_corrupt_lines_are_reported():
    data = b"\xef\xbb\xbfhard " + b"ab" * 16 + b" " + b"CD" * 16 + b"\r\n\nsoft\nfirm " + b"01" * 16 + b"\nsoft " + b"02" * 16
    assert parse_pins(data) == ({b"\xab" * 16: SavedPin(Pin.HARD, (b"\xcd" * 16,)), b"\2" * 16: SavedPin(Pin.SOFT)}, [3, 4])
