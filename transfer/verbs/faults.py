"""Translates failed work completions and verbs calls into typed errors with a likely cause and a hint. Pure (no I/O)."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

from kvferry.errors import (
    CancelledByCallerError,
    ConfigError,
    InternalError,
    KvferryError,
    MemoryUnavailableError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    StaleGrantError,
    Where,
)
from kvferry.types import Path


class WorkStatus(IntEnum):
    """The status of a work completion (``enum ibv_wc_status``)."""

    SUCCESS = 0
    LOC_LEN_ERR = 1
    LOC_QP_OP_ERR = 2
    LOC_EEC_OP_ERR = 3
    LOC_PROT_ERR = 4
    WR_FLUSH_ERR = 5
    MW_BIND_ERR = 6
    BAD_RESP_ERR = 7
    LOC_ACCESS_ERR = 8
    REM_INV_REQ_ERR = 9
    REM_ACCESS_ERR = 10
    REM_OP_ERR = 11
    RETRY_EXC_ERR = 12
    RNR_RETRY_EXC_ERR = 13
    LOC_RDD_VIOL_ERR = 14
    REM_INV_RD_REQ_ERR = 15
    REM_ABORT_ERR = 16
    INV_EECN_ERR = 17
    INV_EEC_STATE_ERR = 18
    FATAL_ERR = 19
    RESP_TIMEOUT_ERR = 20
    GENERAL_ERR = 21
    TM_ERR = 22
    TM_RNDV_INCOMPLETE = 23


class _Cause(NamedTuple):
    error: type[KvferryError]
    why: str
    hint: str


_BUG = "Please report this as a kvferry bug."
_VERSIONS = "Run the same kvferry version on both hosts."
_DEVICE = "Check `dmesg` for device errors and `ibv_devinfo` for the firmware version."
_PEER = "Check whether the peer is stopped or overloaded."
_UNUSED = _Cause(InternalError, "this status applies to a queue type that kvferry does not use", _BUG)

_WORK: dict[WorkStatus, _Cause] = {
    WorkStatus.LOC_LEN_ERR: _Cause(InternalError, "the message exceeds the size limit or the receive buffer", _BUG),
    WorkStatus.LOC_QP_OP_ERR: _Cause(InternalError, "the operation is invalid for this queue pair", _BUG),
    WorkStatus.LOC_EEC_OP_ERR: _UNUSED,
    WorkStatus.LOC_PROT_ERR: _Cause(InternalError, "the local buffer is not registered", _BUG),
    WorkStatus.WR_FLUSH_ERR: _Cause(
        CancelledByCallerError, "the queue pair was closed or an earlier request failed", "See the first error for the cause."
    ),
    WorkStatus.MW_BIND_ERR: _Cause(InternalError, "the memory window cannot be bound to the region", _BUG),
    WorkStatus.BAD_RESP_ERR: _Cause(ProtocolError, "the peer's device sent an invalid response", _DEVICE),
    WorkStatus.LOC_ACCESS_ERR: _Cause(InternalError, "the local region's access flags forbid the incoming operation", _BUG),
    WorkStatus.REM_INV_REQ_ERR: _Cause(ProtocolError, "the peer's device rejected the request as invalid", _VERSIONS),
    WorkStatus.REM_ACCESS_ERR: _Cause(
        StaleGrantError, "the peer denied access to its memory; the grant was revoked or has expired", "Request a new grant."
    ),
    WorkStatus.REM_OP_ERR: _Cause(PeerUnavailableError, "the operation failed on the peer's device", f"On the peer: {_DEVICE}"),
    WorkStatus.RETRY_EXC_ERR: _Cause(
        PeerUnavailableError,
        "no ACK arrived; the peer is down, its GID is unreachable, or packets are being dropped",
        "Check that the peer is running and responds to `ping` from this port's address. If so, compare MTUs and check flow "
        "control (PFC, ECN) with `ethtool -S` and `rdma statistic`.",
    ),
    WorkStatus.RNR_RETRY_EXC_ERR: _Cause(PeerUnavailableError, "the peer did not post a receive buffer in time", _PEER),
    WorkStatus.LOC_RDD_VIOL_ERR: _UNUSED,
    WorkStatus.REM_INV_RD_REQ_ERR: _UNUSED,
    WorkStatus.REM_ABORT_ERR: _Cause(PeerUnavailableError, "the peer's device aborted the operation", f"On the peer: {_DEVICE}"),
    WorkStatus.INV_EECN_ERR: _UNUSED,
    WorkStatus.INV_EEC_STATE_ERR: _UNUSED,
    WorkStatus.FATAL_ERR: _Cause(InternalError, "the device reported a fatal error", _DEVICE),
    WorkStatus.RESP_TIMEOUT_ERR: _Cause(PeerUnavailableError, "the peer's response timed out", _PEER),
    WorkStatus.GENERAL_ERR: _Cause(InternalError, "the device reported an unspecified error", _DEVICE),
    WorkStatus.TM_ERR: _UNUSED,
    WorkStatus.TM_RNDV_INCOMPLETE: _UNUSED,
}

_UNREACHABLE = _Cause(
    ConfigError,
    "there is no route to the peer's GID",
    "Try to `ping` the peer from this port's network interface. Run `kvferry doctor` on both hosts to list their GIDs.",
)
_SET_UP: dict[int, _Cause] = {
    errno.ENOMEM: _Cause(
        MemoryUnavailableError,
        "the locked-memory limit is too low or the device is out of resources",
        "Raise `ulimit -l` (LimitMEMLOCK=infinity for systemd, --ulimit memlock=-1 for Docker, rdma.enabled for Helm). "
        "`rdma resource show` lists the resources in use.",
    ),
    errno.EPERM: _Cause(ConfigError, "the kernel denied the operation", "Grant the IPC_LOCK capability or raise `ulimit -l`."),
    errno.EACCES: _Cause(
        ConfigError,
        "access to the device file was denied or the memory is mapped read-only",
        "Give this user access to /dev/infiniband/uverbs*, and expose those devices to the container.",
    ),
    errno.EFAULT: _Cause(
        ConfigError,
        "the memory is not mapped, or is GPU memory that the device cannot access",
        "GPU memory needs drivers that support dma-buf. `kvferry doctor --gpu` tests them.",
    ),
    errno.EOPNOTSUPP: _Cause(
        ConfigError,
        "the device or its driver does not support the operation",
        "Update the firmware and driver, or use another device or --path tcp.",
    ),
    errno.EMFILE: _Cause(ConfigError, "the open-file limit is reached", "Raise `ulimit -n`."),
    errno.ENODEV: _Cause(ConfigError, "the device was removed", "Check `rdma link show` and `dmesg`."),
    errno.EIO: _Cause(ConfigError, "the device was removed or reset", "Check `rdma link show` and `dmesg`."),
    errno.ENODATA: _Cause(
        ConfigError,
        "the source GID no longer exists, or the peer's address could not be resolved",
        "Check the addresses of the port's interface with `ip address`, and `ping` the peer from it.",
    ),
    errno.EADDRNOTAVAIL: _UNREACHABLE,
    errno.ENETDOWN: _UNREACHABLE,
    errno.EHOSTUNREACH: _UNREACHABLE,
    errno.ENETUNREACH: _UNREACHABLE,
    errno.ETIMEDOUT: _UNREACHABLE,
}


def work_error(status: WorkStatus, where: Where) -> KvferryError:
    """Return the error for a failed work completion. ``status`` must not be SUCCESS."""
    cause = _WORK[status]
    return cause.error(f"an RDMA request failed ({status.name})", where=where, why=cause.why, hint=cause.hint)


def set_up_error(what: str, number: int, where: Where) -> KvferryError:
    """Return the error, with the message ``what``, for a verbs call that failed with the errno ``number``."""
    cause = _SET_UP.get(number, _Cause(InternalError, "the device rejected the arguments or failed", _DEVICE))
    name = errno.errorcode.get(number, str(number))
    return cause.error(what, where=where, why=f"{cause.why} ({name}: {os.strerror(number)})", hint=cause.hint)


@contextlib.contextmanager
def translate_errors(what: str) -> Iterator[None]:
    """Re-raise any exception from RDMA set-up as a KvferryError with the message ``what``. A KvferryError passes unchanged.

    Callers fall back to another path on KvferryError. pyverbs, the providers and sysfs come from the host and can fail with any
    exception type, so all types are translated.
    """
    try:
        yield
    except KvferryError:
        raise
    except Exception as error:
        where = Where(Stage.CONNECT, path=Path.RDMA)
        number = getattr(error, "error_code", None)  # The errno of a PyverbsRDMAError, or -1 if it has none.
        if isinstance(number, int) and number > 0:
            raise set_up_error(what, number, where) from error
        hint = "Check that /dev/infiniband is accessible, and that libibverbs1 and ibverbs-providers have the same version."
        raise ConfigError(what, where=where, why=f"{type(error).__name__}: {error}", hint=hint) from error
