"""A client's gets return the last acknowledged put or a miss, whatever happens to other clients, the disk or the sidecar."""

import asyncio
import errno
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import kvferry
from kvferry import errors
from kvferry.kvstore.daemon.tiers import disk, keeper, restorer
from kvferry.kvstore.disk.files import DiskFiles
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.workers.client.store import value_calls
from tests.workers.conftest import wait_until

BLOCK = 4096
SPEC = kvferry.KVSpec("m", layers=1, heads=1, head_dim=BLOCK, dtype="uint8", block_tokens=1, latent=True)
SMALL = {"value_block_bytes": BLOCK}

# Stops itself between reserving blocks and copying to or from them. With "early", it ends its session first, as the sidecar's
# keepalive would after 7 s, but it does not get to notice that.
FREEZING_CLIENT = """
import signal, sys
import numpy as np
import kvferry

try:
    from kvferry.workers.client.store import blocks as store
except ImportError:  # Earlier releases have a single module.
    from kvferry.workers.client import store

path, num_ranks, call, when = sys.argv[1], int(sys.argv[2]), sys.argv[3], sys.argv[4]
spec = kvferry.KVSpec("m", layers=1, heads=1, head_dim=4096, dtype="uint8", block_tokens=1, latent=True, tp_size=num_ranks)
client = kvferry.Client(spec, path, namespace="frozen", ranks_per_sidecar=num_ranks, timeout=300)
keys, cache, copy = [str(number) for number in range(16)], np.full((1, 1, 16, 1, 1, 4096), 255, np.uint8), store._copy


async def copy_after_freezing(attachment, *arguments, **options):
    if when == "early":
        await attachment.channel.close()
    signal.raise_signal(signal.SIGSTOP)
    await copy(attachment, *arguments, **options)


if call == "get_blocks":
    client.put_blocks(keys, cache)
store._copy = copy_after_freezing
try:
    getattr(client, call)(keys, cache)
except kvferry.KvferryError:
    pass
print("intact" if (cache == 255).all() else "foreign", flush=True)
sys.stdin.read()
"""


def make_chain(name, num_blocks):
    cache = np.random.default_rng(list(name.encode())).integers(0, 255, (1, 1, num_blocks, 1, 1, BLOCK), np.uint8)
    return [f"{name}-{number}" for number in range(num_blocks)], cache


def count_hits(client, keys, cache):
    out = np.zeros_like(cache)
    num_hits = client.get_blocks(keys, out)
    assert np.array_equal(out[:, :, :num_hits], cache[:, :, :num_hits]), "a hit has wrong bytes"
    return num_hits


def wait_for_disk(sidecar, num_blocks):
    wait_until(lambda: (use := sidecar.status("store0").disk) and use.blocks == num_blocks)


def restart(sidecar, *clients):
    for client in clients:
        client.close()
    sidecar.stop()
    sidecar.start()


@pytest.fixture
def freeze():
    """Start FREEZING_CLIENT, and return its process once it has stopped."""
    with ExitStack() as stack:

        def start(sidecar, num_ranks, call, when="early", prefix=()):
            command = [*prefix, sys.executable, "-c", FREEZING_CLIENT, str(sidecar.path), str(num_ranks), call, when]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
            return process

        yield start


