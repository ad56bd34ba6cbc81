"""Every port refuses missing, expired, foreign and wrong-role credentials, and gives the reason."""

import asyncio
import contextlib

import httpx
import pytest

from kvferry.cli.checks import pair
from kvferry.control import Empty
from kvferry.errors import KvferryError, PeerUnavailableError, PermissionDeniedError
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.proto.codec import api, rpc
from kvferry.transfer.protocol.wire import Hello, Identity
from kvferry.transfer.send import connect
from kvferry.types import Path
from tests.system.net.deployment import ADMIN, CONTROL, DIRECTORY, KEYS, REDIS_PASSWORD, SECONDS, wait_for

pytestmark = pytest.mark.asyncio(loop_scope="session")

# The reason that the client of a data connection receives, and the one that its server logs.
DATA_REASONS = {
    "plaintext": ("requires mTLS", "mTLS"),
    "missing": ("certificate required", "did not return a certificate"),
    "expired": ("certificate expired", "certificate has expired"),
    "foreign": ("unknown ca", "unable to get local issuer"),
    "server": ("has no role", "has no role"),
    "router": ("requires the role sidecar", "has the role router"),
}
GRPC_REASONS = {
    "plaintext": "WRONG_VERSION_NUMBER",
    "missing": "PEER_DID_NOT_RETURN_A_CERTIFICATE",
    "expired": "certificate has expired",
    "foreign": "unable to get local issuer",
}


@contextlib.asynccontextmanager
async def logging(host, text):
    """Require ``host`` to log ``text`` as a result of the block."""
    before = host.log.read_text().count(text) if host.log.exists() else 0
    yield
    await wait_for(lambda: host.log.read_text().count(text) > before, f"{host.name} logs {text!r}")


async def list_nodes(url):
    async with contextlib.AsyncExitStack() as stack:
        directory = RedisDirectory(f"{url}&socket_timeout=30")  # On a busy machine, a timeout would hide the refusal.
        stack.push_async_callback(directory.close)
        return await directory.nodes()


@pytest.mark.parametrize(
    ("port", "method", "right_role", "wrong_role"),
    [
        (CONTROL, "DaemonService/GetLookups", "admin", "sidecar"),
        (ADMIN, "AdminService/GetCluster", "admin", "sidecar"),
        (DIRECTORY, "DirectoryService/ListNodes", "sidecar", "server"),
    ],
)
async def test_grpc_port_refuses_wrong_roles_and_bad_certificates(cluster, port, method, right_role, wrong_role):
    service, _, name = method.partition("/")
    method = rpc.Rpc(f"kvferry.v1.{service}", name, api.GET_STATUS.request, api.GET_STATUS.request)  # Both messages are empty.
    host, role = (cluster.instances[0], "sidecar") if port == CONTROL else (cluster.routers[0], "router")

    async def call(certificate):
        async with cluster.pki.open_channel(certificate, f"{host.ip}:{port}", role) as channel:
            await rpc.call(channel, method, Empty(), SECONDS, host.name)

    with contextlib.ExitStack() as stack:
        if port == DIRECTORY:
            host = stack.enter_context(cluster.start_router(is_embedded=True))
            await wait_for(lambda: "directory on" in host.log.read_text(), "the directory listens")
        await call(right_role)
        with pytest.raises(PermissionDeniedError, match=f"{name} requires the role .*test-{wrong_role}"):
            await call(wrong_role)
        for certificate, reason in GRPC_REASONS.items():
            async with logging(host, reason):
                with pytest.raises(PeerUnavailableError, match="--mtls-dir"):
                    await call(certificate)


async def test_worker_port_refuses_wrong_roles_and_bad_certificates(cluster):
    host = cluster.instances[0]
    assert (await cluster.get_health(host)).is_success
    refusal = await cluster.get_health(host, "sidecar")
    assert refusal.status_code == 403
    assert "requires the role router" in refusal.text
    for certificate in ("missing", "expired", "foreign"):
        with pytest.raises(httpx.TransportError):
            await cluster.get_health(host, certificate)


