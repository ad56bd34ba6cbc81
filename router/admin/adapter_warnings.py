"""Describes the adapters that the routers cannot bring in line with the operator's calls. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvferry.common.redact import redact
from kvferry.common.values import format_count
from kvferry.proto import admin_pb2 as pb
from kvferry.router.backends.proxy.adapters.plan import FailedRepair

_MAX_WARNINGS = 16


def list_adapter_warnings(failures: Iterable[FailedRepair]) -> Iterator[pb.ClusterWarning]:
    """Warn once for each adapter, because one cause often affects every new instance."""
    by_adapter: dict[str, list[FailedRepair]] = {}
    for failure in failures:
        by_adapter.setdefault(failure.order.name, []).append(failure)
    for name in sorted(by_adapter)[:_MAX_WARNINGS]:
        first, *others = by_adapter[name]
        verb = "load" if first.order.is_loaded else "unload"
        more = f" and {format_count(len(others), 'other instance')}" if others else ""
        message = f"{first.instance}{more} cannot {verb} the adapter {name!r}, and the router keeps trying: {redact(first.why)}"
        yield pb.ClusterWarning(severity="warning", instance=first.instance, model=first.order.model, message=message)
    if len(by_adapter) > _MAX_WARNINGS:
        more = format_count(len(by_adapter) - _MAX_WARNINGS, "more adapter")
        yield pb.ClusterWarning(severity="warning", message=f"The router's log names {more} that it cannot load or unload.")
