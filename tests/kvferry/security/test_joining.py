"""Join tokens, and the state directory that they come from, against a real join port."""

import asyncio
import contextlib
import errno
import os
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from kvferry.cli import main
from kvferry.cli.checks import network
from kvferry.config import RouterConfig
from kvferry.config.common import Common
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.router.api.joins import serve_joins
from kvferry.router.credentials import RouterCredentials, choose_join_listen
from kvferry.security import PeerRole, get_credentials, joining
from kvferry.security.credentials import install
from kvferry.security.issuer import Issuer
from kvferry.security.local_routers import LocalRouter, choose_router, identify_network, list_routers, publish_router
from kvferry.security.members import configure_member
from kvferry.security.state import StateDirectory
from kvferry.security.tokens import JoinToken, read_token
from kvferry.workers.audit.orders import read_key
from tests.fakes.cluster import eventually
from tests.fakes.vllm import free_port

pytestmark = pytest.mark.usefixtures("new_process")


@pytest.fixture
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("KVFERRY_STATE_DIR", str(tmp_path / "state"))
    return StateDirectory.locate()


@pytest.fixture
def issuer(state):
    return Issuer(state, may_create=True)


@pytest.fixture
async def token(issuer):
    async with serve_joins(issuer, "127.0.0.1:0") as address:
        issuer.record_address(address)
        yield issuer.build_token()


async def join(token):
    return await asyncio.to_thread(joining.join, token)


async def start_router(**options):
    async with contextlib.AsyncExitStack() as stack:
        credentials = RouterCredentials(RouterConfig(**options), stack)
        await credentials.start()
        return credentials.keys


async def test_token_buys_only_the_role_of_a_sidecar(token):
    credentials = await join(JoinToken.decode(token.encode()))
    assert credentials.get().principal.roles == {PeerRole.SIDECAR}


async def test_token_holds_no_key_that_commands_a_router(token, monkeypatch):
    keys = await start_router(join_listen="127.0.0.1:0")
    monkeypatch.setenv("KVFERRY_TOKEN", token.encode())
    assert read_key() == keys.audit_key.hex()
    assert len({keys.admin_key, keys.order_key, read_key(), token.secret.hex()}) == 4
    assert keys == await start_router(join_listen="127.0.0.1:0")


def test_each_wrong_or_missing_character_is_reported_without_quoting_the_token(issuer):
    code, _, address = issuer.build_token("router:7001").encode().partition("@")
    mistakes = [code, f"{code}@", f"{code}@router", f"é{code}@{address}"]
    for index in range(len(code) - 1):  # The last character has spare bits.
        replacements = ("", "é", "A" if code[index] != "A" else "B")
        mistakes += [f"{code[:index]}{each}{code[index + 1 :]}@{address}" for each in replacements]
    for mistake in mistakes:
        with pytest.raises(ConfigError, match="KVFERRY_TOKEN is mistyped") as caught:
            read_token({"KVFERRY_TOKEN": mistake})
        assert mistake[50:70] not in str(caught.value)


async def test_token_of_a_lost_state_directory_is_not_sent_to_the_new_router(token, tmp_path, caplog):
    earlier = Issuer(StateDirectory(tmp_path / "lost"), may_create=True).build_token(token.routers[0])
    with pytest.raises(ConfigError, match="another fleet or has lost its state directory"):
        await join(earlier)
    assert "refused a certificate" not in caplog.text


async def test_server_that_only_has_a_copy_of_the_ca_certificate_is_not_trusted(token, issuer, tmp_path):
    other = Issuer(StateDirectory(tmp_path / "other"), may_create=True)
    other.ca = issuer.ca
    async with serve_joins(other, "127.0.0.1:0") as address:
        with pytest.raises(ConfigError, match="cannot verify the router"):
            await join(replace(token, routers=(address,)))


async def test_replaced_token_works_until_it_is_retired(token, capsys, monkeypatch):
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)
    assert main(["token", "--rotate"]) == 0
    new = JoinToken.decode(capsys.readouterr().out.strip())
    assert new.secret != token.secret
    await join(token)
    await join(new)
    assert main(["token", "--retire"]) == 0
    await join(new)
    with pytest.raises(ConfigError, match="has retired it"):
        await join(token)


async def test_any_router_of_a_token_will_do(token):
    down = f"127.0.0.1:{free_port()}"
    await join(replace(token, routers=(down, *token.routers)))
    with pytest.raises(PeerUnavailableError, match=f"no router takes tokens at {down}"):
        await join(replace(token, routers=(down,)))


async def test_sidecar_waits_for_its_router_and_renews_a_certificate_that_expires_in_an_outage(issuer, monkeypatch, caplog):
    monkeypatch.setattr("kvferry.security.issuer.SIDECAR_LIFETIME", timedelta(seconds=3))
    monkeypatch.setattr(joining, "_MAX_SLEEP_SECONDS", 0.25)
    address = f"127.0.0.1:{free_port()}"
    waiting = asyncio.create_task(joining.join_and_renew(issuer.build_token(address)))
    await eventually(lambda: "waiting for a router" in caplog.text, "the first attempt fails", 30)
    async with serve_joins(issuer, address):
        credentials = await waiting
    await eventually(lambda: credentials.error and credentials.get().expires_at < time.time(), "the certificate expires", 30)
    assert "renewal failed" in credentials.describe_failure()
    monkeypatch.undo()  # With the next certificate, the thread is idle until the tests end.
    async with serve_joins(issuer, address):
        await eventually(lambda: not credentials.describe_failure(), "the certificate is renewed", 30)
    assert credentials.get().expires_at > time.time() + 3600


