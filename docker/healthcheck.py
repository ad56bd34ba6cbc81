"""Container health check. Takes a URL, a gRPC HOST:PORT or tls://HOST:PORT, and exits with 0 if that is healthy or 1 if not.

It follows the service's own KVFERRY_HTTP_CERT_FILE and KVFERRY_MTLS_DIR. Without the latter, a port's certificates exist only in
the service's memory, so the check requires only that the port accepts a connection. The worker serves only routers, so the check
of its tls:// address ends with the handshake.
"""

import os
import socket
import ssl
import sys
import urllib.request
from pathlib import Path

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

TIMEOUT_SECONDS = 2.0


def create_context() -> ssl.SSLContext:
    """Accept any certificate, because the service runs in this container and gets no credentials."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def check_http(url: str) -> None:
    if os.environ.get("KVFERRY_HTTP_CERT_FILE"):
        url = url.replace("http://", "https://", 1)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=create_context()))
    with opener.open(url, timeout=TIMEOUT_SECONDS):
        pass  # open() raises on an error status


def open_channel(target: str) -> grpc.Channel:
    no_proxy = ("grpc.enable_http_proxy", 0)
    if target.startswith("unix:"):
        return grpc.insecure_channel(target, [no_proxy])
    directory = os.environ["KVFERRY_MTLS_DIR"]
    credentials = grpc.ssl_channel_credentials(*(Path(directory, name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")))
    return grpc.secure_channel(target, credentials, [no_proxy, ("grpc.ssl_target_name_override", "sidecar.kvferry.internal")])


def check_grpc(target: str) -> None:
    with open_channel(target) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        response = stub.Check(health_pb2.HealthCheckRequest(), timeout=TIMEOUT_SECONDS)  # type: ignore[attr-defined] # not in the type stubs
    if response.status != health_pb2.HealthCheckResponse.SERVING:
        raise ConnectionError(f"{target} is not serving")


def check_port(address: str) -> None:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host.strip("[]"), int(port)), TIMEOUT_SECONDS) as connection:
        if os.environ.get("KVFERRY_MTLS_DIR"):
            create_context().wrap_socket(connection).close()


def check(target: str) -> None:
    if target.startswith(("http://", "https://")):
        check_http(target)
    elif target.startswith("tls://"):
        check_port(target.removeprefix("tls://"))
    elif target.startswith("unix:") or os.environ.get("KVFERRY_MTLS_DIR"):
        check_grpc(target)
    else:
        check_port(target)


def main() -> int:
    target = sys.argv[1]
    try:
        check(target)
    except Exception as error:  # noqa: BLE001 - any failure means unhealthy
        print(f"{target}: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
