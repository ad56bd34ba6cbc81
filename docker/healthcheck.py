"""Container health check. Takes an http:// URL or a gRPC HOST:PORT, and exits with 0 if the service is healthy or 1 if not."""

import sys
import urllib.request

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

TIMEOUT_SECONDS = 2.0
# The service runs in this container, so ignore any proxy set in the environment.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def check_http(url: str) -> None:
    with OPENER.open(url, timeout=TIMEOUT_SECONDS):
        pass  # open() raises on an error status


def check_grpc(target: str) -> None:
    with grpc.insecure_channel(target, options=[("grpc.enable_http_proxy", 0)]) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        response = stub.Check(health_pb2.HealthCheckRequest(), timeout=TIMEOUT_SECONDS)  # type: ignore[attr-defined] # not in the type stubs
    if response.status != health_pb2.HealthCheckResponse.SERVING:
        raise ConnectionError(f"{target} is not serving")


def main() -> int:
    target = sys.argv[1]
    try:
        check_http(target) if target.startswith("http://") else check_grpc(target)
    except Exception as error:  # noqa: BLE001 - any failure means unhealthy
        print(f"{target}: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
