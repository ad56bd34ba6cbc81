"""Role rules and certificate rotation on real gRPC servers."""

import asyncio
import contextlib
import gc
import importlib
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from kvferry import security
from kvferry.control import Empty
from kvferry.errors import PeerUnavailableError, PermissionDeniedError
from kvferry.proto.codec import access, api, rpc
from kvferry.security import Credentials
from tests.support.certificates import Pki, mount_secret

ROOT = Path(__file__).parents[3]
SECONDS = 30
# Methods with a real method's name whose messages are plain strings.
ECHO = replace(api.EVICT_PROMPT, response=api.EVICT_PROMPT.request)
STREAM = replace(ECHO, method="CopyPrompt", streams_out=True)


async def name_caller(request, call):
    return call.caller


@contextlib.asynccontextmanager
async def serving(directory, *handlers, address="127.0.0.1:0"):
    security.configure(directory)
    server = await rpc.new_server([handlers])
    target = rpc.bind(server, address)
    await server.start()
    gc.collect()  # The server's credentials must survive this.
    try:
        yield target
    finally:
        await server.stop(0)


def test_grpc_methods_and_access_rules_match_one_to_one():
    files = [importlib.import_module(f"kvferry.proto.{path.stem}_pb2").DESCRIPTOR for path in ROOT.glob("proto/*.proto")]
    services = [service for file in files for service in file.services_by_name.values()]
    names = {
        each.name if each.name in access.RULES else f"{each.name}/{method.name}" for each in services for method in each.methods
    }
    assert names == set(access.RULES)


def test_only_the_rpc_codec_package_opens_grpc_ports_and_channels():
    sources = [
        path for folder in ("kvferry", "kvstore", "router", "transfer", "workers") for path in (ROOT / folder).rglob("*.py")
    ]
    assert [path for path in sources if any(name in path.read_text() for name in ("secure_channel(", "secure_port("))] == []


@pytest.mark.parametrize(
    ("method", "allowed"),
    [
        ("DaemonService/EvictPrompt", {"admin", "router"}),
        ("DaemonService/Prefetch", {"router"}),
        ("DaemonService/Unlisted", set()),
        ("AttachmentService/Acquire", set()),
    ],
)
async def test_handler_runs_only_for_allowed_roles(pki, method, allowed):
    service, _, name = method.partition("/")
    method = replace(ECHO, service=f"kvferry.v1.{service}", method=name)
    served = set()
    async with serving(pki / "sidecar", (method, name_caller)) as target:
        for role in ("admin", "router", "sidecar", "server"):
            async with pki.open_channel(role, target, "sidecar") as channel:
                with contextlib.suppress(PermissionDeniedError):
                    served.add(await rpc.call(channel, method, "", SECONDS, "peer"))
    assert served == {f"test-{role}" for role in allowed}


async def test_streaming_rpc_from_the_wrong_role_gets_permission_denied(pki):
    async with serving(pki / "sidecar", (STREAM, None)) as target, rpc.connect(target) as channel:
        with pytest.raises(PermissionDeniedError, match="CopyPrompt requires the role admin or router") as denied:
            await anext(rpc.stream(channel, STREAM, "", SECONDS, "peer"))
    assert denied.value.__cause__.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_sidecar_cannot_pose_as_the_directory(pki):
    async with serving(pki / "sidecar", (api.LIST_NODES, None)) as target, rpc.connect(target) as channel:
        with pytest.raises(PeerUnavailableError, match=r"router\.kvferry\.internal|[Vv]erification"):
            await rpc.call(channel, api.LIST_NODES, Empty(), SECONDS, "peer")


async def test_unix_socket_needs_no_certificate(pki, tmp_path):
    async with (
        serving(pki / "sidecar", (ECHO, name_caller), address=f"unix:{tmp_path}/s") as target,
        grpc.aio.insecure_channel(target) as channel,
    ):
        assert await rpc.call(channel, ECHO, "", SECONDS, "peer") == ""


async def test_certificate_rotation_applies_to_new_calls_and_lets_a_running_stream_finish(pki, tmp_path):
    rotated = asyncio.Event()
    successor = Pki(tmp_path / "next")
    server, client = (mount_secret(pki / role, tmp_path / role) for role in ("sidecar", "admin"))

    async def count(request, call):
        for number in range(4):
            yield f"{call.caller} {number}"
            await rotated.wait()

    async with (
        serving(server, (ECHO, name_caller), (STREAM, count)) as target,
        rpc.connect(target, Credentials(client)) as channel,
    ):
        stream = rpc.stream(channel, STREAM, "", SECONDS, "peer")
        await anext(stream)
        mount_secret(successor / "sidecar", server)
        mount_secret(successor / "router", client)
        rotated.set()
        for number in range(1, 4):
            assert await rpc.call(channel, ECHO, "", SECONDS, "peer") == "test-router"
            assert await anext(stream) == f"test-admin {number}"
        assert await anext(stream, None) is None
        await rpc.call(channel, ECHO, "", SECONDS, "peer")
        assert len(channel._connections) == 1


@pytest.mark.slow
async def test_periodic_reconnection_loses_no_call_and_locks_out_a_peer_that_is_no_longer_trusted(pki, tmp_path, monkeypatch):
    monkeypatch.setattr(rpc, "_MAX_CONNECTION_AGE_MS", 1000)
    successor = Pki(tmp_path / "next")
    peers = set()
    pki.trust(successor)

    async def respond(request, call):
        peers.add(call.peer)
        while request == "long" and len(peers) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return ""

    async def call_until(channel, num_connections):
        while len(peers) < num_connections:
            await rpc.call(channel, ECHO, "", SECONDS, "peer")

    mount = mount_secret(pki / "sidecar", tmp_path / "mount")
    async with (
        asyncio.timeout(SECONDS),
        serving(mount, (ECHO, respond)) as target,
        rpc.connect(target, Credentials(pki / "admin")) as channel,
    ):
        await asyncio.gather(rpc.call(channel, ECHO, "long", SECONDS, "peer"), *(call_until(channel, 3) for _ in range(4)))
        mount_secret(successor / "sidecar", mount)
        with pytest.raises(PeerUnavailableError):
            await call_until(channel, 10)
