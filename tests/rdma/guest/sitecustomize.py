"""Lets vLLM start under User-Mode Linux. Python imports this module at start-up if its folder is on the path."""

import ctypes
import mmap
import sys

HEAP_BYTES = 768 << 20
MADV_POPULATE_WRITE = 23


def populate_heap():
    """Back the heap with consecutive pages. It stays that way only with ``GUEST_VARIABLES`` and ``PYTHONMALLOC=malloc``.

    The host needs a mapping for each run of consecutive guest pages, and pages that are faulted in one by one form no runs.
    At the host's ``vm.max_map_count``, by default about 256 MiB of those, the process hangs or is killed without a message.
    """
    libc = ctypes.CDLL(None)
    libc.malloc.restype = ctypes.c_void_p
    address = libc.malloc(ctypes.c_size_t(HEAP_BYTES))
    libc.madvise(ctypes.c_void_p(address - address % mmap.PAGESIZE), ctypes.c_size_t(HEAP_BYTES), MADV_POPULATE_WRITE)
    libc.free(ctypes.c_void_p(address))


def assume_one_memory_node():
    """A kernel without cpusets lists no memory nodes, and vLLM needs one."""
    from vllm.utils import cpu_resource_utils

    cpu_resource_utils.get_memory_affinity = lambda *_: [0]


if any(argument.endswith(("engine_process", "vllm.model_executor.models.registry")) for argument in sys.orig_argv):
    populate_heap()
    assume_one_memory_node()
