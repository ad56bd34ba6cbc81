"""OpenTelemetry spans and W3C Trace Context propagation, configured by the standard ``OTEL_*`` variables.

Until :func:`set_up` finds an exporter configured, the SDK is not imported and every function returns immediately. Spans record
the type of an error but never its message, which may quote a prompt.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import secrets
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Literal, TypeVar

from kvferry.common import logs
from kvferry.common.version import read_version
from kvferry.errors import KvferryError

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SpanExporter
    from opentelemetry.trace import Span, Tracer

log = logging.getLogger(__name__)

T = TypeVar("T")

NO_SPAN: AbstractContextManager[None] = contextlib.nullcontext()
# An unreachable collector must not delay the exit for longer than this.
_FLUSH_SECONDS = 2.0
_MAX_REMEMBERED = 16_384

_tracer: Tracer | None = None
_own_provider: TracerProvider | None = None
# kvferry's current span is kept apart from OpenTelemetry's current span, so that an engine's start-up span cannot become the
# parent of background calls.
_current: ContextVar[Span | None] = ContextVar("span", default=None)
_remembered: OrderedDict[str, Mapping[str, str]] = OrderedDict()


def set_up(service: str, instance: str = "") -> None:
    """Enable tracing if the environment asks for it. A missing SDK or an invalid setting only logs a warning.

    A provider that the process already has, such as vLLM's, is reused. Otherwise ``service`` and ``instance`` are the defaults
    for ``service.name`` and ``service.instance.id``.
    """
    global _tracer, _own_provider  # noqa: PLW0603 - tracing is process-wide, like logging
    exporters = _read_variable("OTEL_TRACES_EXPORTER") or ("otlp" if _read_otlp_variable("ENDPOINT") else "none")
    if _tracer is not None or exporters == "none" or _read_variable("OTEL_SDK_DISABLED") == "true":
        return
    try:
        from opentelemetry import trace

        provider = trace.get_tracer_provider()
        if isinstance(provider, trace.ProxyTracerProvider):
            provider = _own_provider = _create_provider(service, instance, exporters)
            atexit.register(flush)
        _tracer = _use_system_random(provider.get_tracer("kvferry", read_version()))
        logs.add_context(_get_ids)
    except ImportError as error:
        log.warning("tracing is disabled: %s. Install the SDK with: pip install 'kvferry[otel]'", error)
    except (ValueError, OSError) as error:
        log.warning("tracing is disabled because an OTEL_* variable is invalid: %s", error)


def is_enabled() -> bool:
    return _tracer is not None


def flush() -> None:
    """Export the finished spans before the process exits, waiting at most 2 s."""
    if _own_provider is not None:
        thread = threading.Thread(target=_own_provider.force_flush, name="kvferry-spans", daemon=True)
        with contextlib.suppress(RuntimeError):  # Some Python versions start no threads in exit handlers.
            thread.start()
            thread.join(_FLUSH_SECONDS)


def start_server(name: str, headers: Mapping[str, str], attributes: Mapping[str, str]) -> AbstractContextManager[None]:
    """Open the span of an incoming request. It starts a new trace unless ``headers`` has a valid ``traceparent``."""
    return NO_SPAN if _tracer is None else _record(_tracer, name, "SERVER", _parse_parent(headers), attributes)


def start_child(name: str, *, is_call: bool = True) -> AbstractContextManager[None]:
    """Open a child of the current span, if there is one. ``is_call`` marks it as a call to another process."""
    if _tracer is None or (parent := _current.get()) is None:
        return NO_SPAN
    return _record(_tracer, name, "CLIENT" if is_call else "INTERNAL", parent, {})


def remember(request: str, headers: Mapping[str, str]) -> None:
    """Keep a request's trace context for :func:`resume` on other threads. The oldest of 16,384 is dropped."""
    if _tracer is not None and headers:
        _remembered[request] = headers
        if len(_remembered) > _MAX_REMEMBERED:
            _remembered.popitem(last=False)


def resume(request: str) -> AbstractContextManager[None]:
    """Make the span that was remembered for ``request`` current, if there is one."""
    return continue_from(_remembered.get(request))


async def run_resumed(name: str, request: str, work: Awaitable[T]) -> T:
    """Await ``work`` in a child of the span that was remembered for ``request``."""
    with resume(request), start_child(name):
        annotate(request=request)
        return await work


class OpenSpan:
    """A span that is not tied to a task, and may end on any thread. ``headers`` make it the parent of other processes' spans."""

    def __init__(self, span: Span) -> None:
        self.span = span
        with _activate(span):
            self.headers = get_headers()

    def end(self, error: Exception | None, **fields: object) -> None:
        with _activate(self.span):
            annotate(**fields)
            if error is not None:
                mark_failed(error)
        self.span.end()


def open_span(name: str, request: str) -> OpenSpan | None:
    """Open a child of the span that was remembered for ``request``, if there is one."""
    return _start_detached(name, _remembered.get(request), 0.0)


@contextlib.contextmanager
def record_span(name: str, headers: Mapping[str, str] | None, seconds: float, error: Exception | None) -> Iterator[None]:
    """Record, under the parent in ``headers``, work that took the last ``seconds``. The span is current inside the context."""
    span = _start_detached(name, headers, seconds)
    with NO_SPAN if span is None else _activate(span.span):
        yield
    if span is not None:
        span.end(error)