async def test_sidecar_cannot_drain_another_host(cluster):
    caller, victim = cluster.instances[:2]
    async with logging(caller, "Drain requires the role admin or router"):
        caller.start_kvferry("drain", f"{victim.ip}:{CONTROL}", f"--mtls-dir={cluster.pki / 'sidecar'}")
        assert await asyncio.to_thread(caller.processes.pop("drain").wait, SECONDS) == 1
    assert ("control", "permission_denied") in {
        (each.port.value, each.reason) for each in (await cluster.get_status(victim)).refusals
    }


async def test_client_with_an_admin_certificate_may_list_a_sidecars_blocks(cluster):
    with cluster.network.add_host("operator") as host:
        target = cluster.instances[0]
        process = host.start_kvferry("blocks", f"--daemon={target.ip}:{CONTROL}", "--json", f"--mtls-dir={cluster.pki / 'admin'}")
        assert await asyncio.to_thread(process.wait, SECONDS) == 0, host.log.read_text()
        assert target.name in host.log.read_text()


@pytest.mark.parametrize("path", [Path.TCP, Path.SHM, Path.RDMA])
async def test_data_port_refuses_bad_certificates(cluster, monkeypatch, path):
    host = cluster.instances[-1]
    [node] = [node for node in await list_nodes(cluster.format_redis_url()) if node.address.node == host.name]
    hello = Hello(Identity(node.address, node.engine.worker.layout, node.engine.worker.fingerprint), path, "0" * 16, 0, ())
    for certificate, (received, logged) in DATA_REASONS.items():
        monkeypatch.setattr("kvferry.security.credentials._credentials", cluster.pki.load_unchecked(certificate))
        async with logging(host, logged):
            with connect.dial(node.endpoint, node.address, path, SECONDS) as sock, pytest.raises(KvferryError, match=received):
                connect.greet(sock, hello, [], node.address, SECONDS)


@pytest.mark.parametrize("certificate", ["plaintext", "missing", "expired", "foreign", "server", "admin"])
async def test_doctor_port_admits_only_an_admin_certificate(cluster, monkeypatch, certificate):
    monkeypatch.setattr("kvferry.security.credentials._credentials", cluster.pki.load_unchecked(certificate))
    with cluster.network.add_host(f"doctor-{certificate}") as host:
        host.start_kvferry("doctor", f"--listen={host.ip}:7900", f"--mtls-dir={cluster.pki / 'sidecar'}")
        row, *_ = pair.examine("", f"{host.ip}:7900", SECONDS, needed=False)
    assert ("GB/s" if certificate == "admin" else DATA_REASONS[certificate][0]) in row.why


async def test_redis_port_refuses_bad_certificates(cluster):
    for certificate, reason in (
        ("missing", "did not return a certificate"),
        ("expired", "verify failed"),
        ("foreign", "verify failed"),
    ):
        async with logging(cluster.redis, reason):
            with pytest.raises(KvferryError):
                await list_nodes(cluster.format_redis_url(certificate))
    for user, reason in (("stranger", "username-password"), ("monitor", "permission")):
        with pytest.raises(KvferryError, match=reason) as refusal:
            await list_nodes(cluster.format_redis_url(user=user))
        assert REDIS_PASSWORD not in str(refusal.value)


async def test_http_port_refuses_missing_and_invalid_keys(cluster):
    async def responds(key, status, reason=""):
        response = await cluster.request(cluster.routers[0], "/admin/state.json", key)
        return response.status_code == status and reason in response.text

    assert await responds("", 401, "needs an API key")
    assert await responds(KEYS["user"], 403, "viewer")
    key = "temporary-0123456789abcdef"
    assert await responds(key, 401, "not valid")
    cluster.write_keys(KEYS | {"admin": key})
    await wait_for(lambda: responds(key, 200), "the new key works")
    cluster.write_keys(KEYS)
    await wait_for(lambda: responds(key, 401, "not valid"), "the withdrawn key is refused")


async def test_only_a_process_that_has_mtls_switched_off_warns(cluster, monkeypatch):
    assert [host.name for host in (*cluster.routers, *cluster.instances) if "mTLS is off" in host.log.read_text()] == []
    monkeypatch.setenv("KVFERRY_INSECURE", "1")
    with cluster.network.add_host("open") as host:
        async with logging(host, "mTLS is off"):
            host.start_kvferry("daemon", f"--socket-dir={cluster.folder}/open", "--pool-bytes=1MiB")
