"""Carries the trace context in gRPC metadata. Calls outside a request, such as heartbeats, are not traced."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import grpc.aio

from kvferry.common import tracing


def add_trace(options: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments of a call, with the current trace context added to their metadata."""
    headers = tracing.get_headers()
    return {**options, "metadata": (*options.get("metadata", ()), *headers.items())} if headers else options


def continue_trace(service: str, method: str, context: grpc.aio.ServicerContext[Any, Any]) -> AbstractContextManager[None]:
    """Open a server span if the caller sent a trace context."""
    if not tracing.is_enabled():
        return tracing.NO_SPAN
    headers = {key: value for key, value in context.invocation_metadata() or () if isinstance(value, str)}
    if "traceparent" not in headers:
        return tracing.NO_SPAN
    return tracing.start_server(
        f"{service}/{method}", headers, {"rpc.system": "grpc", "rpc.service": service, "rpc.method": method}
    )
