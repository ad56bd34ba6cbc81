"""Registers and deregisters memory without holding the GIL.

pyverbs holds it while the kernel pins or releases every page, which takes seconds for a large pool. No other thread would run,
and the sidecar's directory entry would expire. So pyverbs registers a single byte, and its ``ibv_mr`` is then replaced with one
that ctypes has registered. The result is still a pyverbs MR, which memory windows bind to and which closes with its domain.
"""

from __future__ import annotations

import ctypes
import functools
import threading
from collections.abc import Callable
from ctypes import POINTER, c_void_p
from typing import Any

from kvferry.transfer.verbs.constants import IBV_ACCESS_LOCAL_WRITE
from kvferry.transfer.verbs.libibverbs import objects
from kvferry.transfer.verbs.libibverbs.abi import IbvMr, load_library

_FIELDS = range(5, 8)
"""The offsets, in pointer-sized words, at which a pyverbs MR object may keep its ``ibv_mr`` pointer.

This module replaces that pointer, so that it can register memory without the GIL. To find it, it dereferences each candidate
until it reaches a struct with the MR's lkey and rkey. Like kvferry's C++ code, it assumes that the earlier candidates are
pointers too.
"""
_SCRATCH = ctypes.create_string_buffer(1)


def register_memory(pd: Any, address: int, nbytes: int, access: int) -> Any:
    """Register ``nbytes`` of host memory at ``address`` without holding the GIL, and return a pyverbs-compatible MR."""
    register = load_library().ibv_reg_mr_iova2
    return _register(pd, address, lambda domain: register(domain, address, nbytes, address, access))


def register_dma_buf(pd: Any, fd: int, offset: int, nbytes: int, access: int) -> Any:
    """Register ``nbytes`` at ``offset`` in the dma-buf ``fd`` without holding the GIL, and return a pyverbs-compatible MR.

    Unlike pyverbs' ``DmaBufMR``, the result gives the CPU no access to the memory.
    """
    register = load_library().ibv_reg_dmabuf_mr
    return _register(pd, ctypes.addressof(_SCRATCH), lambda domain: register(domain, offset, nbytes, offset, fd, access))


def _register(pd: Any, address: int, register: Callable[[int], int | None]) -> Any:
    return objects.Region(pd, register) if isinstance(pd, objects.PD) else _define_region()(pd, address, register)


@functools.cache
def _define_region() -> Any:
    from pyverbs.mr import MR
    from pyverbs.pyverbs_error import PyverbsRDMAError

    deregister = load_library().ibv_dereg_mr

    class Region(MR):  # type: ignore[misc]
        # This class-level default is needed because pyverbs calls close() once more after the instance's attributes are gone.
        _lock = threading.RLock()
        _field: c_void_p | None = None

        def __init__(self, pd: Any, address: int, register: Callable[[int], int | None]) -> None:
            # Closing the protection domain waits on this lock until a registration in progress has returned.
            self._lock = threading.RLock()
            with self._lock:
                super().__init__(pd, 1, IBV_ACCESS_LOCAL_WRITE, address=address)
                try:
                    field = _find_field(self)
                    placeholder = field.value
                    if not (registered := register(_read_mr(field).pd)):
                        raise PyverbsRDMAError("Failed to register an MR", ctypes.get_errno())
                except BaseException:
                    super().close()
                    raise
                field.value = registered
                self._field = field
                deregister(placeholder)

        @property
        def pointer(self) -> int | None:
            """The address of the ``ibv_mr``, which the native core also reads."""
            return None if self._field is None else self._field.value

        def close(self) -> None:
            with self._lock:
                if self._field is not None and self._field.value:
                    if error := deregister(self._field):
                        raise PyverbsRDMAError("Failed to deregister an MR", error)
                    self._field.value = None

        __del__ = close

    return Region


def _find_field(mr: Any) -> c_void_p:
    """Return a writable view of the ``ibv_mr`` pointer in a pyverbs MR."""
    for index in _FIELDS:
        field = c_void_p.from_address(id(mr) + index * ctypes.sizeof(c_void_p))
        if field.value and (_read_mr(field).lkey, _read_mr(field).rkey, _read_mr(field).length) == (mr.lkey, mr.rkey, 1):
            return field
    raise TypeError("unsupported pyverbs version: cannot locate the libibverbs pointer in its objects")


def _read_mr(field: c_void_p) -> IbvMr:
    return ctypes.cast(field, POINTER(IbvMr)).contents
