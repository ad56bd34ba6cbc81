"""An OTLP trace receiver on loopback, over gRPC or HTTP."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

CLIENT_SPAN = "00f1e2d3c4b5a697"


def traceparent(trace_id, flags="01"):
    return {"traceparent": f"00-{trace_id}-{CLIENT_SPAN}-{flags}"}


@dataclass
class Span:
    name: str
    trace_id: str
    id: str
    parent: str
    is_error: bool
    attributes: dict  # including those of its resource

    @property
    def label(self):
        """The process and the short name, such as ``router:decode`` or ``prefill-0:Push``."""
        service = self.attributes["service.name"].removeprefix("kvferry-")
        process = self.attributes["service.instance.id"] if service == "sidecar" else service
        return f"{process}:{self.name.rpartition('/')[2]}"


class Receiver:
    def __init__(self):
        self.spans = []
        self.payloads = []
        self.environment = {}

    def Export(self, request, _):  # noqa: N802 - the gRPC method
        self.payloads.append(request.SerializeToString())
        for group in request.resource_spans:
            for span in (span for scope in group.scope_spans for span in scope.spans):
                pairs = (*group.resource.attributes, *span.attributes)
                attributes = {each.key: value for each in pairs for _, value in each.value.ListFields()}
                ids = span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex()
                self.spans.append(Span(span.name, *ids, span.status.code == span.status.STATUS_CODE_ERROR, attributes))
        return trace_service_pb2.ExportTraceServiceResponse()

    def list_chains(self, trace_id):
        """Return the spans that descend from the client's, each under the labels of its ancestors and itself."""
        spans = [span for span in self.spans if span.trace_id == trace_id]
        chains = {}
        assert len({span.id for span in spans}) == len(spans), "span IDs collide"

        def visit(parent, labels):
            for span in spans:
                if span.parent == parent:
                    chains[" > ".join((*labels, span.label))] = span
                    visit(span.id, (*labels, span.label))

        visit(CLIENT_SPAN, ())
        return chains


@contextlib.contextmanager
def receiving(protocol="grpc"):
    """Yield a receiver whose ``environment`` makes a process export to it."""
    receiver = Receiver()
    with (_serve_grpc if protocol == "grpc" else _serve_http)(receiver) as port:
        receiver.environment = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}", "no_proxy": "127.0.0.1"}
        if protocol != "grpc":
            receiver.environment["OTEL_EXPORTER_OTLP_PROTOCOL"] = protocol
        yield receiver


@contextlib.contextmanager
def _serve_grpc(receiver):
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(receiver, server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield port
        finally:
            server.stop(0).wait()


@contextlib.contextmanager
def _serve_http(receiver):
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            assert self.path == "/v1/traces"
            body = self.rfile.read(int(self.headers["content-length"]))
            receiver.Export(trace_service_pb2.ExportTraceServiceRequest.FromString(body), None)
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
