"""Real sidecars and clients on stores that take their memory in the background. The kernel says what is allocated."""

import asyncio
import contextlib
import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from kvferry import Client
from kvferry.control import ListPrompts, PinPrompt
from kvferry.errors import ConfigError, ContextLengthError, DeadlineExceededError, PeerUnavailableError
from kvferry.kvstore import arena as arenas
from kvferry.kvstore.auto_sizes import size_store
from kvferry.kvstore.daemon.pools import memory
from kvferry.kvstore.numa import NodeParts, NumaNode
from kvferry.proto.codec import api
from kvferry.router.admin.health import list_node_warnings
from kvferry.transfer.regions import Regions
from kvferry.types import Pin
from tests.kvstore.daemon.blocks import growing
from tests.kvstore.modelled_hosts import make_host
from tests.support.daemons import Daemon, directory_server, eventually
from tests.workers import conftest
from tests.workers.conftest import SPEC, random_kv, wait_until

MIB = 1 << 20
BLOCK_BYTES = SPEC.layout.block_bytes
connect = conftest.connect
host = growing.host


def put(client, seed, nbytes):
    """Put a prompt of about ``nbytes``, and return a function that says whether all of it can be read back."""
    num_tokens = nbytes // BLOCK_BYTES * SPEC.block_tokens
    tokens = [seed] * num_tokens
    kv = random_kv(num_tokens, seed=seed)
    client.put(tokens, kv)

    return lambda: np.array_equal(client.get(tokens), kv)


def count_bytes(sidecar):
    return sidecar.status("store0").pool.total * BLOCK_BYTES


def list_warnings(sidecar):
    return [warning for warning in list_node_warnings(sidecar.status().info) if "the store" in warning]


def test_first_put_needs_only_the_first_step_of_the_store(host, start_sidecar, connect):
    host.may_grow.clear()
    sidecar = start_sidecar(store_bytes="8GiB")
    assert put(connect(sidecar=sidecar), 1, 32 << 10)()
    assert host.measure() < 3 * MIB
    assert not list_warnings(sidecar)


