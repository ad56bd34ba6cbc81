"""The containers' health check, as Docker runs it."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from kvferry.security import PeerRole
from kvferry.security.issuer import create_private_credentials

DOCKER = Path(__file__).parents[2] / "docker"
PATIENTLY = "import healthcheck, sys; healthcheck.TIMEOUT_SECONDS = 30; sys.exit(healthcheck.main())"


class _Well(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the name is http.server's
        """Says nothing."""


@pytest.fixture
def http_target() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), _Well) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/health"
        server.shutdown()
        thread.join()


@pytest.fixture
def grpc_target() -> Iterator[str]:
    server = grpc.server(ThreadPoolExecutor(1))
    service = health.HealthServicer()
    service.set("", health_pb2.HealthCheckResponse.SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(service, server)
    bundle = create_private_credentials(PeerRole.SIDECAR).get()  # As by default, the check has no certificate.
    credentials = grpc.ssl_server_credentials([(bundle.key, bundle.chain)], bundle.ca, require_client_auth=True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


@pytest.mark.parametrize("kind", ["http_target", "grpc_target"])
def test_health_check_ignores_proxy_variables(kind: str, request: pytest.FixtureRequest) -> None:
    proxy = "http://127.0.0.1:1"  # where nobody listens
    done = subprocess.run(
        [sys.executable, "-c", PATIENTLY, request.getfixturevalue(kind)],
        env={"http_proxy": proxy, "grpc_proxy": proxy, "PYTHONPATH": str(DOCKER)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
