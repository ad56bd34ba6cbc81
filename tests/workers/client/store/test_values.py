"""Values of any size in a real sidecar's store."""

import array
import hashlib
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

import kvferry
from kvferry import errors
from kvferry.control import FindBlocks
from kvferry.keys import BlockKey
from kvferry.proto.codec import api
from kvferry.workers.client.store import value_calls
from kvferry.workers.client.store.value_format import hash_heads, make_value_spec
from tests.workers.client.store.values import BLOCK, SMALL, count_on_disk, make
from tests.workers.conftest import SPEC, random_kv, run, wait_until


@pytest.mark.parametrize("spec", [None, SPEC])
def test_values_of_every_size_round_trip(connect, spec):
    client = connect(spec, **({} if spec else SMALL))
    sizes = [0, 1, BLOCK - 65, BLOCK - 64, BLOCK - 63, BLOCK, 3 * BLOCK - 64, 100_001]
    keys = [f"v{size}" for size in sizes]
    stored = [make(size, size) for size in sizes]
    client.put_values(keys, stored)
    assert client.get_values([b"absent", *keys]) == [None, *stored]
    assert client.lookup_values([*keys, "absent"]) == [*sizes, None]
    outs = [bytearray(b"x" * (size + 2)) for size in [5, *sizes]]
    assert client.get_values_into(["absent", *keys], outs) == [None, *sizes]
    assert outs == [value + b"xx" for value in [b"xxxxx", *stored]]


def test_values_and_kv_blocks_with_the_same_key_do_not_collide(connect):
    client = connect()
    cache = random_kv(1, 4)
    client.put_blocks(["a"], cache)
    client.put_value("a", b"value")
    out = np.zeros_like(cache)
    assert (client.get_blocks(["a"], out), client.get_value("a")) == (1, b"value")
    assert np.array_equal(out, cache)


def test_buffers_and_tensors_round_trip_as_values(connect):
    client = connect(None)
    tensor = torch.randn(5, 7).bfloat16()
    client.put_values(["tensor", "array"], [tensor, array.array("H", [1, 258])])
    out = torch.zeros_like(tensor)
    assert client.get_value_into("tensor", out) == 70
    assert torch.equal(out, tensor)
    assert client.get_value("array") == b"\x01\x00\x02\x01"


def test_values_can_be_overwritten_and_deleted(connect):
    client = connect(None, **SMALL)
    for size in (30_000, 10, 50_000):
        client.put_value("a", make(size, size))
        assert client.get_value("a") == make(size, size)
    assert client.delete_values(["a", "b"]) == [True, False]
    assert (client.get_value("a"), client.lookup_value("a"), client.delete_value("a")) == (None, None, False)
    client.put_value("a", make(9000))
    assert client.get_value("a") == make(9000)


def test_partly_evicted_value_is_missing(connect):
    client = connect(None, **SMALL)
    client.put_value("old", make(600_000))
    client.put_value("new", make(600_000, 1))  # The store has 1 MiB, and evicts a chain from its end.
    out = bytearray(600_000)
    assert (client.lookup_value("old"), client.get_value_into("old", out), any(out)) == (None, None, False)
    assert client.delete_value("old")  # Its head was still there.
    assert client.get_value("new") == make(600_000, 1)


def test_clients_share_values_within_a_namespace(connect, start_sidecar):
    sidecar = start_sidecar()
    first, second, other = (connect(None, sidecar, namespace=name) for name in "aab")
    first.put_value("key", b"one")
    second.put_value("key", b"two")
    assert (first.get_value("key"), other.get_value("key"), other.delete_value("key")) == (b"two", None, False)
    second.close()
    assert first.get_value("key") == b"two"


