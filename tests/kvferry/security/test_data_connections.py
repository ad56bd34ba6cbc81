"""Authentication of TCP and shared-memory data connections."""

import asyncio
import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvferry import security
from kvferry.errors import PeerUnavailableError, PermissionDeniedError
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.handoff.data_port import DataPort
from kvferry.security import Credentials, PeerRole
from kvferry.transfer.protocol.authentication import authenticate_client, authenticate_server
from kvferry.transfer.protocol.wire import Identity, StartTls, Welcome, encode
from kvferry.transfer.send import connect
from kvferry.types import Path
from tests.support.certificates import Pki
from tests.transfer.hand_made import Writer
from tests.transfer.transports.paced_rig import PacedLink
from tests.transfer.transports.target_rig import LAYOUT, Target, address

SECONDS = 30
on_both_paths = pytest.mark.parametrize("path", [Path.TCP, Path.SHM])


@pytest.fixture
def target(pki, tmp_path):
    security.configure(pki / "sidecar")
    with contextlib.closing(Target.make(tmp_path)) as target:
        yield target


def greet(writer, expected):
    fds = [*writer.ring, writer.arena.fd] if writer.path is Path.SHM else []
    return connect.greet(writer.sock, writer.hello(), fds, expected, SECONDS)


@on_both_paths
def test_sidecar_with_a_valid_certificate_is_accepted(target, path):
    with Writer(target, path) as writer:
        assert greet(writer, target.address).identity.address == target.address


async def test_data_port_shared_by_several_kv_pools_routes_a_tls_connection_to_the_requested_pool(target):
    nodes = [
        SimpleNamespace(address=address("primary"), state=SimpleNamespace(generation_or_none=None)),
        SimpleNamespace(address=target.address, state=SimpleNamespace(generation_or_none=target)),
    ]
    with contextlib.closing(DataPort("127.0.0.1:0", "")) as port:
        accepting = asyncio.create_task(port.run(lambda: nodes))
        with Writer(SimpleNamespace(endpoint=replace(target.endpoint, tcp=port.listen)), Path.TCP) as writer:
            assert isinstance(await asyncio.to_thread(greet, writer, target.address), Welcome)
        accepting.cancel()
        await asyncio.wait([accepting])


def test_client_using_pythons_standard_tls_socket_can_authenticate_a_data_connection(target, pki):
    with Writer(target, Path.TCP) as writer:
        writer.sock.sendall(encode(StartTls("target")))
        with pki.create_context("sidecar").wrap_socket(writer.sock.dup()) as tls:
            assert tls.version() == "TLSv1.3"
            assert b"target@" in tls.recv()
            tls.unwrap()
        writer.say()
        assert isinstance(writer.answer(), Welcome)


@on_both_paths
@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("missing", "certificate required"),
        ("expired", "expired"),
        ("foreign", "unknown ca"),
        ("router", "requires the role sidecar"),
    ],
)
def test_client_that_fails_authentication_is_told_why_and_cannot_continue(target, pki, path, name, reason):
    with Writer(target, path) as writer:
        writer.sock.sendall(encode(StartTls("target")))
        with pytest.raises(PermissionDeniedError, match=reason):
            authenticate_server(writer.sock, pki.load_unchecked(name).get(), [PeerRole.SIDECAR], pytest.fail, SECONDS)
        with contextlib.suppress(ConnectionError):
            writer.say()
            assert writer.answer() is None


@on_both_paths
def test_plaintext_client_is_refused_without_learning_the_model(target, path):
    guess = Identity(address("source"), LAYOUT, Fingerprint("guess", "0", "float32"))
    with Writer(target, path, guess) as writer:
        writer.say()
        refusal = writer.answer()
    assert "requires mTLS" in str(refusal.error)
    assert refusal.identity.fingerprint == guess.fingerprint


@on_both_paths
def test_secured_client_never_falls_back_to_plaintext(target, path, monkeypatch):
    monkeypatch.setattr("kvferry.transfer.receive.inbound.security", SimpleNamespace(get_credentials=lambda: None))
    with Writer(target, path) as writer, pytest.raises(PeerUnavailableError, match="does not use mTLS"):
        greet(writer, target.address)


@pytest.mark.parametrize(
    ("expected", "reason"), [(address("other"), "listening at its address"), (address("target", 2), "restarted")]
)
def test_tls_session_with_a_node_other_than_the_intended_one_is_refused_and_serves_no_data(target, expected, reason):
    with Writer(target, Path.TCP) as writer:
        writer.identity = replace(writer.identity, address=address("source", 3))  # Each process has its own incarnation.
        with pytest.raises(PeerUnavailableError, match=reason):
            greet(writer, expected)
        writer.say()
        with writer.sock.makefile("rb") as rest:
            assert b"KVFY" not in rest.read()


@pytest.mark.parametrize(("name", "reason"), [("admin", "requires the role sidecar"), ("other CA", "failed authentication")])
def test_client_rejects_a_server_certificate_with_the_wrong_role_or_ca(pki, tmp_path, name, reason):
    served = Credentials(pki / name if name == "admin" else Pki(tmp_path / "other") / "sidecar").get()
    near, far = socket.socketpair()
    with far, ThreadPoolExecutor() as pool, near:
        pool.submit(authenticate_client, far, served, list(PeerRole), "target", SECONDS)
        with pytest.raises(PermissionDeniedError, match=reason):
            authenticate_server(near, Credentials(pki / "sidecar").get(), [PeerRole.SIDECAR], pytest.fail, SECONDS)


def test_link_adds_streams_with_mtls(pki, tmp_path):
    security.configure(pki / "sidecar")
    with PacedLink(tmp_path, 40e6, max_streams=4) as paced:
        paced.send_until(lambda: paced.link.left() == 4)
        paced.drain()