def test_put_waits_for_a_growing_store_instead_of_evicting(host, start_sidecar, connect):
    host.may_grow.clear()
    sidecar = start_sidecar(store_bytes="16MiB")
    client = connect(sidecar=sidecar)
    prompts = [put(client, 1, MIB * 3 // 4)]
    store = sidecar.ordering._gates[-1].state.store_or_none
    with ThreadPoolExecutor(2) as threads, contextlib.ExitStack() as stack:
        stack.callback(host.may_grow.set)
        waiting = [threads.submit(put, client, 2, MIB * 3 // 4), threads.submit(put, client, 3, 4 * MIB)]
        wait_until(lambda: store.num_refusals > 3)
        assert prompts[0]()
        assert not any(each.done() for each in waiting)
        host.may_grow.set()
        prompts += [each.result() for each in waiting]
    assert all(is_stored() for is_stored in prompts)


def test_store_that_lacks_memory_warns_works_as_a_smaller_one_and_grows_when_memory_returns(host, start_sidecar, connect):
    host.total = 4 * MIB
    sidecar = start_sidecar(store_bytes="12MiB")
    client = connect(sidecar=sidecar)
    put(client, 0, MIB)
    [warning] = wait_until(lambda: list_warnings(sidecar))
    assert "has only 3 of its 12 MiB, because too little is left of the host's memory" in warning
    assert all(put(client, seed, MIB)() for seed in range(1, 8))
    assert host.measure() < host.total
    host.total = 1 << 30
    wait_until(lambda: count_bytes(sidecar) == 12 * MIB)
    assert not list_warnings(sidecar)


@pytest.mark.parametrize("stops_later", [False, True])
def test_value_that_exceeds_a_stopped_store_is_refused_and_the_old_one_stays(host, start_sidecar, stops_later):
    host.total = 4 * MIB
    host.may_grow.clear()
    sidecar = start_sidecar(store_bytes="12MiB")
    with Client(None, sidecar.path, timeout=10) as client, ThreadPoolExecutor(1) as thread:
        client.put_value("key", b"old")
        if not stops_later:
            host.may_grow.set()
            wait_until(lambda: list_warnings(sidecar))
        replacing = thread.submit(client.put_value, "key", bytes(5 * MIB))
        store = sidecar.ordering._gates[-1].state.store_or_none
        wait_until(lambda: store.num_refusals or replacing.done())
        host.may_grow.set()
        with pytest.raises(ContextLengthError):
            replacing.result()
        assert client.get_value("key") == b"old"


def test_mount_that_fills_up_during_a_step_is_a_warning(host, start_sidecar, connect, monkeypatch):
    allocate = os.posix_fallocate

    def allocate_until_full(fd, offset, nbytes):
        if host.measure() > 3 * MIB:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        allocate(fd, offset, nbytes)

    monkeypatch.setattr(os, "posix_fallocate", allocate_until_full)
    sidecar = start_sidecar(store_bytes="12MiB")
    client = connect(sidecar=sidecar)
    assert put(client, 0, MIB)()
    assert "No space left on device" in wait_until(lambda: list_warnings(sidecar))[0]
    assert all(put(client, seed, MIB)() for seed in range(1, 5))
    wait_until(lambda: host.measure() <= 3 * MIB)


@pytest.mark.slow
async def test_store_on_a_small_tmpfs_warns_and_gets_no_sigbus(tmp_path):
    mount = tmp_path / "shm"
    mount.mkdir()
    within = ("unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size=8M none {mount} && exec "$@"', "sh")
    if await (await asyncio.create_subprocess_exec(*within, "true")).wait():
        pytest.skip("needs a mount namespace")
    async with directory_server(tmp_path / "d.sock", knows_blocks=True) as directory:
        daemon = Daemon("n", tmp_path, f"unix:{tmp_path}/d.sock", "--store-bytes=1GiB", f"--arena-dir={mount}", within=within)

        def overfill():
            with Client(SPEC, daemon.socket_dir) as client:
                return all(put(client, seed, 2 * MIB)() for seed in range(8))

        async def is_announced():
            warnings = [warning for node in await directory.nodes() for warning in list_node_warnings(node)]
            return any(f"has only 6 of its 1,024 MiB, because too little is left of {mount}" in each for each in warnings)

        try:
            await daemon.ready(directory)
            assert await asyncio.to_thread(overfill)
            await eventually(is_announced, "the directory has the warning", 60)
        finally:
            await daemon.close()


@pytest.mark.parametrize(("lockable", "num_ports"), [(8 * MIB, 0), (24 * MIB, 1), (1 << 30, 2)])
def test_store_uses_as_many_nics_as_the_locked_memory_limit_allows(start_sidecar, connect, monkeypatch, lockable, num_ports):
    sidecar = start_sidecar(store_bytes="12MiB")
    chosen = []
    register = memory._register
    monkeypatch.setattr(memory, "count_lockable_bytes", lambda: lockable)
    monkeypatch.setattr(memory, "allowed_ports", lambda *_: ("mlx5_0", "mlx5_1"))
    monkeypatch.setattr(memory, "_register", lambda ports, arena: chosen.append(len(ports)) or register((), arena))
    assert put(connect(sidecar=sidecar), 0, MIB)()
    assert chosen == [num_ports]


def test_store_uses_only_what_the_nics_have_registered(host, start_sidecar, connect, monkeypatch):
    registered = []

    def extend(_, region, ranges):
        if sum(registered) >= 2 * MIB:
            raise PeerUnavailableError("cannot register memory")
        registered.extend(nbytes for _, nbytes in ranges)

    monkeypatch.setattr(Regions, "extend", extend)
    sidecar = start_sidecar(store_bytes="12MiB")
    assert put(connect(sidecar=sidecar), 0, MIB)()
    assert "an RDMA device refuses" in wait_until(lambda: list_warnings(sidecar))[0]
    assert MIB < count_bytes(sidecar) <= sum(registered)


def test_three_engines_that_start_at_once_on_one_gpu_end_at_half_of_the_host(host, start_sidecar, tmp_path, monkeypatch, caplog):
    host.total = 64 * MIB
    root = make_host(tmp_path / "host", total=64, num_gpus=1, unit=MIB)
    monkeypatch.setattr("kvferry.kvstore.daemon.attachment.opener.size_store", partial(size_store, root=root))
    caplog.set_level("INFO", "kvferry.kvstore.daemon.blocks.growth")
    sidecars = [start_sidecar(store_bytes="auto") for _ in range(3)]
    host.may_grow.clear()
    with contextlib.ExitStack() as stack:
        for sidecar in sidecars:
            assert put(stack.enter_context(Client(SPEC, sidecar.path)), 1, 32 << 10)()
        host.may_grow.set()
        wait_until(lambda: caplog.text.count("have half of the host's memory") >= 3)
        assert 0.48 < host.measure() / host.total < 0.52


def test_incomplete_store_moves_its_memory_for_another_layout(host, start_sidecar, monkeypatch):
    for name in ("_MIN_RETRY_SECONDS", "_MAX_RETRY_SECONDS"):  # The new layout must not wait for the next retry.
        monkeypatch.setattr(f"kvferry.kvstore.daemon.blocks.growth.{name}", 3600.0)
    host.total = 4 * MIB
    sidecar = start_sidecar(store_bytes="12MiB")
    with Client(None, sidecar.path) as client:
        client.put_value("key", b"secret" * 1000)
        wait_until(lambda: list_warnings(sidecar))
    with Client(SPEC, sidecar.path, replace=True) as client:
        assert put(client, 1, 2 * MIB)()
        assert host.measure() < host.total


def test_write_back_follows_the_size_that_the_store_has_reached(host, start_sidecar, connect, tmp_path):
    host.total = 2 * MIB
    sidecar = start_sidecar(store_bytes="64MiB", disk_dir=tmp_path / "disk", disk_bytes="16MiB", disk_write="back")
    client = connect(sidecar=sidecar)
    put(client, 0, MIB)
    wait_until(lambda: list_warnings(sidecar))
    put(client, 1, MIB * 5 // 8)
    wait_until(lambda: (disk := sidecar.status("store0").disk) and disk.blocks)


def test_percentage_quota_follows_the_size_that_the_store_has_reached(host, start_sidecar, connect):
    host.total = 4 * MIB
    sidecar = start_sidecar(store_bytes="64MiB", quota="a=50%")
    client = connect(sidecar=sidecar, namespace="a")
    put(client, 0, MIB)
    wait_until(lambda: list_warnings(sidecar))
    assert all(put(client, seed, MIB)() for seed in range(1, 4))
    pool = sidecar.status("store0").pool
    assert pool.cached <= pool.total // 2


def test_hard_pin_that_exceeds_the_first_step_is_restored_once_the_store_has_grown(host, start_sidecar, tmp_path):
    sidecar = start_sidecar(store_bytes="4MiB", disk_dir=tmp_path / "disk", disk_bytes="8MiB")

    def list_prompts():
        return sidecar.call(api.LIST_PROMPTS, ListPrompts("", 0), "store0").prompts

    with Client(SPEC, sidecar.path) as client:
        put(client, 1, MIB * 3 // 4)
        wait_until(lambda: count_bytes(sidecar) > 3 * MIB)
        [prompt] = list_prompts()
        sidecar.call(api.PIN_PROMPT, PinPrompt(prompt.key.hex(), Pin.HARD), "store0")
    sidecar.stop()
    host.may_grow.clear()
    sidecar.start()
    with Client(SPEC, sidecar.path) as client:
        client.lookup([0] * 4)
        wait_until(lambda: [each.blocks for each in list_prompts()] == [prompt.blocks])
        host.may_grow.set()
        wait_until(lambda: [each.pin for each in list_prompts()] == [Pin.HARD])


@pytest.mark.parametrize(("kind", "expected"), [(NodeParts, "0011"), (tuple, "0101")])
def test_each_range_gets_the_numa_node_of_its_place_in_the_arena(monkeypatch, kind, expected):
    thread = threading.local()
    placed = {}
    monkeypatch.setattr("kvferry.kvstore.populating.prefer_node", lambda node: setattr(thread, "node", node.number))
    monkeypatch.setattr(os, "posix_fallocate", lambda _, start, nbytes: placed.update({start: str(thread.node)}))
    with contextlib.closing(arenas.create_sparse_arena(256 * MIB, None)) as arena:
        for start in range(0, arena.size, 64 * MIB):
            arena.reserve([range(start, start + 4096)], kind(NumaNode(each, frozenset()) for each in range(2)), lambda: False)
    assert "".join(placed.values()) == expected


def test_worker_sees_and_prefaults_only_what_the_sidecar_has_reserved():
    owner = arenas.create_sparse_arena(1 << 40, None)
    worker = arenas.Arena(os.open(f"/proc/self/fd/{owner.fd}", os.O_RDWR), owner.size, arenas.ArenaKind.ATTACHED)
    ranges = [range(MIB), range(1 << 39, (1 << 39) + MIB)]

    def count_mapped():
        smaps = Path("/proc/self/smaps").read_text().partition(f"\n{worker.array.ctypes.data:x}-")[2]
        return int(smaps.partition("\nRss:")[2].split()[0]) << 10

    with contextlib.closing(worker):
        with contextlib.closing(owner):
            worker.touch()
            assert not worker.is_backed(0, 1)
            owner.reserve(ranges, (), lambda: False)
            assert all(arena.is_backed(each.start, each.stop) for each in ranges for arena in (owner, worker))
            assert not worker.is_backed(0, MIB + 1)
            wait_until(lambda: count_mapped() >= 2 * MIB)
            assert os.fstat(owner.fd).st_blocks * 512 <= 4 * MIB
        assert not worker.is_backed(2 * MIB, 3 * MIB)


def test_large_store_is_unmapped_in_pieces_on_another_thread(monkeypatch):
    pieces = []
    monkeypatch.setattr(arenas, "drop_page_tables", lambda part: pieces.append((threading.get_ident(), part.ctypes.data)))
    arena = arenas.create_sparse_arena(1 << 30, None)
    addresses = set(range(arena.array.ctypes.data, arena.array.ctypes.data + arena.size, 64 * MIB))
    arena.close()
    wait_until(lambda: addresses <= {address for _, address in pieces})
    assert threading.get_ident() not in {thread for thread, _ in pieces}


def test_put_that_exceeds_a_stopped_store_names_the_cause_of_its_timeout(host, start_sidecar):
    host.total = 4 * MIB
    sidecar = start_sidecar(store_bytes="64MiB")
    with Client(SPEC, sidecar.path) as client:
        put(client, 0, MIB)
        wait_until(lambda: list_warnings(sidecar))
        num_tokens = 8 * MIB // BLOCK_BYTES * SPEC.block_tokens
        with pytest.raises(DeadlineExceededError, match="have memory"):
            client.put([1] * num_tokens, random_kv(num_tokens, seed=1), timeout=2)


def test_store_with_too_many_blocks_names_its_size(host, start_sidecar):
    spec = replace(SPEC, layers=1, heads=1, head_dim=1, block_tokens=1)
    with Client(spec, start_sidecar(store_bytes="1TiB").path) as client, pytest.raises(ConfigError, match="--store-bytes"):
        client.lookup([0])
