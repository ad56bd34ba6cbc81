"""Mooncake's calls reach a real sidecar from the caller's own thread."""

import asyncio
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from kvferry.kvstore.daemon.cache.long_reads import LongReads
from kvferry.kvstore.pool import allocator
from kvferry.kvstore.pool.table import BlockTable
from kvferry.proto.codec import framed
from kvferry.proto.codec.framed import BlockingChannel
from kvferry.workers.client.sidecar.jobs import Jobs
from kvferry.workers.client.store import blocking_calls, values
from kvferry.workers.mooncake import client
from tests.workers.client.store.values import make
from tests.workers.conftest import wait_until
from tests.workers.mooncake.mooncake_calls import NOT_FOUND

RPC_FAIL = -900
RPC_TIMEOUT = -901


def test_each_call_takes_the_fewest_round_trips_and_no_event_loop(open_mooncake, monkeypatch):
    store = open_mooncake()
    store.put("first", b"waits for the disk")
    calls = Counter()
    call = BlockingChannel.exchange

    def count(channel, method, *arguments):
        calls[method.method] += 1
        return call(channel, method, *arguments)

    def measure(method, *arguments):
        calls.clear()
        return method(*arguments), calls.total()

    monkeypatch.setattr(BlockingChannel, "exchange", count)
    monkeypatch.setattr(client, "Job", None)
    assert measure(store.put, "key", make(9000)) == (0, 2)
    assert measure(store.put, "key", b"other") == (0, 1)
    assert measure(store.get, "key") == (make(9000), 1)
    assert measure(store.batch_is_exist, ["key", "first", "key"]) == ([1, 1, 1], 1)
    assert measure(store.batch_is_exist, ["absent", "other"]) == ([0, 0], 1)
    assert measure(store.remove, "key", True) == (0, 1)
    assert measure(store.remove, "key") == (NOT_FOUND, 3)  # A lookup finds out whether a peer has it.


def test_sidecar_answers_short_calls_without_decoding_them_and_puts_without_a_task(open_mooncake, monkeypatch):
    store = open_mooncake()
    store.put("first", b"waits for the disk")
    monkeypatch.setattr(framed._Served, "_serve", None)
    assert store.put("key", b"value") == 0
    monkeypatch.setattr(framed, "_read", None)
    assert store.put("key", b"other") == 0
    assert store.batch_is_exist(["absent", "key"]) == [0, 1]
    assert store.get_size("key") == len(b"value")
    assert store.remove("key", True) == 0
    assert store.is_exist("key") == 0


def test_sidecar_counts_consecutive_lookups_together(open_mooncake, monkeypatch):
    store = open_mooncake()
    store.put("key", b"value")
    counted = []
    count = BlockTable._count_lookups
    monkeypatch.setattr(allocator, "_MAX_LOOKUP_LAG_SECONDS", 3600.0)
    monkeypatch.setattr(BlockTable, "_count_lookups", lambda *arguments: counted.append(count(*arguments)))

    def is_counted_later():  # A background task may count between any two lookups.
        counted.clear()
        assert [store.is_exist("key") for _ in range(4)] == [1] * 4
        return not counted

    wait_until(is_counted_later)


def test_call_that_times_out_holds_no_blocks_and_its_response_is_skipped(open_mooncake, start_sidecar, monkeypatch):
    sidecar = start_sidecar()
    store = open_mooncake(sidecar)
    store.put_batch(["a", "b"], [b"a", b"bb"])
    may_go_on = threading.Event()
    contains = LongReads.__contains__
    with monkeypatch.context() as patch:
        patch.setattr(LongReads, "__contains__", lambda *arguments: may_go_on.wait(60) and contains(*arguments))
        patch.setattr(store._client, "_timeout", 0.05)
        out = np.zeros(8, np.uint8)
        assert store.get_into("a", out.ctypes.data, 8) == RPC_TIMEOUT
        may_go_on.set()
    assert store.get("b") == b"bb"
    wait_until(lambda: not sidecar.status("store0").holdings)
    assert not out.any()


def test_call_without_a_response_ends_the_session(open_mooncake, monkeypatch):
    store = open_mooncake()
    store.put("key", b"value")
    channels = store._client._store.thread_channels
    with monkeypatch.context() as patch:
        patch.setattr(blocking_calls, "VALUE_CALL_SECONDS", 0.05)
        patch.setattr(LongReads, "__contains__", lambda *_: True)
        patch.setattr(LongReads, "serve", lambda *_: asyncio.Event().wait())
        assert store.is_exist("key") == RPC_FAIL
    wait_until(lambda: not channels.is_open and store.get("key") == b"value")


@pytest.mark.parametrize("ending", ["close", "sidecar stops"])
def test_arena_stays_mapped_until_a_running_copy_has_ended(open_mooncake, start_sidecar, monkeypatch, ending):
    sidecar = start_sidecar()
    store = open_mooncake(sidecar)
    store.put("key", b"value")
    channels = store._client._store.thread_channels
    arena = channels.attachment.arena
    is_copying = threading.Event()
    may_go_on = threading.Event()
    list_views = values.list_views

    def read_late(*arguments):
        is_copying.set()
        may_go_on.wait(60)
        return list_views(*arguments)

    monkeypatch.setattr(values, "list_views", read_late)
    with ThreadPoolExecutor(2) as threads:
        reading = threads.submit(store.get, "key")
        assert is_copying.wait(60)
        ended = threads.submit(store.close if ending == "close" else sidecar.stop)
        wait_until(lambda: not channels.is_open)
        assert arena.fd >= 0
        may_go_on.set()
        assert reading.result() in (b"value", b"")
        ended.result()
    wait_until(lambda: arena.fd < 0)


@pytest.mark.parametrize("backlog", [None, 4], ids=["default backlog", "small somaxconn"])
def test_first_calls_of_many_threads_wait_for_a_stalled_sidecar(open_mooncake, start_sidecar, monkeypatch, backlog):
    if backlog:
        monkeypatch.setattr(socket, "SOMAXCONN", backlog)
    store = open_mooncake(start_sidecar(store_bytes="4MiB"))
    assert store.put("stored", b"value") == 0
    is_stalled = threading.Event()
    all_started = threading.Barrier(256, lambda: (Jobs(1).loop.call_soon_threadsafe(stall), is_stalled.wait()))

    def stall():
        is_stalled.set()
        time.sleep(0.3)

    def call(number):
        all_started.wait()
        return store.put(str(number), b"new") if number % 2 else store.get("stored")

    with ThreadPoolExecutor(256) as threads:
        assert Counter(threads.map(call, range(256))) == {0: 128, b"value": 128}
