"""The messages of LinkService. Their fields have the names of the records in :mod:`kvferry.common.protocol.links`."""

from __future__ import annotations

from typing import Any

from msgspec import to_builtins

from kvferry.common.protocol.links import (
    MAX_ORDERS,
    AvoidedRail,
    CloseProbe,
    LinkReport,
    PortActivity,
    PortLoad,
    Probe,
    ProbeGrant,
    ProbeOrder,
    RailTraffic,
    ReportLinks,
    SentTransfer,
)
from kvferry.control import Empty
from kvferry.proto import links_pb2 as pb
from kvferry.proto.codec import shared
from kvferry.proto.codec.rpc import Rpc, Wire

_SERVICE = "kvferry.v1.LinkService"
_MAX_CHARS = 512
_MAX_NUMBER = 1e15
_MAX_OBSERVATIONS = 1024
_MAX_COUNTERS = 64


def _read_number(value: float, name: str) -> float:
    if not 0 <= value <= _MAX_NUMBER:
        raise ValueError(f"{name} must be between 0 and {_MAX_NUMBER:g}")
    return value


def _limit(values: Any, max_length: int, name: str) -> Any:
    if len(values) > max_length:
        raise ValueError(f"the length of {name} exceeds {max_length}")
    return values


def _read_fields(message: Any) -> dict[str, Any]:
    """Return the fields of a message that has no repeated ones. Raises ValueError if one is out of bounds."""
    fields = {name: getattr(message, name) for name in message.DESCRIPTOR.fields_by_name}
    for name, value in fields.items():
        if isinstance(value, float):
            _read_number(value, name)
        elif isinstance(value, str):
            _limit(value, _MAX_CHARS, name)
        elif isinstance(value, pb.PortLoad):
            fields[name] = PortLoad(**_read_fields(value)) if message.HasField(name) else None
        elif name == "counters":
            fields[name] = {_limit(key, _MAX_CHARS, name): value[key] for key in _limit(value, _MAX_COUNTERS, name)}
    return fields


def _read_poll(message: pb.ReportLinksRequest) -> ReportLinks:
    return ReportLinks(
        message.after,
        tuple(ProbeOrder(**_read_fields(each)) for each in _limit(message.orders, MAX_ORDERS, "orders")),
        tuple(AvoidedRail(**_read_fields(each)) for each in _limit(message.avoided_rails, MAX_ORDERS, "avoided_rails")),
        _read_number(message.avoid_seconds, "avoid_seconds"),
        message.skips_traffic,
    )


def _read_report(message: pb.ReportLinksResponse) -> LinkReport:
    return LinkReport(
        message.cursor,
        tuple(Probe(**_read_fields(each)) for each in _limit(message.probes, _MAX_OBSERVATIONS, "probes")),
        tuple(SentTransfer(**_read_fields(each)) for each in _limit(message.transfers, _MAX_OBSERVATIONS, "transfers")),
        message.num_pending,
        tuple(RailTraffic(**_read_fields(each)) for each in _limit(message.traffic, _MAX_OBSERVATIONS, "traffic")),
    )


def _read_grant(message: pb.OpenProbeResponse) -> ProbeGrant:
    ports = tuple(_limit(each, _MAX_CHARS, "ports") for each in _limit(message.ports, _MAX_OBSERVATIONS, "ports"))
    return ProbeGrant(
        shared.ADDRESS.read(message.target), shared.ENDPOINT.read(message.endpoint), message.window, message.has_rdma, ports
    )


def _define(method: str, read_request: Any, read_response: Any) -> Rpc[Any, Any]:
    def wire(kind: Any, read: Any) -> Wire[Any]:
        return Wire(kind, lambda value: kind(**to_builtins(value, enc_hook=dict)), read)

    request = getattr(pb, f"{method}Request")
    response = getattr(pb, f"{method}Response")
    return Rpc(_SERVICE, method, wire(request, read_request), wire(response, read_response))


REPORT_LINKS: Rpc[ReportLinks, LinkReport] = _define("ReportLinks", _read_poll, _read_report)
OPEN_PROBE: Rpc[Empty, ProbeGrant] = _define("OpenProbe", lambda _: Empty(), _read_grant)
CLOSE_PROBE: Rpc[CloseProbe, PortActivity] = _define(
    "CloseProbe", lambda message: CloseProbe(**_read_fields(message)), lambda message: PortActivity(**_read_fields(message))
)
