"""Finds the NUMA nodes that a pool may use, and makes a thread allocate on one of them.

Docker's default seccomp profile denies the memory policy calls to a container without CAP_SYS_NICE. A thread that runs on a
node's CPUs gets that node's pages anyway, so this module sets both the memory policy and the CPU affinity.
"""

from __future__ import annotations

import ctypes
import logging
import os
import platform
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

log = logging.getLogger(__name__)

_MPOL_DEFAULT = 0
_MPOL_PREFERRED = 1
# The system call numbers of get_mempolicy and set_mempolicy, which the C library does not wrap.
_GET_POLICY, _SET_POLICY = {"x86_64": (239, 238), "aarch64": (236, 237), "ppc64le": (260, 261)}.get(platform.machine(), (-1, -1))
_WORD_BITS = 8 * ctypes.sizeof(ctypes.c_ulong)
_libc = ctypes.CDLL(None, use_errno=True)


class NumaNode(NamedTuple):
    number: int
    cpus: frozenset[int]


class NodeParts(tuple[NumaNode, ...]):
    """A tuple of NUMA nodes that asks for a pool's memory to be split into equal contiguous parts, one per entry.

    A plain tuple of nodes instead asks for the memory to be interleaved among them in small stripes.
    """

    __slots__ = ()


def list_nodes(root: Path = Path("/")) -> list[NumaNode]:
    """Return the nodes whose memory the cgroup allows, or nothing if the operator has given this thread a memory policy.

    Nodes without CPUs are omitted. They are CXL memory, or on Grace Hopper and Grace Blackwell the memory of the GPUs.
    """
    mode = ctypes.c_int(_MPOL_DEFAULT)
    _call(_GET_POLICY, ctypes.addressof(mode), 0, 0, 0, 0)
    if mode.value != _MPOL_DEFAULT:
        return []
    folder = root / "sys/devices/system/node"
    try:
        numbers = _parse_list((folder / "has_memory").read_text())
        for line in (root / "proc/self/status").read_text().splitlines():
            if line.startswith("Mems_allowed_list:"):
                numbers &= _parse_list(line.partition(":")[2])
        nodes = [NumaNode(each, _parse_list((folder / f"node{each}/cpulist").read_text())) for each in sorted(numbers)]
    except (OSError, ValueError) as error:
        log.debug("cannot read the NUMA topology: %s", error)
        return []
    return [node for node in nodes if node.cpus]


def choose_nodes(nodes: Sequence[NumaNode], gpu_node: int | None, *, is_shared: bool) -> tuple[NumaNode, ...]:
    """Return the nodes over which to spread a pool, or nothing to leave that to the kernel.

    A pool that several ranks share gets all ``nodes``. Any other gets the node of its GPU, if that is among them.
    """
    if len(nodes) < 2:
        return ()
    return tuple(node for node in nodes if is_shared or node.number == gpu_node)


def assign_parts(nodes: Sequence[NumaNode], rank_nodes: Sequence[NumaNode | None]) -> tuple[NumaNode, ...]:
    """Return the NUMA node for each rank's part of a shared pool. ``rank_nodes`` has each rank's GPU's node, or None if unknown.

    Unknown nodes are guessed by assuming that the GPUs are divided evenly among ``nodes``, in order, as on most hosts. If a known
    rank contradicts that, the pool is interleaved over all ``nodes`` instead.
    """
    if None not in rank_nodes:
        return NodeParts(node for node in rank_nodes if node is not None)
    usual = NodeParts(nodes[rank * len(nodes) // len(rank_nodes)] for rank in range(len(rank_nodes)))
    is_usual = all(known in (None, guess) for known, guess in zip(rank_nodes, usual, strict=True))
    return usual if is_usual else tuple(nodes)


def prefer_node(node: NumaNode) -> None:
    """Make the calling thread take pages from ``node``, and from other nodes once that one is full."""
    if cpus := node.cpus & os.sched_getaffinity(0):
        with suppress(OSError):
            os.sched_setaffinity(0, cpus)
    mask = (ctypes.c_ulong * (node.number // _WORD_BITS + 1))()
    mask[-1] = 1 << node.number % _WORD_BITS
    # set_mempolicy ignores the last bit of the node mask, so its length is given as one more.
    _call(_SET_POLICY, _MPOL_PREFERRED, ctypes.addressof(mask), len(mask) * _WORD_BITS + 1)


def reset_memory_policy() -> None:
    """Give the calling thread, and the processes that it starts, the kernel's default memory policy."""
    _call(_SET_POLICY, _MPOL_DEFAULT, 0, 0)


def _call(number: int, *arguments: int) -> None:
    if _libc.syscall(*map(ctypes.c_long, (number, *arguments))):
        log.debug("cannot use NUMA memory policies: %s", os.strerror(ctypes.get_errno()))


def _parse_list(text: str) -> frozenset[int]:
    """Parse one of the kernel's lists, such as ``0-3,8``."""
    bounds = [part.split("-") for part in text.strip().split(",") if part]
    return frozenset(number for each in bounds for number in range(int(each[0]), int(each[-1]) + 1))