async def test_sidecar_joins_through_its_directorys_host_if_the_tokens_address_is_outdated(token, monkeypatch):
    port = token.routers[0].rpartition(":")[2]
    monkeypatch.setenv("KVFERRY_TOKEN", replace(token, routers=(f"127.0.0.2:{port}",)).encode())
    async with asyncio.timeout(30):
        await configure_member(None, "127.0.0.1:7000")
    assert get_credentials().get().principal.roles == {PeerRole.SIDECAR}


async def test_tokens_port_in_place_of_the_directory_is_named(token):
    install(await join(token))
    row = await asyncio.to_thread(network.directory, token.routers[0])
    assert "--directory-listen" in row.hint


async def test_state_directory_that_is_lost_under_a_running_router_is_named(token, state):
    shutil.rmtree(state.path)
    with pytest.raises(PeerUnavailableError, match="its state directory is lost"):
        await join(token)


@pytest.mark.parametrize("name", ["ca", "join-secrets", "audit-key"])
async def test_router_does_not_replace_a_part_of_its_state(token, state, name):
    (state.path / name).rename(state.path / "moved")
    with pytest.raises(ConfigError, match=f"{name} is missing or damaged"):
        await start_router(join_listen="127.0.0.1:0")


async def test_state_directory_must_be_writable_only_at_the_first_start(state, monkeypatch):
    def refuse(*_, **__):  # Root ignores permissions.
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "mkdir", refuse)
        with pytest.raises(ConfigError, match=r"cannot use the state directory .*Read-only file system.*KVFERRY_STATE_DIR"):
            await start_router(join_listen="127.0.0.1:0")
        assert not (await start_router()).admin_key
    keys = await start_router(join_listen="127.0.0.1:0")
    monkeypatch.setattr(Path, "mkdir", refuse)
    assert await start_router(join_listen="127.0.0.1:0") == keys


@pytest.mark.parametrize("is_terminal", [True, False])
async def test_first_start_prints_the_admin_key_only_to_a_terminal(state, capsys, monkeypatch, is_terminal):
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    async with contextlib.AsyncExitStack() as stack:
        credentials = RouterCredentials(RouterConfig(join_listen="127.0.0.1:0"), stack)
        await credentials.start()
        credentials.announce(stack.enter_context(socket.create_server(("127.0.0.1", 0))))
    printed = capsys.readouterr().out
    assert Issuer(state).build_token().encode() in printed
    assert (state.read("admin-key") in printed) == is_terminal


def test_retiring_a_token_keeps_the_link_and_the_mode_of_the_secrets(issuer, state, tmp_path):
    old = issuer.build_token("router:1").secret
    target = (state.path / "join-secrets").rename(tmp_path / "shared")
    target.chmod(0o660)
    (state.path / "join-secrets").symlink_to(target)
    issuer.rotate()
    issuer.retire()
    assert old.hex() not in target.read_text()
    assert target.stat().st_mode & 0o777 == 0o660


def test_state_directory_may_start_with_a_tilde(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("KVFERRY_STATE_DIR", "~/kv")
    assert StateDirectory.locate().path == tmp_path / "kv"


def test_routers_that_start_together_agree_on_private_secrets(state):
    with ThreadPoolExecutor(8) as pool:
        tokens = set(pool.map(lambda _: Issuer(state, may_create=True).build_token("router:7001"), range(8)))
    assert len(tokens) == 1
    secret_paths = [state.path, state.path / "join-secrets", state.path / "audit-key", state.path / "ca/tls.key"]
    assert [path for path in secret_paths if path.stat().st_mode & 0o077] == []


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ""),
        ({"directory_listen": "192.0.2.1:7000"}, "192.0.2.1:7001"),
        ({"directory_listen": "[::]:7000"}, "[::]:7001"),
        ({"directory_listen": "127.0.0.1:7000"}, ""),
        ({"directory": "redis://:a/b#c@d?e@localhost"}, ""),
        ({"directory": "redis+cluster://127.0.0.1:1,127.0.0.1:2?password=ab"}, ""),
        ({"directory_listen": "192.0.2.1:7000", "mtls_dir": Path("certs")}, ""),
        ({"directory": "redis://redis", "join_listen": "192.0.2.1:7001"}, "192.0.2.1:7001"),
    ],
)
def test_router_takes_tokens_if_its_directory_is_on_the_network(options, expected):
    assert choose_join_listen(RouterConfig(**options)) == expected


@pytest.mark.parametrize("directory", ["192.0.2.1:7000", "redis://192.0.2.1"])
async def test_sidecar_without_a_token_refuses_a_directory_on_the_network_and_names_both_remedies(directory):
    with pytest.raises(ConfigError, match=r"KVFERRY_TOKEN.*KVFERRY_INSECURE=1"):
        await configure_member(None, directory)


def test_admin_key_is_offered_only_to_a_running_router_of_this_host(state):
    router = LocalRouter(
        "http://127.0.0.1:8080", ("127.0.0.1", "localhost"), identify_network(), takes_admin_key=True, uses_ca=True
    )
    with publish_router(state, router):
        [path] = state.path.glob("router-*")
        content = path.read_bytes()
        routers = list_routers(state)
    assert choose_router(routers, "http://127.0.0.1:8000", is_default=True) == router
    assert choose_router(routers, "http://localhost:8080", is_default=False) == router
    for url in ("http://127.0.0.1:8000", "http://other:8080", "http://localhost:8080/proxied"):
        assert choose_router(routers, url, is_default=False) is None
    path.write_bytes(content)  # A killed router leaves its record.
    assert list_routers(state) == []