def test_concurrent_overwrites_never_produce_a_mix_of_two_values(connect, start_sidecar):
    sidecar = start_sidecar(store_bytes="256KiB")
    stop = threading.Event()
    clients = [connect(None, sidecar, **SMALL) for _ in range(3)]

    def write(client, first):
        for byte in range(first, first + 10):
            client.put_value("key", bytes([byte]) * (1000 * byte))

    def read():
        while not stop.wait(0.002):
            value = clients[2].get_value("key")
            assert value is None or value == value[:1] * (1000 * value[0])

    with ThreadPoolExecutor() as threads:
        reading = threads.submit(read)
        try:
            list(threads.map(write, clients[:2], (1, 51)))
        finally:
            stop.set()
        reading.result()
    assert clients[2].get_value("key") in (bytes([10]) * 10_000, bytes([60]) * 60_000)


def test_put_overwrites_a_value_that_is_stored_under_its_key_while_the_put_is_in_progress(connect, start_sidecar, monkeypatch):
    sidecar = start_sidecar()
    run_copy = value_calls.run_copy
    client = connect(None, sidecar)
    other = connect(None, sidecar)
    client.put_value("key", b"old")

    async def interrupt(*arguments):
        monkeypatch.undo()
        await other._put_values(["key"], [b"restored"], 0, None)
        return await run_copy(*arguments)

    monkeypatch.setattr(value_calls, "run_copy", interrupt)
    client.put_value("key", b"new")
    assert client.get_value("key") == b"new"


def test_delete_waits_for_a_reader(connect):
    client = connect(None)
    client.put_value("key", b"value")
    hold = client._store.hold(client._store.attachment, tuple(client._hash_heads(["key"])))
    run(hold.lease())
    with pytest.raises(errors.DeadlineExceededError):
        client.delete_value("key", timeout=0.05)
    run(hold.release())
    assert (client.delete_value("key"), client.get_value("key")) == (True, None)


def test_disk_keeps_the_latest_values_across_a_restart(connect, start_sidecar, tmp_path):
    sidecar = start_sidecar(disk_dir=tmp_path / "disk", disk_bytes="4MiB")
    client = connect(None, sidecar, **SMALL)
    client.put_values(["kept", "replaced", "deleted", "deleted later"], [make(2 * BLOCK, seed) for seed in range(4)])
    wait_until(lambda: count_on_disk(sidecar) == 12)
    client.put_value("replaced", make(BLOCK, 9))
    client.delete_value("deleted")
    wait_until(lambda: count_on_disk(sidecar) == 8)
    client.close()
    sidecar.stop()
    sidecar.start()
    client = connect(None, sidecar, **SMALL)
    assert client.delete_value("deleted later")
    assert client.get_values(["kept", "replaced", "deleted", "deleted later"]) == [make(2 * BLOCK), make(BLOCK, 9), None, None]


