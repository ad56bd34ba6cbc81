"""NUMA placement on modelled hosts, and with the real system calls."""

import ctypes
import errno
import os
import platform
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from kvferry.kvstore import arena, populating
from kvferry.kvstore.numa import NumaNode, choose_nodes, list_nodes, prefer_node, reset_memory_policy

TWO_SOCKETS = {0: "0-47,96-143", 1: "48-95,144-191"}
GB200 = {0: "0-71", 1: "72-143", **dict.fromkeys((2, 10, 18, 26), "")}  # The GPUs' memories are nodes too.
MIB = 1 << 20


def model_host(root, cpus, allowed="0-63", has_memory=None):
    folder = root / "sys/devices/system/node"
    for number, text in cpus.items():
        (folder / f"node{number}").mkdir(parents=True)
        (folder / f"node{number}/cpulist").write_text(f"{text}\n")
    (folder / "has_memory").write_text(has_memory or ",".join(map(str, cpus)))
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/self/status").write_text(f"Name:\tkvferry\nMems_allowed:\tff\nMems_allowed_list:\t{allowed}\n")
    return list_nodes(root)


def read_policy():
    """Return the calling thread's memory policy, as the kernel shows it."""
    return Path("/proc/thread-self/numa_maps").read_text().split()[1]


def on_new_thread(function):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()


def require_policies():
    """Return a real node. Skips if this kernel or container has no memory policies."""
    if not (nodes := list_nodes()) or on_new_thread(lambda: prefer_node(nodes[0]) or read_policy()) == "default":
        pytest.skip("needs NUMA memory policies")
    return nodes[0]


@pytest.mark.parametrize(
    ("host", "gpu_node", "own", "shared"),
    [
        ((TWO_SOCKETS,), 1, [1], [0, 1]),
        ((TWO_SOCKETS,), None, [], [0, 1]),
        ((GB200,), 0, [0], [0, 1]),
        (({0: "0-7"},), 0, [], []),
        ((TWO_SOCKETS, "0"), 1, [], []),
        (({0: "0", 1: "1", 2: "2", 3: "3"}, "1-3"), 0, [], [1, 2, 3]),
        (({0: "0", 1: "1", 2: "2", 3: "3"}, "0-3", "0,2"), 1, [], [0, 2]),
    ],
)
def test_pools_are_placed_only_on_allowed_numa_nodes_that_have_cpus_and_memory(tmp_path, host, gpu_node, own, shared):
    nodes = model_host(tmp_path, *host)
    chosen = [[node.number for node in choose_nodes(nodes, gpu_node, is_shared=each)] for each in (False, True)]
    assert chosen == [own, shared]


def test_numa_nodes_are_read_from_sysfs_and_are_empty_if_it_lacks_them(tmp_path):
    assert list_nodes(tmp_path) == []
    assert model_host(tmp_path, TWO_SOCKETS)[1] == (1, {*range(48, 96), *range(144, 192)})


def test_memory_chunks_alternate_between_numa_nodes_and_are_populated_in_parallel(monkeypatch):
    nodes = [NumaNode(each, frozenset()) for each in (0, 2, 3)]
    local = threading.local()
    placed = {}
    together = threading.Barrier(3)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0})
    monkeypatch.setattr(populating, "prefer_node", lambda node: setattr(local, "node", node.number))

    def fill(chunk):
        together.wait(60)
        placed[chunk] = local.node

    populating.fill_in_parallel(range(9), fill, nodes)
    assert [placed[chunk] for chunk in range(9)] == [0, 2, 3] * 3


