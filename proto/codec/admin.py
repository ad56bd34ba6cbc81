"""The methods of AdminService. Its messages are views for clients, so handlers use them without a second set of types."""

from __future__ import annotations

from typing import Any

from kvferry.proto import admin_pb2
from kvferry.proto.codec.rpc import Rpc, Wire

HTTP_PREFIX = "/admin/api/"

_SERVICE = admin_pb2.DESCRIPTOR.services_by_name["AdminService"]


def _unchanged(name: str) -> Wire[Any]:
    return Wire(getattr(admin_pb2, name), lambda message: message, lambda message: message)


METHODS: dict[str, Rpc[Any, Any]] = {
    each.name: Rpc(
        _SERVICE.full_name,
        each.name,
        _unchanged(each.input_type.name),
        _unchanged(each.output_type.name),
        streams_out=each.server_streaming,
    )
    for each in _SERVICE.methods
}
