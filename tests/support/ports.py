"""Shows what a peer without credentials gets from each TCP port of a test's own processes.

As a program, it takes a CA's certificate and HOST:PORT addresses, and prints JSON. That can run in another network namespace.
"""

import contextlib
import http.client
import json
import os
import socket
import ssl
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import grpc

from kvferry.errors import KvferryError
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.security import PeerRole
from kvferry.transfer.protocol.sockets import parse_host_port, read_frame
from kvferry.transfer.protocol.wire import Hello, Identity, Refuse, encode
from kvferry.types import NodeAddress
from kvferry.types import Path as DataPath

NOTHING = "nothing"
_SECONDS = 30
_LISTENING = "0A"
_NO_PROXY = ("grpc.enable_http_proxy", 0)


def list_ports(pid: int) -> list[int]:
    """Return the TCP ports on which a process listens."""
    sockets = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            sockets.add(os.readlink(descriptor))  # noqa: PTH115
    ports = set()
    for table in Path(f"/proc/{pid}/net").glob("tcp*"):
        for line in table.read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == _LISTENING and f"socket:[{fields[9]}]" in sockets:
                ports.add(int(fields[1].rpartition(":")[2], 16))
    return sorted(ports)


def describe_ports(ca: bytes, addresses: Iterable[str]) -> list[str]:
    """Return each port's response, in alphabetical order. The CA's certificate is public."""
    return sorted(next(_try_protocols(ca, address), NOTHING) for address in addresses)


def _try_protocols(ca: bytes, address: str) -> Iterator[str]:
    yield from _try_grpc(grpc.insecure_channel(address, [_NO_PROXY]))
    for role in (PeerRole.ROUTER, PeerRole.SIDECAR):
        options = [_NO_PROXY, ("grpc.ssl_target_name_override", role.dns_name)]
        yield from _try_grpc(grpc.secure_channel(address, grpc.ssl_channel_credentials(ca), options))
    yield from _try_data(address)
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    yield from _try_http(http.client.HTTPSConnection(address, timeout=_SECONDS, context=unverified), "HTTPS")
    yield from _try_http(http.client.HTTPConnection(address, timeout=_SECONDS), "HTTP")


def _try_grpc(channel: grpc.Channel) -> Iterator[str]:
    with channel:
        try:
            channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=_SECONDS)
        except grpc.RpcError:
            return
        statuses = [_call_admin(channel, method) for method in ("ListInstances", "EraseCache")]
    yield "gRPC: open" if statuses[0] == "UNIMPLEMENTED" else f"admin gRPC: read {statuses[0]}, erase {statuses[1]}"


def _call_admin(channel: grpc.Channel, method: str) -> str:
    try:
        channel.unary_unary(f"/kvferry.v1.AdminService/{method}")(b"", timeout=_SECONDS)
    except grpc.RpcError as error:
        return error.code().name
    return "OK"


def _try_data(address: str) -> Iterator[str]:
    layout = Layout(layers=1, tensors=2, heads=1, head_dim=8, dtype=DType.FLOAT32, block_tokens=4)
    identity = Identity(NodeAddress("stranger", "0"), layout, Fingerprint("m", "r", "float32"))
    try:
        with socket.create_connection(parse_host_port(address), _SECONDS) as sock:
            sock.sendall(encode(Hello(identity, DataPath.TCP, "0" * 16, 0, ())))
            sock.shutdown(socket.SHUT_WR)
            sock.settimeout(None)
            frame = read_frame(sock, first_seconds=_SECONDS)
    except (OSError, KvferryError):
        return
    if frame is not None:
        is_closed = isinstance(frame, Refuse) and "requires mTLS" in str(frame.error)
        yield "data: requires mTLS" if is_closed else "data: open"


def _try_http(connection: http.client.HTTPConnection, scheme: str) -> Iterator[str]:
    """Yield the routes that respond with 200."""
    served = []
    for route in ("GET /health", "GET /metrics", "GET /v1/models", "GET /admin/state.json", "GET /ca", "POST /certificate"):
        method, path = route.split()
        try:
            with contextlib.closing(connection):
                connection.request(method, path)
                if connection.getresponse().status == http.client.OK:
                    served.append(path)
        except (OSError, http.client.HTTPException):
            return
    yield f"{scheme}: {' '.join(served)}"


if __name__ == "__main__":
    print(json.dumps(describe_ports(Path(sys.argv[1]).read_bytes(), sys.argv[2:])))