def continue_from(headers: Mapping[str, str] | None) -> AbstractContextManager[None]:
    """Make the span in ``headers`` current, if there is one."""
    if _tracer is None or not headers:
        return NO_SPAN
    parent = _parse_parent(headers)
    return _activate(parent) if parent.get_span_context().is_valid else NO_SPAN


def _start_detached(name: str, headers: Mapping[str, str] | None, seconds_ago: float) -> OpenSpan | None:
    if _tracer is None or not headers or not (parent := _parse_parent(headers)).get_span_context().is_valid:
        return None
    from opentelemetry.trace import set_span_in_context

    return OpenSpan(_tracer.start_span(name, set_span_in_context(parent), start_time=time.time_ns() - int(seconds_ago * 1e9)))


def annotate(**fields: object) -> None:
    """Set ``kvferry.NAME`` attributes on the current span, omitting None values. Never pass prompts or error messages."""
    if (span := _current.get()) is not None and span.is_recording():
        for name, value in fields.items():
            if value is not None:
                span.set_attribute(f"kvferry.{name}", value if isinstance(value, (int, float)) else str(value))


def mark_failed(error: Exception | str) -> None:
    """Give the current span the error status, and an ``error.type`` from an exception or an error reason."""
    if (span := _current.get()) is not None and span.is_recording():
        from opentelemetry.trace import StatusCode

        if isinstance(error, Exception):
            error = error.reason.value if isinstance(error, KvferryError) else type(error).__name__
        span.set_attribute("error.type", error)
        span.set_status(StatusCode.ERROR)


def get_headers() -> dict[str, str]:
    """Return the ``traceparent`` and ``tracestate`` of the current span, or nothing outside a trace."""
    headers: dict[str, str] = {}
    if (span := _current.get()) is not None:
        from opentelemetry.trace import set_span_in_context
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        TraceContextTextMapPropagator().inject(headers, set_span_in_context(span))
    return headers


def _get_ids() -> dict[str, str]:
    """Return the ``trace_id`` and ``span_id`` of the current span in hex, or nothing outside a trace."""
    if (span := _current.get()) is None:
        return {}
    context = span.get_span_context()
    return {"trace_id": f"{context.trace_id:032x}", "span_id": f"{context.span_id:016x}"}


@contextlib.contextmanager
def _activate(span: Span) -> Iterator[None]:
    previous = _current.get()
    _current.set(span)
    try:
        yield
    finally:  # Set the previous span directly. ContextVar.reset would fail when another task closes an async generator.
        _current.set(previous)


@contextlib.contextmanager
def _record(
    tracer: Tracer, name: str, kind: Literal["SERVER", "CLIENT", "INTERNAL"], parent: Span, attributes: Mapping[str, str]
) -> Iterator[None]:
    from opentelemetry.trace import SpanKind, set_span_in_context

    span = tracer.start_span(name, set_span_in_context(parent), SpanKind[kind], attributes)
    with _activate(span):
        try:
            yield
        except Exception as error:
            mark_failed(error)
            raise
        finally:
            span.end()


def _parse_parent(headers: Mapping[str, str]) -> Span:
    from opentelemetry.trace import get_current_span
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return get_current_span(TraceContextTextMapPropagator().extract(headers))


def _read_variable(name: str) -> str:
    return os.environ.get(name, "").strip().lower()


def _read_otlp_variable(suffix: str) -> str:
    return _read_variable(f"OTEL_EXPORTER_OTLP_TRACES_{suffix}") or _read_variable(f"OTEL_EXPORTER_OTLP_{suffix}")


def _use_system_random(tracer: Tracer) -> Tracer:
    """Draw IDs from the OS. The SDK uses the global ``random``, which vLLM seeds identically on every rank and instance."""
    from opentelemetry.sdk import trace as sdk
    from opentelemetry.sdk.trace.id_generator import RandomIdGenerator

    class SystemIdGenerator(RandomIdGenerator):
        def generate_span_id(self) -> int:
            return secrets.randbits(64) or 1

        def generate_trace_id(self) -> int:
            return secrets.randbits(128) or 1

    if isinstance(tracer, sdk.Tracer):
        tracer.id_generator = SystemIdGenerator()
    return tracer


def _create_provider(service: str, instance: str, exporters: str) -> TracerProvider:
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    instance = instance or f"{socket.gethostname()}:{os.getpid()}"
    defaults = Resource.create({"service.name": service, "service.version": read_version(), "service.instance.id": instance})
    provider = TracerProvider(resource=defaults.merge(OTELResourceDetector().detect()), shutdown_on_exit=False)
    for exporter in [_create_exporter(name.strip()) for name in exporters.split(",")]:
        provider.add_span_processor(BatchSpanProcessor(exporter))
    return provider


def _create_exporter(name: str) -> SpanExporter:
    protocol = _read_otlp_variable("PROTOCOL") or "grpc"
    if name == "console":
        from opentelemetry.sdk.trace.export import ConsoleSpanExporter

        return ConsoleSpanExporter()
    if name != "otlp":
        raise ValueError(f"OTEL_TRACES_EXPORTER must be otlp, console or none, not {name!r}")
    if protocol == "grpc":
        from opentelemetry.exporter.otlp.proto.grpc import trace_exporter as over_grpc

        return over_grpc.OTLPSpanExporter()
    if protocol == "http/protobuf":
        from opentelemetry.exporter.otlp.proto.http import trace_exporter as over_http

        return over_http.OTLPSpanExporter()
    raise ValueError(f"OTEL_EXPORTER_OTLP_PROTOCOL must be grpc or http/protobuf, not {protocol!r}")
