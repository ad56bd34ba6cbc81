"""The hand-off channel between sidecars under mTLS."""

import asyncio
import contextlib
import socket

import pytest

from kvferry import security
from kvferry.control import Empty
from kvferry.errors import PermissionDeniedError
from kvferry.kvstore.daemon.handoff import peers
from kvferry.kvstore.daemon.handoff.callers import Callers
from kvferry.proto.codec import api
from kvferry.security import PeerRole
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.channel import encode_frames
from kvferry.transfer.protocol.authentication import authenticate_client, authenticate_server
from kvferry.transfer.protocol.sockets import parse_host_port, read_frame
from kvferry.transfer.protocol.wire import StartTls, encode
from tests.kvstore.daemon.cluster import call, cluster_in, hand_off
from tests.support.daemons import eventually

SECONDS = 30


@pytest.fixture
async def cluster(pki, tmp_path):
    security.configure(pki / "sidecar")
    async with cluster_in(tmp_path) as cluster:
        cluster.p = await cluster.sidecar("p", directory="")
        yield cluster


async def test_requests_and_answers_are_encrypted(cluster, monkeypatch):
    traffic = bytearray()
    open_socket = peers._open_socket

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                traffic.extend(data)
                writer.write(data)

    async def relay(reader, writer):
        upstream = await asyncio.open_connection(*parse_host_port(cluster.p.endpoint.tcp))
        await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))

    relays = []
    async with await asyncio.start_server(
        lambda *ends: relays.append(asyncio.create_task(relay(*ends))), "127.0.0.1", 0
    ) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        monkeypatch.setattr(peers, "_open_socket", lambda located: open_socket(f"{located.partition('@')[0]}@{address}"))
        await cluster.sidecar("d", directory="")
        prefill, decode = [await cluster.engine(name, 1, mtls_dir=security.get_credentials().directory) for name in "pd"]
        await hand_off(prefill, decode, "first")
        traffic.clear()
        await hand_off(prefill, decode, "a secret name")
        assert len(traffic) > 300
        assert b"secret" not in traffic
        await cluster.stack.aclose()
        await asyncio.gather(*relays)


async def test_only_sidecars_are_admitted(cluster, pki):
    target, _, address = (await call(cluster.p.control, api.LOCATE_CHANNEL, Empty())).partition("@")

    def is_served(name):
        with (
            socket.create_connection(parse_host_port(address), SECONDS) as sock,
            contextlib.suppress(OSError, PermissionDeniedError),
        ):
            sock.settimeout(None)
            sock.sendall(encode(StartTls(target)))
            if name == "plaintext":
                sock.sendall(encode_frames([m.Call(1, m.Send("r"))]))
                return bool(sock.recv(4096))
            cipher = authenticate_server(sock, pki.load_unchecked(name).get(), [PeerRole.SIDECAR], str, SECONDS, keeps_tls=True)
            return cipher.decrypt(sock.recv(4096)).startswith(encode_frames([m.Ping()]))
        return False

    others = ("router", "admin", "server", "expired", "foreign", "missing", "plaintext")
    assert [name for name in (*others, "sidecar") if await asyncio.to_thread(is_served, name)] == ["sidecar"]

    async def are_counted():
        return sum(each.count for each in cluster.p.refusals.counts() if each.reason == "permission_denied") == len(others)

    await eventually(are_counted, "the refusals are counted")


async def test_handoff_client_rejects_a_server_whose_certificate_is_not_a_sidecars(pki):
    security.configure(pki / "sidecar")
    bundle = security.Credentials(pki / "router").get()

    def serve():
        with listener.accept()[0] as sock, contextlib.suppress(OSError, PermissionDeniedError):
            read_frame(sock, first_seconds=SECONDS)
            authenticate_client(sock, bundle, [PeerRole.SIDECAR], "p", SECONDS, keeps_tls=True)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(asyncio.to_thread(serve))
        with pytest.raises(PermissionDeniedError, match="role"):
            await asyncio.to_thread(peers._open_socket, f"p@127.0.0.1:{listener.getsockname()[1]}")
        await serving


async def test_closing_the_handoff_server_closes_sockets_with_unfinished_tls_handshakes(pki):
    security.configure(pki / "sidecar")
    callers = Callers("p", None)
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        client.sendall(encode(StartTls("p")))
        callers.serve(sock := listener.accept()[0], lambda _: None)
        await callers.close()
        assert sock.fileno() == -1