def test_value_overwritten_on_a_peer_is_read_whole_without_blocks_of_the_older_local_version(connect, start_sidecar, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.daemon.membership.announcer._REPORT_SECONDS", 0.02)
    sidecar = start_sidecar()
    near, far = (connect(None, sidecar, local_rank=rank, **SMALL) for rank in range(2))  # two pools with one directory
    near.put_value("both", make(600_000, 1))
    far.put_values(["both", "far"], [make(600_000, 2), make(125_000)])
    wait_until(lambda: near.get_value("far") == make(125_000))
    near.put_value("filler", make(500_000))
    assert wait_until(lambda: near.get_value("both")) == make(600_000, 2)
    near.delete_value("both")
    assert (near.get_value("both"), far.get_value("both")) == (None, None)


def test_stored_bytes_and_block_keys_of_a_value_match_the_documented_format(connect, start_sidecar):
    """Follows the specification in docs/reference/compatibility.md."""
    sidecar = start_sidecar()
    value = make(BLOCK)
    client = connect(None, sidecar, namespace="tenant", **SMALL)
    client.put_value("kéy", value)
    fingerprint = {"model": "kvferry values/4096", "revision": "", "dtype": "uint8", "quantization": "none", "rope": ""}
    root = ["values", "tenant", json.dumps(fingerprint | {"adapter": "none"}, sort_keys=True), 1, [0, 1, 1, 0, 1, BLOCK]]
    head = hashlib.blake2b(hashlib.sha256(json.dumps(root).encode()).digest() + "kéy".encode(), digest_size=16).digest()
    stored = client._store.attachment.arena.array[: 2 * BLOCK].tobytes()
    nonce = stored[16:32]
    stamp = stored[32:40]
    assert abs(int.from_bytes(stamp, "little") / 1e9 - time.time()) < 600
    [alias] = hash_heads(make_value_spec(65536), "tenant", ["kéy"])
    assert stored == b"kvfval01" + BLOCK.to_bytes(8, "little") + nonce + stamp + alias + bytes(8) + value + bytes(BLOCK - 64)
    second = hashlib.blake2b(head + nonce + b"\1\0\0\0", digest_size=16).digest()
    assert sidecar.call(api.FIND_BLOCKS, FindBlocks((BlockKey(head), BlockKey(second))), "store0") == 2


def test_value_with_a_retention_time_survives_eviction_by_later_puts(connect, start_sidecar):
    client = connect(None, start_sidecar(eviction="s3fifo"))  # The adaptive policy may keep the plain value too.
    client.put_value("put", make(100_000), retention_seconds=600)
    client.put_values(["read", "plain"], [make(100_000), make(100_000)])
    assert all([client.get_value("read", retention_seconds=600), client.get_value("plain")])
    for number in range(16):
        client.put_value(str(number), bytes(100_000))
        client.lookup_values([str(number)] * 3)
    assert client.lookup_values(["put", "read", "plain"]) == [100_000, 100_000, None]


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda client: client.put_value("key", "text"), "bytes-like"),
        (lambda client: client.put_value("key", np.zeros((4, 4))[:, 0]), "contiguous"),
        (lambda client: client.put_value("key", memoryview(b"abcd")[::2]), "contiguous"),
        (lambda client: client.put_value("key", np.array([None])), "bytes-like"),
        (lambda client: client.put_value(7, b""), "string or bytes"),
        (lambda client: client.put_value("key", b"", retention_seconds=-1), "retention_seconds"),
        (lambda client: client.put_values(["key", "key"], [b"", b""]), "distinct"),
        (lambda client: client.put_values(["key"], []), "as many items as"),
        (lambda client: client.put_values(["key", "big"], [b"", bytes(1 << 20)]), "cannot store a value of 1048576 bytes"),
        (lambda client: client.delete_values("key"), "not one string"),
        (lambda client: client.get_value_into("key", b"12345"), "read-only"),
        (lambda client: client.get_value_into("key", bytearray(4)), "has 5 bytes, but its buffer has only 4"),
        (lambda _: kvferry.Client(value_block_bytes=100), "multiple of 4KiB"),
        (lambda _: kvferry.Client(SPEC, value_block_bytes=4096), "KV blocks"),
    ],
)
def test_invalid_call_is_refused_and_keeps_the_stored_value(connect, call, error):
    client = connect(None)
    client.put_value("key", b"value")
    with pytest.raises((errors.InvalidRequestError, errors.ContextLengthError), match=error):
        call(client)
    assert client.get_value("key") == b"value"


def test_storing_raw_bytes_in_a_pool_of_kv_blocks_is_rejected_and_keeps_the_blocks(connect, start_sidecar):
    sidecar = start_sidecar()
    with kvferry.Client(SPEC, sidecar.path) as owner:
        owner.put(range(4), random_kv(4))
    with pytest.raises(errors.FingerprintMismatchError):
        connect(None, sidecar).put_value("key", b"")
    assert connect(SPEC, sidecar).lookup(range(4)) == 4


async def test_async_client_stores_reads_and_deletes_values(start_sidecar):
    async with kvferry.AsyncClient(None, start_sidecar(store_bytes="32MiB").path) as client:
        # large enough for a copy on a thread
        value = make(9 << 20)
        out = bytearray(9 << 20)
        await client.put_value("a", value)
        await client.put_values(["b"], [b"b"])
        assert (await client.get_value_into("a", out), await client.lookup_value("b")) == (len(value), 1)
        assert await client.get_values(["a", "c"]) == [out, None] == [value, None]
        assert (await client.delete_value("a"), await client.get_value("a")) == (True, None)
