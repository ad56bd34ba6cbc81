"""The structures and functions of ``<infiniband/verbs.h>`` that kvferry uses, as ctypes declarations. Their layout is stable.

A structure that libibverbs allocates is declared only as far as kvferry reads it. Fields that start with ``_`` are not used.
"""

from __future__ import annotations

import ctypes
import functools
from ctypes import CFUNCTYPE, POINTER, Structure, c_char, c_int, c_size_t, c_uint8, c_uint16, c_uint32, c_uint64, c_void_p
from typing import Any


def _declare(kind: Any, names: str) -> list[tuple[str, Any]]:
    return [(name, kind) for name in names.split()]


class IbvDevice(Structure):
    """``ibv_device``. ``dev_name`` is that of its character device, such as ``uverbs0``."""

    _fields_ = (("_0", c_void_p * 2), ("_1", c_int * 2), *_declare(c_char * 64, "name dev_name"), ("_2", c_char * 512))


class IbvContext(Structure):
    """``ibv_context`` with the provider's operations, which the header's inline functions call."""

    _fields_ = (
        ("_0", c_void_p * 8),
        ("alloc_mw", CFUNCTYPE(c_void_p, c_void_p, c_int, use_errno=True)),
        ("_1", c_void_p),
        ("dealloc_mw", CFUNCTYPE(c_int, c_void_p)),
        ("_2", c_void_p),
        ("poll_cq", CFUNCTYPE(c_int, c_void_p, c_int, c_void_p)),
        ("_3", c_void_p * 13),
        ("post_send", CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p)),
        ("_4", c_void_p * 6),
        *_declare(c_int, "_5 async_fd"),
    )


class IbvDeviceAttr(Structure):
    _fields_ = (
        ("_0", c_uint64 * 10),
        *_declare(c_uint64, "max_mr_size page_size_cap"),
        *_declare(c_int, "_1 _2 _3 max_qp max_qp_wr device_cap_flags max_sge _5 max_cq max_cqe max_mr _6"),
        *_declare(c_int, "max_qp_rd_atom _7 _8 max_qp_init_rd_atom _9 _10 _11 _12 max_mw"),
        ("_13", c_int * 12),
    )


class IbvPortAttr(Structure):
    _fields_ = (
        *_declare(c_int, "_0 _1 active_mtu _2 _3 _4 _5 _6"),
        *_declare(c_uint16, "pkey_tbl_len lid"),
        ("_7", c_uint8 * 28),
    )


class IbvMr(Structure):
    _fields_ = (*_declare(c_void_p, "context pd addr"), ("length", c_size_t), *_declare(c_uint32, "handle lkey rkey"))


class IbvMw(Structure):
    _fields_ = (("_0", c_void_p * 2), ("rkey", c_uint32))


class IbvQp(Structure):
    _fields_ = (("_0", c_void_p * 6), *_declare(c_uint32, "_1 qp_num"))


class IbvQpCap(Structure):
    _fields_ = _declare(c_uint32, "max_send_wr max_recv_wr max_send_sge max_recv_sge max_inline_data")


class IbvQpInitAttr(Structure):
    _anonymous_ = ("cap",)
    _fields_ = (*_declare(c_void_p, "_0 send_cq recv_cq _1"), ("cap", IbvQpCap), *_declare(c_int, "qp_type sq_sig_all"))


class IbvGlobalRoute(Structure):
    _fields_ = (("dgid", c_uint64 * 2), ("_0", c_uint32), *_declare(c_uint8, "sgid_index hop_limit traffic_class"))


class IbvAhAttr(Structure):
    _fields_ = (("gr", IbvGlobalRoute), ("dlid", c_uint16), *_declare(c_uint8, "sl _0 _1 is_global port_num"))


class IbvQpAttr(Structure):
    _fields_ = (
        *_declare(c_uint32, "qp_state _0 path_mtu _1 _2 rq_psn sq_psn dest_qp_num qp_access_flags"),
        ("_3", IbvQpCap),
        *_declare(IbvAhAttr, "ah_attr _4"),
        *_declare(c_uint16, "pkey_index _5"),
        *_declare(c_uint8, "_6 _7 max_rd_atomic max_dest_rd_atomic min_rnr_timer port_num timeout retry_cnt rnr_retry _8 _9"),
        ("_10", c_uint32),
    )


class IbvSge(Structure):
    _fields_ = (("addr", c_uint64), *_declare(c_uint32, "length lkey"))


class IbvMwBindInfo(Structure):
    _fields_ = (("mr", c_void_p), *_declare(c_uint64, "addr length"), ("mw_access_flags", c_uint32))


class IbvSendWr(Structure):
    """``ibv_send_wr`` with its unions flattened.

    RDMA reads and writes use ``remote_addr`` and ``remote_key``. A memory window bind uses ``mw``, ``rkey`` and ``bind_info``.
    """

    _fields_ = (
        ("_0", c_uint64 * 2),
        ("sg_list", POINTER(IbvSge)),
        *_declare(c_uint32, "num_sge opcode send_flags imm_data"),
        ("remote_addr", c_uint64),
        ("remote_key", c_uint32),
        ("_1", c_uint64 * 3),
        ("mw", c_void_p),
        ("rkey", c_uint32),
        ("bind_info", IbvMwBindInfo),
    )


class IbvWc(Structure):
    _fields_ = (("_0", c_uint64), ("status", c_int), ("_1", c_uint32 * 9))


_DESTRUCTORS = "close_device dealloc_pd dereg_mr destroy_comp_channel destroy_cq destroy_qp"
_SIGNATURES: dict[str, tuple[Any, ...]] = {  # Each entry has the function's result type, and then its argument types.
    "get_device_list": (POINTER(c_void_p), POINTER(c_int)),
    "free_device_list": (None, c_void_p),
    **dict.fromkeys(("open_device", "alloc_pd", "create_comp_channel"), (c_void_p, c_void_p)),
    "query_device": (c_int, c_void_p, c_void_p),
    "query_port": (c_int, c_void_p, c_uint8, c_void_p),
    "reg_mr_iova2": (c_void_p, c_void_p, c_void_p, c_size_t, c_uint64, c_uint32),
    "reg_dmabuf_mr": (c_void_p, c_void_p, c_uint64, c_size_t, c_uint64, c_int, c_int),
    "create_cq": (c_void_p, c_void_p, c_int, c_void_p, c_void_p, c_int),
    "create_qp": (c_void_p, c_void_p, c_void_p),
    "modify_qp": (c_int, c_void_p, c_void_p, c_int),
    **dict.fromkeys(_DESTRUCTORS.split(), (c_int, c_void_p)),
}


@functools.cache
def load_library() -> ctypes.CDLL:
    """Return libibverbs, whose functions run without the GIL.

    Raises OSError if it cannot be loaded, and AttributeError if it is older than rdma-core 34.
    """
    library = ctypes.CDLL("libibverbs.so.1", use_errno=True)
    for name, (result, *arguments) in _SIGNATURES.items():
        function = getattr(library, f"ibv_{name}")
        function.restype = result
        function.argtypes = arguments
    return library
