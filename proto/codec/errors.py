"""Converts errors to and from google.rpc.Status. :data:`CODES` maps each reason to its gRPC code."""

from __future__ import annotations

import re
from dataclasses import replace

import grpc
from google.protobuf import any_pb2
from google.rpc import status_pb2  # type: ignore[import-untyped]
from grpc_status import rpc_status

from kvferry.errors import (
    CancelledByCallerError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    PeerUnavailableError,
    ProtocolError,
    Reason,
    Where,
)
from kvferry.proto import types_pb2
from kvferry.proto.codec.shared import read_error, write_error

# Limit per text field, which may quote caller input. A status repeats each three times, and clients reject more than 8 KiB.
_MAX_TEXT_BYTES = 512
# A gRPC server sends no TLS alert, so a client that it rejects sees only a connection that closes before it is ready.
_HANDSHAKE_FAILURE = re.compile(
    r"failed to connect.* ipv[46]:.*(handshake failed|closed|reset|broken pipe|verification)", re.IGNORECASE
)
_HANDSHAKE_HINT = (
    "Both sides need a current certificate from the same CA, so give each the fleet's KVFERRY_TOKEN or --mtls-dir. On a trusted "
    "network, set KVFERRY_INSECURE=1 on both instead. A router that loses its state directory creates another CA. The peer logs "
    "the reason."
)

CODES: dict[Reason, grpc.StatusCode] = {
    Reason.INVALID_REQUEST: grpc.StatusCode.INVALID_ARGUMENT,
    Reason.CONTEXT_LENGTH: grpc.StatusCode.INVALID_ARGUMENT,
    Reason.UNKNOWN_MODEL: grpc.StatusCode.NOT_FOUND,
    Reason.NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    Reason.UNAUTHENTICATED: grpc.StatusCode.UNAUTHENTICATED,
    Reason.CONFIG: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.PERMISSION_DENIED: grpc.StatusCode.PERMISSION_DENIED,
    Reason.MODEL_FILES: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.PEER_UNAVAILABLE: grpc.StatusCode.UNAVAILABLE,
    Reason.WRONG_ROLE: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.VERSION_MISMATCH: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.LAYOUT_MISMATCH: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.FINGERPRINT_MISMATCH: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.CHECKSUM_MISMATCH: grpc.StatusCode.DATA_LOSS,
    Reason.PROTOCOL: grpc.StatusCode.INVALID_ARGUMENT,
    Reason.OUT_OF_BLOCKS: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.OVERLOADED: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.NO_WORKERS: grpc.StatusCode.UNAVAILABLE,
    Reason.MEMORY_UNAVAILABLE: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.STALE_GRANT: grpc.StatusCode.ABORTED,
    Reason.DEADLINE_EXCEEDED: grpc.StatusCode.DEADLINE_EXCEEDED,
    Reason.CANCELLED: grpc.StatusCode.CANCELLED,
    Reason.INTERNAL: grpc.StatusCode.INTERNAL,
}


class _Status(grpc.Status):
    """Adapts a google.rpc.Status to the type that ``abort_with_status`` requires."""

    def __init__(self, code: grpc.StatusCode, details: str, packed: bytes) -> None:
        self.code = code
        self.details = details
        self.trailing_metadata = (("grpc-status-details-bin", packed),)


def to_status(error: KvferryError) -> grpc.Status:
    """Encode ``error`` as a status, truncating long texts. :func:`from_rpc_error` is the inverse."""
    error = _truncate_error(error)
    code = CODES[error.reason]
    detail = any_pb2.Any()
    detail.Pack(write_error(error))
    status = status_pb2.Status(code=code.value[0], message=str(error), details=[detail])
    return _Status(code, str(error), status.SerializeToString())


def _truncate_error(error: KvferryError) -> KvferryError:
    where = replace(error.where, peer=_truncate(error.where.peer or "") or None)
    field = _truncate(error.field or "") or None
    return type(error)(_truncate(error.what), where=where, why=_truncate(error.why), hint=_truncate(error.hint), field=field)


def _truncate(text: str) -> str:
    data = text.encode(errors="replace")
    return text if len(data) <= _MAX_TEXT_BYTES else data[:_MAX_TEXT_BYTES].decode(errors="ignore") + "…"


def from_rpc_error(error: grpc.aio.AioRpcError, method: str, where: Where) -> KvferryError:
    """Return the error that the peer raised, or one derived from the gRPC status code if it sent none."""
    status = rpc_status.from_call(error)  # type: ignore[arg-type]  # The error has the methods of a Call.
    for detail in status.details if status is not None else ():
        message = types_pb2.ErrorDetail()
        if detail.Unpack(message):
            try:
                return read_error(message)
            except ValueError as unreadable:
                return ProtocolError(f"{method} failed with an unreadable error", where=where, why=str(unreadable))
    return _from_code(error, method, where)


def _from_code(error: grpc.aio.AioRpcError, method: str, where: Where) -> KvferryError:
    why = error.details() or error.code().name
    match error.code():
        case grpc.StatusCode.UNAVAILABLE:
            hint = _HANDSHAKE_HINT if _HANDSHAKE_FAILURE.search(why[:_MAX_TEXT_BYTES]) else ""
            return PeerUnavailableError(f"{method} did not reach its peer", where=where, why=why, hint=hint)
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return DeadlineExceededError(f"{method} timed out", where=where, why=why)
        case grpc.StatusCode.CANCELLED:
            return CancelledByCallerError(f"{method} was cancelled", where=where, why=why)
        case grpc.StatusCode.UNIMPLEMENTED | grpc.StatusCode.INVALID_ARGUMENT | grpc.StatusCode.RESOURCE_EXHAUSTED:
            return ProtocolError(
                f"{method} was refused by its peer", where=where, why=why, hint="Check that both run the same kvferry version."
            )
        case code:
            return InternalError(f"{method} failed at its peer", where=where, why=f"{code.name}: {why}")