def wait_for_end_of_session(sidecar):
    wait_until(lambda: not (counts := sidecar.status("store0").pool).owned + counts.leased)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_ranks", "call", "when"),
    [
        pytest.param(2, "put_blocks", "after keepalives", marks=pytest.mark.extended),
        (2, "put_blocks", "early"),
        (2, "get_blocks", "early"),
        (1, "put_blocks", "early"),
    ],
)
def test_frozen_client_never_touches_another_tenants_blocks(connect, start_sidecar, freeze, num_ranks, call, when):
    sidecar = start_sidecar(store_bytes=64 * BLOCK // num_ranks, eviction="lru")
    frozen = freeze(sidecar, num_ranks, call, when)
    other = connect(replace(SPEC, tp_size=num_ranks), sidecar, namespace="other", ranks_per_sidecar=num_ranks)
    wait_for_end_of_session(sidecar)
    chains = [make_chain(f"chain{number}", 16) for number in range(4)]
    for chain in chains:
        other.put_blocks(*chain)
    frozen.send_signal(signal.SIGCONT)
    assert frozen.stdout.readline() == "intact\n"
    assert sum(count_hits(other, *chain) for chain in chains) == 48
    wait_until(lambda: not sidecar.status("store0").pool.quarantined)  # The process is still alive.
    assert other.put_blocks(*make_chain("whole pool", 64)) == 64


@pytest.mark.slow
def test_client_of_another_model_cannot_take_over_the_pool_until_a_frozen_client_has_exited(connect, start_sidecar, freeze):
    sidecar = start_sidecar(store_bytes=64 * BLOCK)
    frozen = freeze(sidecar, 1, "put_blocks")
    wait_for_end_of_session(sidecar)
    other = connect(replace(SPEC, model="other"), sidecar, replace=True)
    chain = make_chain("chain", 64)
    with pytest.raises(errors.DeadlineExceededError):
        other.put_blocks(*chain, timeout=0.5)
    frozen.kill()
    assert other.put_blocks(*chain) == count_hits(other, *chain) == 64


@pytest.fixture
def stored_value(connect, start_sidecar, tmp_path):
    """A sidecar of 8 blocks whose disk has the value "key"."""
    sidecar = start_sidecar(store_bytes=8 * BLOCK, disk_dir=tmp_path / "disk", disk_bytes="1MiB")
    with connect(None, sidecar, **SMALL) as client:
        client.put_value("key", b"old")
        wait_for_disk(sidecar, 1)
    return sidecar


def read_from_disk(client):
    client.put_value("filler", bytes(8 * BLOCK - 64))
    return client.get_value("key")


def test_key_overwritten_while_the_disk_tier_is_starting_never_returns_its_old_value(connect, stored_value, monkeypatch):
    is_open = threading.Event()
    records = DiskFiles.records
    monkeypatch.setattr(DiskFiles, "records", lambda files: is_open.wait(60) and records(files))
    monkeypatch.setattr(restorer, "RESTORE_SECONDS", 0.05)
    monkeypatch.setattr(disk, "_STALL_SECONDS", 0.0)
    restart(stored_value)
    client = connect(None, stored_value, **SMALL)
    client.get_values([])
    with suppress(errors.DeadlineExceededError):
        client.get_value("another", timeout=0.5)  # The disk now counts as stalled.
    with ThreadPoolExecutor(1) as threads:
        putting = threads.submit(client.put_value, "key", b"new")
        with suppress(TimeoutError):
            putting.result(0.5)
        monkeypatch.undo()
        is_open.set()
        putting.result()
    wait_until(lambda: stored_value.status("store0").disk)
    assert client.get_value("key") == b"new"
    assert read_from_disk(client) in (b"new", None)


def test_put_fails_only_for_keys_whose_old_value_may_be_on_a_failed_drive(connect, stored_value, monkeypatch):
    def fail(fd, data, offset, pwrite=os.pwrite):
        if Path(f"/proc/self/fd/{fd}").readlink().is_relative_to(stored_value.path):  # The sockets are on another drive.
            return pwrite(fd, data, offset)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    client = connect(None, stored_value, **SMALL)
    with monkeypatch.context() as broken:
        broken.setattr(os, "pwrite", fail)
        with pytest.raises(errors.PeerUnavailableError, match="failed drive may have an earlier one"):
            client.put_value("key", b"new")
        client.put_value("another", b"value")
        assert client.get_value("another") == b"value"
    client.put_value("key", b"newest")
    restart(stored_value, client)
    assert connect(None, stored_value, **SMALL).get_value("key") in (b"newest", None)


def test_value_overwritten_while_the_disk_is_full_does_not_revert_after_a_restart(connect, stored_value, monkeypatch):
    def fail(fd, measure=os.fstatvfs):
        if "memfd:" in os.readlink(f"/proc/self/fd/{fd}"):  # noqa: PTH115 - The arena is not on that disk.
            return measure(fd)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    restart(stored_value)
    with monkeypatch.context() as full:
        full.setattr(os, "fstatvfs", fail)
        client = connect(None, stored_value, **SMALL)
        client.put_value("key", b"new")
        assert client.get_value("key") == b"new"
        restart(stored_value, client)
    assert connect(None, stored_value, **SMALL).get_value("key") is None


@pytest.mark.parametrize("tier", ["disk", "objects"])
@pytest.mark.parametrize(("num_threads", "pool_blocks"), [(16, 48), (40, 1024)], ids=["few free blocks", "many restores"])
def test_concurrent_gets_from_disk_or_the_object_store_all_hit_completely(
    connect, start_sidecar, tmp_path, monkeypatch, tier, num_threads, pool_blocks
):
    for timeout in ("objects.bucket._METADATA_SECONDS", "daemon.tiers.objects._READ_SECONDS"):  # A busy machine exceeds them.
        monkeypatch.setattr(f"kvferry.kvstore.{timeout}", 30.0)
    flags = (
        {"disk_dir": tmp_path / "disk", "disk_bytes": "4MiB"} if tier == "disk" else {"object_url": f"file://{tmp_path}/bucket"}
    )
    sidecar = start_sidecar(store_bytes=pool_blocks * BLOCK, **flags)
    chains = [make_chain(str(n), 16) for n in range(num_threads)]
    client = connect(SPEC, sidecar)
    for number, chain in enumerate(chains, 1):
        client.put_blocks(*chain)
        if pool_blocks < 16 * num_threads or number == num_threads:
            wait_until(lambda: (use := getattr(sidecar.status("store0"), tier)) and use.written == 16 * number)  # noqa: B023
    restart(sidecar, client)
    client = connect(SPEC, sidecar)
    with ThreadPoolExecutor(num_threads) as threads:
        assert list(threads.map(lambda chain: count_hits(client, *chain), chains)) == [16] * num_threads


def test_concurrent_gets_of_values_do_not_wait_for_each_other(connect, start_sidecar, tmp_path):
    sidecar = start_sidecar(store_bytes=8 * BLOCK, disk_dir=tmp_path / "disk", disk_bytes="1MiB")
    client = connect(None, sidecar, **SMALL)
    stored = {str(number): bytes([number]) * 6 * BLOCK for number in range(8)}
    for number, (key, value) in enumerate(stored.items(), 1):
        client.put_value(key, value)
        wait_for_disk(sidecar, 7 * number)
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(client.get_value, stored)) == list(stored.values())


