"""ACL users, mutual TLS and secret files against real Redis servers in each of the three modes."""

import asyncio
import shutil
import subprocess
import time
from contextlib import ExitStack, suppress
from datetime import timedelta
from urllib.parse import urlencode

import pytest
import redis

from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.kvstore.directory.redis_link import RedisLink, Script
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.launch.cluster import free_port
from kvferry.router.shared.streams import open_stream
from kvferry.security.authority import Authority
from tests.fakes.cluster import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")]

INCREMENT = [Script("return redis.call('INCR', KEYS[1])", ["{kvferry}:count"])]


class Deployment:
    """Servers that accept only TLS clients with a certificate and an ACL user. Tests administer them over Unix sockets."""

    def __init__(self, mode, directory, stack):
        self.directory = directory
        self._stack = stack
        self.servers = []
        self.issue(Authority.create())
        (directory / "password").write_text("hunter2/#?\r\n")
        files = {"password_file": "password", "ssl_ca_certs": "ca.crt", "ssl_certfile": "tls.crt", "ssl_keyfile": "tls.key"}
        self._query = {name: directory / file for name, file in files.items()} | {"socket_timeout": 30}
        lines = ["save ''", "user kvferry on >hunter2/#? ~{kvferry* +@all -@dangerous"]
        if mode == "cluster":
            lines += ["cluster-enabled yes", "tls-cluster yes", "cluster-announce-ip 127.0.0.1"]
            lines += [f"cluster-port {free_port('127.0.0.1', 0)}"]
        port = self._start(lines)
        self._base = f"rediss{'' if mode == 'single' else '+' + mode}://kvferry@127.0.0.1:"
        if mode == "cluster":
            self.servers[0].execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
            wait_until(lambda: self.servers[0].execute_command("CLUSTER INFO")["cluster_state"] == "ok")
        if mode == "sentinel":
            lines = [f"sentinel monitor kv 127.0.0.1 {port} 1", "sentinel auth-user kv root", "sentinel auth-pass kv root"]
            port = f"{self._start([*lines, 'tls-replication yes', 'user watcher on >hunter3 +@all'], '--sentinel')}/kv"
            (directory / "sentinel").write_text("hunter3")
            self._query |= {"sentinel_username": "watcher", "sentinel_password_file": directory / "sentinel"}
        self._base += str(port)

    def issue(self, authority):
        authority.issue(self.directory, "redis", ["127.0.0.1"], timedelta(days=1))
        (self.directory / "ca.crt").write_bytes(authority.pem)

    def url(self, **changes):
        return f"{self._base}?{urlencode({name: value for name, value in (self._query | changes).items() if value})}"

    def _start(self, lines, *flags):
        port = free_port("127.0.0.1", 0)
        common = ["port 0", f"tls-port {port}", "bind 127.0.0.1", f"unixsocket {port}", "user default off"]
        common += ["tls-cert-file tls.crt", "tls-key-file tls.key", "tls-ca-cert-file ca.crt", "user root on >root ~* &* +@all"]
        (self.directory / f"{port}.conf").write_text("\n".join(common + lines))
        process = subprocess.Popen(["redis-server", f"./{port}.conf", *flags], cwd=self.directory, stdout=subprocess.DEVNULL)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        client = redis.Redis(unix_socket_path=f"{self.directory}/{port}", username="root", password="root")  # noqa: S106
        self.servers.append(self._stack.enter_context(client))
        wait_until(client.ping)
        return port


def wait_until(condition):
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with suppress(redis.RedisError):
            if condition():
                return
        time.sleep(0.02)
    pytest.fail("Redis did not become ready")


@pytest.fixture(params=["single", "sentinel", "cluster"])
async def deployment(request, tmp_path):
    with ExitStack() as stack:
        yield Deployment(request.param, tmp_path, stack)
    # redis-py does not wait for the TLS shutdown of a failed connection.
    transports = asyncio.get_running_loop()._transports
    await eventually(lambda: not any(each._sock for each in transports.values()), "all connections are closed", 40)


async def use(url):
    directory = RedisDirectory(url)
    try:
        nodes = await directory.nodes()
        stream = open_stream(directory)
        await stream.append(b"batch")
        *_, (position, data) = await stream.read(b"0", 16, waits=True)
        assert data == b"batch"
        assert not await stream.read(position, 16, waits=False)
        return nodes
    finally:
        await directory.close()


async def test_credentials_are_required(deployment):
    assert await use(deployment.url()) == ()
    cases = [({"ssl_ca_certs": None}, "certificate verify failed"), ({"ssl_certfile": None, "ssl_keyfile": None}, "reached")]
    cases.append(({"password_file": None, "password": "hunter4"}, "invalid username-password"))
    if "sentinel" in deployment.url().partition(":")[0]:
        cases.append(({"sentinel_password_file": None, "sentinel_password": "hunter4"}, "invalid username-password"))
    for changes, cause in cases:
        with pytest.raises(PeerUnavailableError, match=cause) as caught:
            await use(deployment.url(**changes))
        assert "hunter" not in str(caught.value)


async def test_rotating_the_redis_password_or_certificate_fails_no_call(deployment):
    link = RedisLink(deployment.url())
    primary = deployment.servers[0]
    try:
        assert await link.run(INCREMENT) == [1]
        (deployment.directory / "password").write_text("rotated")
        assert await link.run(INCREMENT) == [2]
        primary.execute_command("ACL", "SETUSER", "kvferry", "resetpass", ">rotated")
        primary.client_kill_filter(user="kvferry")
        assert sorted(await asyncio.gather(*(link.run(INCREMENT) for _ in range(3)))) == [[3], [4], [5]]
        if len(deployment.servers) == 1:  # A Sentinel cannot reload its certificate.
            deployment.issue(Authority.create())
            primary.config_set("tls-cert-file", "./tls.crt")
            primary.client_kill_filter(user="kvferry")
            assert await link.run(INCREMENT) == [6]
    finally:
        await link.close()


@pytest.mark.parametrize(
    ("url", "message"),
    [("redis://h?password_file=/no/such", "cannot read password_file: No such"), ("redis://:p@h?password_file=/f", "both")],
)
def test_invalid_password_files_are_refused(url, message):
    with pytest.raises(ConfigError, match=message):
        RedisLink(url)
