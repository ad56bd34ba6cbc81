"""Processes of one host that have no token, certificate or other setting."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from kvferry.cli import main
from kvferry.cli.checks import network
from kvferry.config import Common, RouterConfig
from kvferry.errors import ConfigError
from kvferry.kvstore.directory.redis_url import require_protected_redis
from kvferry.router import credentials as router_credentials
from kvferry.router.credentials import RouterCredentials
from kvferry.security import PeerRole, get_credentials, list_warnings
from kvferry.security.issuer import Issuer
from kvferry.security.members import configure_member
from kvferry.security.state import StateDirectory
from tests.fakes.cluster import eventually
from tests.fakes.vllm import free_port
from tests.kvstore.directory.redis_rig import SingleRig
from tests.support.credentials import restoring_credentials
from tests.support.preloading import preload_router, preload_sidecar

pytestmark = pytest.mark.usefixtures("new_process")


@pytest.fixture(autouse=True)
def _keep_logging(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)


@contextlib.contextmanager
def running(python: str, log: Path, *arguments: str, **variables: str) -> Iterator[None]:
    command = [python, "-m", "kvferry.cli", *arguments]
    with log.open("ab") as output, subprocess.Popen(command, stderr=output, env=os.environ | variables) as process:
        try:
            yield
        finally:
            process.kill()


async def wait_for_line(log: Path, text: str) -> None:
    await eventually(lambda: text in log.read_text(), text, 60)


async def run_command(*arguments: str) -> int:
    with restoring_credentials():
        return await asyncio.to_thread(main, arguments)


async def test_only_its_own_user_can_list_or_erase_a_default_sidecar(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = tmp_path / "log"
    with running(preload_sidecar(), log, "daemon", f"--socket-dir={tmp_path}/s", "--pool-bytes=1MiB"):
        await wait_for_line(log, "ready for an engine")
        daemon = "--daemon=" + re.search(r"control=(\S+)", log.read_text())[1]
        commands = [("blocks", "namespaces", daemon), ("blocks", "erase", "--everything", "--yes", daemon)]
        other_state = tmp_path / "other"
        with monkeypatch.context() as other_user:
            other_user.setenv("KVFERRY_STATE_DIR", str(other_state))
            assert 0 not in [await run_command(*command) for command in commands]
            Issuer(StateDirectory(other_state), may_create=True)
            assert 0 not in [await run_command(*command) for command in commands]
        assert "did=erase" not in log.read_text()
        assert [await run_command(*command) for command in commands] == [0, 0]
        assert "did=erase" in log.read_text()


async def test_sidecar_explains_a_router_that_returns_without_its_state_directory(tmp_path: Path) -> None:
    directory = f"127.0.0.1:{free_port()}"
    log = tmp_path / "log"
    flags = (f"--socket-dir={tmp_path}/s", "--pool-bytes=1MiB", f"--directory={directory}")
    with running(preload_sidecar(), log, "daemon", *flags):
        await wait_for_line(log, "cannot announce this node")
        router = ("router", "--port=0", f"--directory-listen={directory}")
        with running(preload_router(), tmp_path / "router.log", *router, KVFERRY_STATE_DIR=str(tmp_path / "new")):
            await eventually(lambda: re.search("cannot announce.*loses its state directory", log.read_text()), "the cause", 60)
        with running(preload_router(), tmp_path / "router.log", *router):
            await wait_for_line(log, "announced again")


@pytest.mark.parametrize("options", [{}, {"directory_listen": "127.0.0.1:7000"}, {"directory": "redis://localhost"}])
async def test_router_and_sidecar_of_one_host_find_the_same_ca(options: dict[str, str]) -> None:
    with restoring_credentials():
        await RouterCredentials(RouterConfig(**options), contextlib.AsyncExitStack()).start()
        router = get_credentials().get()
    await configure_member(None, "127.0.0.1:7000")
    sidecar = get_credentials().get()
    assert sidecar.ca == router.ca
    assert sidecar.principal.roles == {PeerRole.SIDECAR}


async def test_routers_on_redis_share_their_hosts_join_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVFERRY_STATE_DIR", str(tmp_path))
    port = free_port()
    monkeypatch.setattr(router_credentials, "find_source_address", lambda _: "127.0.0.1")
    monkeypatch.setattr(router_credentials, "_REDIS_JOIN_PORT", port)
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(2):
            await RouterCredentials(RouterConfig(directory="redis://redis"), stack).start()
        assert Issuer(StateDirectory.locate()).build_token().routers == (f"127.0.0.1:{port}",)


@pytest.mark.parametrize(
    "url", ["redis://redis", "redis://localhost", "rediss://user@redis", "redis://:@redis", "redis+cluster://a:1,127.0.0.1:2"]
)
def test_redis_on_a_tcp_port_needs_a_password(url, monkeypatch):
    with pytest.raises(ConfigError, match=r"has no password.*KVFERRY_INSECURE=1"):
        require_protected_redis(url)
    monkeypatch.setenv("KVFERRY_INSECURE", "1")
    require_protected_redis(url)


@pytest.mark.parametrize("url", ["redis://:a@redis", "redis://redis?password_file=f", "unix:///redis.sock"])
def test_redis_on_a_unix_socket_or_with_a_password_is_accepted(url):
    assert require_protected_redis(url) is None


def test_router_with_an_open_redis_exits_and_names_the_cause():
    flags = ["--port=0", "--directory=redis://redis.invalid", "--join-listen=127.0.0.1:0", "--no-inference"]
    result = subprocess.run([sys.executable, "-m", "kvferry.cli", "router", *flags], capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "has no password" in result.stderr
    assert "password_file=PATH" in result.stderr


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
@pytest.mark.parametrize("password", ["", "secret"])
def test_doctor_fails_on_a_redis_url_without_a_password_and_names_the_remedy(tmp_path, password):
    with contextlib.ExitStack() as stack:
        rig = SingleRig(tmp_path, stack)
        rig.data[0].ask("CONFIG", "SET", "requirepass", password)
        row = network.directory(f"{rig.url}?socket_timeout=30")
    assert row.prevents_serving
    assert "password_file=PATH" in row.hint


async def test_state_directory_works_after_the_clock_was_a_week_ahead_at_its_creation(tmp_path, monkeypatch):
    class Ahead(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(days=7)

    monkeypatch.setenv("KVFERRY_STATE_DIR", str(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr("kvferry.security.authority.datetime", Ahead)
        Issuer(StateDirectory.locate(), may_create=True)
    await configure_member(None, "127.0.0.1:7000")
    assert get_credentials().get().principal.roles == {PeerRole.SIDECAR}


async def test_only_a_sidecar_without_a_directory_starts_without_a_state_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("KVFERRY_STATE_DIR", str(tmp_path / "file/state"))
    with pytest.raises(ConfigError, match="cannot use the state directory"):
        await configure_member(None, "127.0.0.1:7000")
    await configure_member(None)
    assert get_credentials() is not None


async def test_one_variable_selects_plaintext_and_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVFERRY_INSECURE", "1")
    await configure_member(None, "192.0.2.1:7000")
    await RouterCredentials(RouterConfig(directory_listen="127.0.0.1:7000"), contextlib.AsyncExitStack()).start()
    assert get_credentials() is None
    [warning] = list_warnings()
    assert "KVFERRY_INSECURE" in warning
