"""Finds the NUMA node of a page."""

from __future__ import annotations

import ctypes
import platform

# The system call number of get_mempolicy, which the C library does not wrap.
_GET_POLICY = {"x86_64": 239, "aarch64": 236, "ppc64le": 260}.get(platform.machine(), -1)
_NODE_OF_ADDRESS = 3  # MPOL_F_NODE | MPOL_F_ADDR


def find_node_of_page(address: int) -> int | None:
    """Return the NUMA node that holds the page at ``address``, or None if the kernel does not say.

    Reading /proc/self/numa_maps instead would visit every page of the process, and block its mmap calls meanwhile.
    """
    node = ctypes.c_int()
    arguments = _GET_POLICY, ctypes.addressof(node), 0, 0, address, _NODE_OF_ADDRESS
    has_failed = ctypes.CDLL(None).syscall(*map(ctypes.c_long, arguments))
    return None if has_failed else node.value
