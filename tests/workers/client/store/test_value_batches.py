"""Batches of values in a real sidecar's store."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvferry import errors
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.kvstore.pool.retention import RetainedPrefixes
from kvferry.kvstore.value_batches import LeaseValues
from kvferry.proto.codec import api
from kvferry.stored import MissReason
from kvferry.workers.attachment import SidecarChannel
from tests.workers.client.store.values import BLOCK, SMALL, count_on_disk, make
from tests.workers.conftest import run, wait_until


def make_batch(num_values, seed=0):
    """Return keys, and values of one, two and three blocks in turn."""
    keys = [f"key {number}" for number in range(num_values)]
    return keys, [make(number % 3 * BLOCK + number, seed + number) for number in range(num_values)]


def test_a_batch_costs_a_few_calls_to_the_sidecar(connect, start_sidecar, monkeypatch):
    client = connect(None, start_sidecar(store_bytes="8MiB"), **SMALL)
    client.put_value("first", b"attaches the client")
    calls = Counter()
    for name in ("call", "post"):

        def count(channel, method, *arguments, send=getattr(SidecarChannel, name)):  # noqa: B008
            calls[method.method] += 1
            return send(channel, method, *arguments)

        monkeypatch.setattr(SidecarChannel, name, count)

    def measure(call, *arguments):
        calls.clear()
        return call(*arguments), calls.total()

    monkeypatch.setattr("kvferry.kvstore.daemon.cache.value_reads._START_SECONDS", 60.0)
    keys, old = make_batch(128)
    _, new = make_batch(128, seed=1)
    assert measure(client.lookup_values, keys) == ([None] * 128, 1)
    assert measure(client.put_values, keys, old) == (None, 2)
    assert measure(client.get_values, keys) == (old, 2)
    assert measure(client.lookup_values, keys) == (list(map(len, old)), 1)
    assert measure(client.put_values, keys, new) == (None, 6)
    assert measure(client.delete_values, keys[:64]) == ([True] * 64, 1)
    assert measure(client.get_values, keys) == ([None] * 64 + new[64:], 2)


def test_batch_may_exceed_a_message_and_a_read_may_repeat_keys(connect, start_sidecar):
    client = connect(None, start_sidecar(store_bytes="8MiB"), **SMALL)
    keys, values = make_batch(600)
    client.put_values(keys, values)
    assert client.get_values([*keys, "absent", *keys[::-1]]) == [*values, None, *values[::-1]]
    outs = [bytearray(len(values[5])) for _ in range(2)]
    client.get_values_into([keys[5]] * 2, outs)
    assert outs == [values[5]] * 2


def test_batch_that_exceeds_the_pool_keeps_its_last_values_whole(connect, start_sidecar):
    client = connect(None, start_sidecar(store_bytes=32 * BLOCK, eviction="lru"), **SMALL)
    keys, values = make_batch(60)
    client.put_values(keys, values)
    found = client.get_values(keys)
    assert all(each in (None, value) for each, value in zip(found, values, strict=True))
    assert found[-1] == values[-1]
    assert len(list(filter(None, found))) >= 10


def test_batch_that_exceeds_the_pool_is_read_from_disk_and_each_value_is_retained(connect, start_sidecar, tmp_path, monkeypatch):
    disk = {"disk_dir": tmp_path / "disk", "disk_bytes": "4MiB"}
    sidecar = start_sidecar(**disk)
    keys, values = make_batch(30)
    values[9] = make(16 * BLOCK - 64)
    retained = []
    monkeypatch.setattr(RetainedPrefixes, "add", lambda _, chain, *__: retained.append(len(chain)))
    with connect(None, sidecar, **SMALL) as client:
        client.put_values(keys, values, retention_seconds=60)
        wait_until(lambda: count_on_disk(sidecar) == 75)
    assert Counter(retained) == {1: 9, 2: 10, 3: 10, 16: 1}
    sidecar.stop()
    client = connect(None, start_sidecar(store_bytes=16 * BLOCK, **disk), **SMALL)
    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(client.get_values, (keys, keys[::-1]))) == [values, values[::-1]]


def test_overlapping_batches_replace_delete_and_read_whole_values(connect, start_sidecar):
    sidecar = start_sidecar(store_bytes="2MiB")
    keys, _ = make_batch(12)
    versions = [make_batch(12, seed)[1] for seed in (0, 100)]
    clients = [connect(None, sidecar, **SMALL) for _ in range(2)]

    def work(client, values, step):
        for _ in range(8):
            client.delete_values(keys[:: 2 * step])
            client.put_values(keys[::step], values[::step])
            for found, *written in zip(client.get_values(keys), *versions, strict=True):
                assert found is None or found in written

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(work, clients, versions, (1, -1)))
    assert None not in clients[0].get_values(keys)
    wait_until(lambda: not sidecar.status("store0").holdings)


def test_read_that_fails_or_is_aborted_holds_no_blocks(connect, start_sidecar, monkeypatch):
    sidecar = start_sidecar()
    client = connect(None, sidecar, **SMALL)
    is_waiting = threading.Event()
    is_stored = threading.Event()
    has_resumed = threading.Event()
    acquire = Restorer.acquire

    async def acquire_late(*arguments, **options):
        is_waiting.set()
        try:
            await asyncio.to_thread(is_stored.wait, 60)
        finally:
            has_resumed.set()
        return await acquire(*arguments, **options)

    monkeypatch.setattr(Restorer, "acquire", acquire_late)
    monkeypatch.setattr("kvferry.kvstore.directory.EmbeddedDirectory.may_others_have", lambda *_: True)
    reading = client._get_values(["a"], 0.0, None)
    assert is_waiting.wait(60)
    reading.abort()
    with pytest.raises(errors.CancelledByCallerError):
        reading.result()
    client.put_values(["a", "b"], [b"a", b"bb"])
    is_stored.set()
    assert has_resumed.wait(60)
    with pytest.raises(errors.InvalidRequestError, match="value 1 has 2 bytes"):
        client.get_values_into(["a", "b"], [bytearray(1), bytearray(1)])
    wait_until(lambda: not sidecar.status("store0").holdings)


def test_sidecar_refuses_malformed_batches(connect):
    client = connect(None, **SMALL)
    client.put_value("key", b"value")
    first, second = client._hash_heads(["first", "second"])

    async def write(heads, sizes):
        with client._store.hold(client._store.attachment, heads) as hold:
            await hold.reserve_values(sizes, "")
            await hold.commit_values(heads)

    for heads, sizes, why in (
        ((first, first), (1, 1), "distinct heads"),
        ((first, second), (1,), "needs one size"),
        ((first,), (1,), "unknown format"),
        (tuple(client._hash_heads(["key"])), (1,), "more blocks than it holds"),
    ):
        with pytest.raises(errors.ProtocolError, match=why):
            run(write(heads, sizes))
    assert client.get_values(["first", "key"]) == [None, b"value"]


def test_misses_are_counted_with_the_reason_that_held_at_the_time(connect, start_sidecar):
    sidecar = start_sidecar(store_bytes=16 * BLOCK, eviction="lru")
    client = connect(None, sidecar, namespace="acme", **SMALL)
    for key in ("evicted", "stored"):
        client.put_value(key, make(9 * BLOCK))
    client.put_value("evicts the first head", make(5 * BLOCK))
    assert client.lookup_values(["evicted", "stored", "never"]) == [None, 9 * BLOCK, None]
    client.put_values(["evicted", "never"], [b"again", b"now"])
    [use] = [each for each in sidecar.status("store0").namespaces if each.namespace == "acme"]
    assert {each.reason: each.blocks for each in use.missed} == {MissReason.EVICTED: 1, MissReason.NEVER_STORED: 1}


def test_call_that_needs_no_task_does_not_overtake_an_earlier_one(connect):
    client = connect(None, **SMALL)
    client.put_value("key", b"value")
    attachment = client._store.attachment
    heads = tuple(client._hash_heads(["key"]))

    async def release_and_lease():
        with attachment.framed.batch():
            with client._store.hold(attachment, heads) as hold:
                await hold.lease_values(only_sizes=False)
            request = LeaseValues(hold._owner, heads, "", 0.0, only_sizes=False)
            return await attachment.ask(api.LEASE_VALUES, request)  # The owner may hold blocks again only after its release.

    assert run(release_and_lease()).sizes == (5,)
