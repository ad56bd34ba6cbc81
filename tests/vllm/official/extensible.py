"""Runs vLLM's extensible KV cache over ``mmap`` in place of CUDA. Touching an uncommitted page is fatal here too."""

import ctypes
import mmap

import torch
from vllm.utils import extensible_tensor
from vllm.v1.worker import extensible_kv_cache
from vllm.v1.worker.cpu_worker import CPUWorker

_PROT_NONE = 0
_MAP_FIXED = 0x10
_GRANULE_BYTES = 2 << 20

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
_libc.mmap.restype = ctypes.c_ssize_t
_libc.munmap.argtypes = ctypes.c_void_p, ctypes.c_size_t


def _map_zeros(size, protection, address=None):
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | (0 if address is None else _MAP_FIXED)
    if (mapped := _libc.mmap(address, size, protection, flags, -1, 0)) == -1:
        raise OSError(ctypes.get_errno(), f"cannot map {size} bytes")
    return mapped


class MmapDriver:
    """Implements vLLM's ``VmmDriver``. Anonymous memory needs no handles."""

    dlpack_device_type = 1  # kDLCPU
    ensure_context = create = set_access = release = staticmethod(lambda *_: 0)

    def uint8_tensor(self, *_):
        """Return None, so that vLLM wraps the memory through DLPack."""

    def granularity(self, *_):
        return _GRANULE_BYTES

    def reserve(self, size):
        return _map_zeros(size, _PROT_NONE)

    def free_reserved(self, address, size):
        _libc.munmap(address, size)

    def map(self, address, size, _):
        _map_zeros(size, mmap.PROT_READ | mmap.PROT_WRITE, address)

    def unmap(self, address, size):
        _map_zeros(size, _PROT_NONE, address)


class HostTensor(extensible_tensor.ExtensibleTensor):
    device = torch.device("cpu")

    def __init__(self, size, device, **options):
        super().__init__(size, torch.device("cuda", 0), **options)  # The base class checks the type and keeps only the index.


class ExtensibleWorker(CPUWorker):
    def init_device(self):
        extensible_tensor.get_vmm_driver = MmapDriver
        extensible_kv_cache.ExtensibleTensor = HostTensor
        accelerator = torch.accelerator
        accelerator.current_device_index = accelerator.memory_reserved = accelerator.memory_allocated = lambda: 0
        super().init_device()

    def extensible_kv_cache_unsupported_reason(self):
        return None

    def compile_or_warm_up_model(self):
        """Commit fewer blocks than were reserved, as a GPU does once it has measured its free memory."""
        num_blocks = self.model_runner.extensible_kv_cache.capacity_blocks
        return super().compile_or_warm_up_model()._replace(num_kv_blocks=num_blocks - num_blocks // 8)