def test_arena_is_allocated_on_its_numa_node_without_changing_the_callers_policy(monkeypatch):
    node = require_policies()
    seen = set()
    allocate = os.posix_fallocate
    node = node._replace(cpus=frozenset({max(node.cpus & os.sched_getaffinity(0))}))
    monkeypatch.setattr(arena, "_CHUNK_BYTES", MIB)
    monkeypatch.setattr(
        os, "posix_fallocate", lambda *call: (seen.add((read_policy(), frozenset(os.sched_getaffinity(0)))), allocate(*call))
    )
    cpus = os.sched_getaffinity(0)
    progress = []
    with closing(arena.create_arena(5 * MIB, None, huge_pages=False, nodes=[node], on_progress=progress.append)) as created:
        assert os.fstat(created.fd).st_blocks * 512 == 5 * MIB
    assert seen == {(f"prefer:{node.number}", node.cpus)}
    assert progress == [each * MIB for each in range(1, 6)]
    assert (read_policy(), os.sched_getaffinity(0)) == ("default", cpus)


def test_arena_is_allocated_even_if_the_kernel_refuses_its_numa_node():
    with closing(arena.create_arena(MIB, None, nodes=[NumaNode(1000, frozenset({100_000}))])) as created:
        assert os.fstat(created.fd).st_blocks * 512 >= MIB


def test_numa_placement_is_disabled_while_an_inherited_memory_policy_is_set():
    node = require_policies()

    def run():
        prefer_node(node)
        found = list_nodes()
        reset_memory_policy()
        return found, read_policy(), list_nodes()[0]

    assert on_new_thread(run) == ([], "default", node)


def deny_policy_calls():
    """Install a seccomp filter that fails them with EPERM, as Docker's default profile does."""
    load = 0x20
    jump_if_equal = 0x15
    finish = 0x06
    allow = 0x7FFF0000
    fail = 0x50000 | errno.EPERM
    steps = [(load, 0, 0, 0), (jump_if_equal, 2, 0, 238), (jump_if_equal, 1, 0, 239), (finish, 0, 0, allow), (finish, 0, 0, fail)]
    words = (ctypes.c_uint64 * len(steps))(*(code | true << 16 | false << 24 | value << 32 for code, true, false, value in steps))
    program = (ctypes.c_uint64 * 2)(len(steps), ctypes.addressof(words))
    libc = ctypes.CDLL(None)
    assert libc.prctl(38, 1, 0, 0, 0) == libc.prctl(22, 2, program, 0, 0) == 0


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the filter has the system call numbers of x86-64")
def test_numa_placement_uses_cpu_affinity_if_memory_policy_calls_are_denied():
    node = require_policies()
    cpu = max(node.cpus & os.sched_getaffinity(0))

    def run():  # The filter ends with this thread.
        deny_policy_calls()
        reset_memory_policy()
        found = list_nodes()[0]
        prefer_node(found._replace(cpus=frozenset({cpu})))
        with closing(arena.create_arena(MIB, None, nodes=[found])) as created:
            return found, read_policy(), os.sched_getaffinity(0), created.size >= MIB

    assert on_new_thread(run) == (node, "default", {cpu}, True)


BOUND_RANK = """
import ctypes, os, sys
from pathlib import Path
from kvferry.kvstore import numa
from kvferry.workers.session.managed import ManagedSidecar
from kvferry.workers.session.managed_options import EngineFacts

mask = ctypes.c_ulong(1 << int(sys.argv[2]))
numa._call(numa._SET_POLICY, 2, ctypes.addressof(mask), 65)  # numactl --membind
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
sidecar = ManagedSidecar({"pool_bytes": "1MiB"}, Path(sys.argv[1]), EngineFacts("127.0.0.1"), is_owner=True, is_temporary=False)
for pid in (os.getpid(), sidecar._sidecar._process.pid):
    print(Path(f"/proc/{pid}/numa_maps").read_text().split()[1], len(os.sched_getaffinity(pid)))
sidecar.close()
"""


@pytest.mark.slow
def test_managed_sidecar_has_neither_the_memory_policy_nor_the_cpus_of_its_rank(tmp_path):
    number = require_policies().number
    output = subprocess.check_output([sys.executable, "-c", BOUND_RANK, tmp_path / "s", str(number)], text=True, timeout=120)
    assert output.split() == [f"bind:{number}", "1", "default", str(len(os.sched_getaffinity(0)))]
