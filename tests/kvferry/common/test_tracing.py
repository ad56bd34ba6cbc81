"""Tracing set-up, tested in a subprocess because it changes global state."""

import os
import socket
import subprocess
import sys

import pytest

from tests.fakes.otlp import receiving

SCRIPT = """
import contextlib, sys
from kvferry.common import tracing
from kvferry.errors import InvalidRequestError

tracing._FLUSH_SECONDS = float(sys.argv[1])
tracing.set_up("kvferry-router")
with contextlib.suppress(InvalidRequestError), tracing.start_server("request", {}, {}):
    raise InvalidRequestError("confidential")
print(tracing.is_enabled(), bool(sys.modules.get("opentelemetry")))
"""


@pytest.fixture
def receiver():
    with receiving("http/protobuf") as running:
        yield running


def run(environment, prelude="", flush_seconds=30):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
    command = [sys.executable, "-c", prelude + SCRIPT, str(flush_seconds)]
    return subprocess.run(command, env=inherited | environment, capture_output=True, text=True, timeout=90, check=True)


@pytest.mark.parametrize(
    "change", [{"OTEL_EXPORTER_OTLP_ENDPOINT": ""}, {"OTEL_SDK_DISABLED": "True"}, {"OTEL_TRACES_EXPORTER": "none"}]
)
def test_sdk_is_not_imported_when_tracing_is_off(receiver, change):
    done = run(receiver.environment | change)
    assert (done.stdout, done.stderr) == ("False False\n", "")


def test_spans_are_flushed_at_exit_without_error_messages(receiver):
    run(receiver.environment | {"OTEL_SERVICE_NAME": "edge", "OTEL_RESOURCE_ATTRIBUTES": "k8s.pod.name=a"})
    [span] = receiver.spans
    assert span.is_error
    assert span.attributes.items() >= {"service.name": "edge", "k8s.pod.name": "a", "error.type": "invalid_request"}.items()
    assert b"confidential" not in b"".join(receiver.payloads)


def test_processes_with_the_same_random_seed_get_different_trace_and_span_ids(receiver):
    for _ in range(2):
        run(receiver.environment, "import random; random.seed(0)")
    assert len({span.id for span in receiver.spans}) == len({span.trace_id for span in receiver.spans}) == 2


def test_silent_collector_does_not_block_the_exit():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        environment = {"OTEL_EXPORTER_OTLP_ENDPOINT": endpoint, "OTEL_EXPORTER_OTLP_TIMEOUT": "3600", "no_proxy": "127.0.0.1"}
        assert run(environment, flush_seconds=0.2).stdout == "True True\n"


def test_missing_opentelemetry_sdk_disables_tracing_with_a_warning(receiver):
    done = run(receiver.environment, "import sys; sys.modules['opentelemetry'] = None")
    assert done.stdout == "False False\n"
    assert "pip install 'kvferry[otel]'" in done.stderr


def test_unsupported_protocol_only_warns(receiver):
    done = run(receiver.environment | {"OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/json"})
    assert done.stdout.startswith("False")
    assert "must be grpc or http/protobuf" in done.stderr