@pytest.mark.parametrize(("tier", "is_read_first"), [("disk", True), ("disk", False), ("objects", True)])
def test_putting_a_prefix_again_repairs_its_corrupt_copy_on_disk_or_in_the_object_store(
    connect, start_sidecar, tmp_path, tier, is_read_first
):
    folder = tmp_path / "tier"
    chain = make_chain("prefix", 64 if tier == "disk" else 256)
    flags = {"disk_dir": folder, "disk_bytes": "1MiB"} if tier == "disk" else {"object_url": f"file://{folder}"}
    sidecar = start_sidecar(**flags)
    client = connect(SPEC, sidecar)
    client.put_blocks(*chain)
    wait_until(lambda: (use := getattr(sidecar.status("store0"), tier)) and use.written == len(chain[0]))
    restart(sidecar, client)
    for path in [folder / "blocks"] if tier == "disk" else folder.glob("*/*"):
        path.write_bytes(bytes(path.stat().st_size))
    client = connect(SPEC, sidecar)
    if is_read_first:
        assert count_hits(client, *chain) == 0
    client.put_blocks(*chain)
    restart(sidecar, client)
    assert count_hits(connect(SPEC, sidecar), *chain) == len(chain[0])


@pytest.mark.slow
@pytest.mark.parametrize("policy", [pytest.param("through", marks=pytest.mark.extended), "back"])
def test_closing_an_embedded_sidecar_flushes_its_blocks_and_values_to_disk(tmp_path, policy):
    options = {"store_bytes": "16MiB", "disk_dir": tmp_path, "disk_bytes": "16MiB", "disk_write": policy}
    chain = make_chain("prefix", 2000)
    with kvferry.Client(SPEC, sidecar=options) as client:
        client.put_blocks(*chain)
        client.put_value("key", b"value")
    with kvferry.Client(SPEC, sidecar=options) as client:
        assert (count_hits(client, *chain), client.get_value("key")) == (2000, b"value")


def test_overlapping_reads_do_not_starve_a_put(connect, start_sidecar, monkeypatch):
    """Each of three readers keeps its blocks until another one has had its turn."""
    sidecar = start_sidecar()
    is_done = threading.Event()
    run_copy = value_calls.run_copy
    reader = connect(None, sidecar)
    writer = connect(None, sidecar)
    writer.put_value("key", b"old")
    turns = []

    async def copy_after_the_next_reader(copy, nbytes):
        turns.append(copy)
        while nbytes == len(b"old") and turns[-1] is copy and not is_done.is_set():  # noqa: ASYNC110 - a put copies whole blocks
            await asyncio.sleep(0.001)
        return await run_copy(copy, nbytes)

    def read():
        while not is_done.is_set():
            if reader.get_value("key") is None:
                turns.append(None)

    monkeypatch.setattr(value_calls, "run_copy", copy_after_the_next_reader)
    with ThreadPoolExecutor(3) as threads:
        readers = [threads.submit(read) for _ in range(3)]
        try:
            wait_until(lambda: len(turns) > 3)
            writer.put_value("key", b"new", timeout=20)
        finally:
            is_done.set()
        for each in readers:
            each.result()
    assert reader.get_value("key") == b"new"


def test_blocks_put_with_a_retention_time_survive_eviction_on_disk(connect, start_sidecar, tmp_path, monkeypatch):
    monkeypatch.setattr(keeper, "_POLL_SECONDS", 0.01)
    sidecar = start_sidecar(disk_dir=tmp_path / "disk", disk_bytes=8 * (BLOCK + 64))
    client = connect(SPEC, sidecar)
    retained = make_chain("retained", 2)
    levels = []
    keep = DiskIndex.keep
    monkeypatch.setattr(DiskIndex, "keep", lambda index, key, level: levels.append(level) or keep(index, key, level))
    client.put_blocks(*retained, retention_seconds=600)
    wait_until(lambda: levels)
    for number in range(4):
        client.put_blocks(*make_chain(str(number), 4))
    restart(sidecar, client)
    assert count_hits(connect(SPEC, sidecar), *retained) == 2
