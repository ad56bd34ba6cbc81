"""What operators are told: warnings and metrics for silent faults, honest evictions, and tenants' text in a terminal."""

import asyncio
import errno
import os
import re
import socket
import subprocess
import sys
from datetime import timedelta

import grpc
import httpx
import pytest

from kvferry.cli import blocks
from kvferry.config import Common
from kvferry.control import Acquire
from kvferry.keys import BlockKey
from kvferry.proto.codec import api
from kvferry.security import Credentials, credentials, reloading
from kvferry.security.authority import Authority
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import free_port
from tests.router.admin.api_rig import KEY, QUERY, TOKENS, admin_api
from tests.support.daemons import LAYOUT

LONGER = [*TOKENS, *[9] * LAYOUT.block_tokens]


@pytest.fixture(autouse=True)
def _check_files_at_once(monkeypatch):
    monkeypatch.setattr(reloading, "_CHECK_SECONDS", 0)
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)


async def list_warnings(admin):
    return "\n".join(each.message for each in (await admin("GetCluster")).warnings)


async def scrape(port):
    async with httpx.AsyncClient(trust_env=False) as http:
        return (await http.get(f"http://127.0.0.1:{port}/metrics")).text


@pytest.mark.parametrize(
    ("label", "option", "content"),
    [
        ("api_keys", "api_keys_file", "keys = []"),
        ("admin_key", "admin_key_file", "a"),
        ("engine_key", "engine_api_key_file", "b"),
    ],
)
async def test_a_key_file_that_fails_to_reload_is_reported_until_repaired(tmp_path, label, option, content):
    (path := tmp_path / "secret").write_text(content)
    async with admin_api(tmp_path, **{option: path}) as admin:
        for change, failed in (
            (lambda: path.write_text("hunter2\nx"), 1),
            (path.unlink, 1),
            (lambda: path.write_text(content), 0),
        ):
            change()
            assert f'kvferry_reload_failed{{file="{label}"}} {failed}.0' in (await admin.router.http.get("/metrics")).text
            warnings = await list_warnings(admin)
            assert (str(path) in warnings, "hunter2" in warnings) == (failed, False)


async def test_an_https_certificate_that_fails_to_reload_is_reported(tmp_path):
    Authority.create().issue(tmp_path, "router", ["127.0.0.1"], timedelta(days=1))
    async with serving([], wait_ready=False, http_cert_file=tmp_path / "tls.crt", http_key_file=tmp_path / "tls.key") as cluster:
        (tmp_path / "tls.key").write_text("")
        async with httpx.AsyncClient(base_url=cluster.url.replace("http:", "https:"), verify=False, trust_env=False) as http:  # noqa: S501
            assert 'kvferry_reload_failed{file="https"} 1.0' in (await http.get("/metrics")).text
            assert "cannot serve HTTPS" in (await http.post("/admin/api/GetCluster", json={})).text


async def test_mtls_files_that_fail_to_reload_are_reported(tmp_path, monkeypatch):
    Authority.create().issue(folder := tmp_path / "mtls", "kvferry-sidecar", ["sidecar.kvferry.internal"], timedelta(days=1))
    current = Credentials(folder)
    port = free_port()
    for module in ("kvferry.common.metrics", "kvferry.kvstore.daemon.pools.base"):  # The connections stay in plaintext.
        monkeypatch.setattr(f"{module}.get_credentials", lambda: current, raising=False)
    async with admin_api(tmp_path) as admin:
        await admin.add_instance("a", metrics_listen=f"127.0.0.1:{port}")
        assert "reload" not in await list_warnings(admin)
        (folder / credentials.KEY_FILE).write_text("")
        assert 'kvferry_sidecar_reload_failed{file="mtls"} 1.0' in await scrape(port)
        assert 'kvferry_reload_failed{file="mtls"} 1.0' in (await admin.router.http.get("/metrics")).text
        failures = re.findall(r"^(.*)'s reload failed.*no usable private key", await list_warnings(admin), re.MULTILINE)
        assert failures == ["a", "The router"]


@pytest.mark.parametrize(
    ("failing", "disk_bytes", "cause"),
    [
        ("_reserve", 1 << 20, "No space left"),
        ("DiskFiles.write_contents", 1 << 20, "No space left"),
        ("DiskFiles.read", 1, "single block"),
    ],
)
async def test_a_full_disk_tier_is_reported(tmp_path, monkeypatch, failing, disk_bytes, cause):
    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(f"kvferry.kvstore.disk.files.{failing}", fail)
    port = free_port()
    async with admin_api(tmp_path) as admin:
        await admin.add_instance("a", disk_dir=tmp_path / "disk", disk_bytes=disk_bytes, metrics_listen=f"127.0.0.1:{port}")
        if failing == "DiskFiles.write_contents":
            assert "disk tier" not in await list_warnings(admin)
        await admin.store("a")

        async def is_reported():
            return re.search(f"The disk tier of a.store0 is out of service: .*{cause}", await list_warnings(admin))

        await eventually(is_reported, "the warning appears")
        assert 'kvferry_sidecar_disk_failed{pool="a.store0"} 1.0' in await scrape(port)
        assert 'kvferry_disk_failed{node="a.store0"} 1.0' in (await admin.router.http.get("/metrics")).text


@pytest.mark.parametrize("has_disk", [False, True])
async def test_evicting_a_hard_pinned_prefix_fails_and_changes_nothing(tmp_path, has_disk):
    async with admin_api(tmp_path) as admin:
        await admin.add_instance("a", **({"disk_dir": tmp_path / "disk", "disk_bytes": 1 << 20} if has_disk else {}))
        key = await admin.store("a")
        longer = await admin.store("a", LONGER)
        await admin("PinPrefix", prefix=QUERY, hard=True)
        for query in (QUERY, {"key": key[:12]}, QUERY | {"token_ids": TOKENS[: LAYOUT.block_tokens]}):
            with pytest.raises(grpc.aio.AioRpcError, match="pinned with --hard"):
                await admin("EvictPrefix", prefix=query)
        assert await admin.count_cached() == [4, 4]
        assert (await admin("EvictPrefix", prefix={"key": longer})).operation.summary == "1 block evicted on a"


async def test_evicting_a_prefix_fails_if_a_pinned_copy_cannot_be_removed(tmp_path):
    async with admin_api(tmp_path) as admin:
        for name in "ab":
            await admin.add_instance(name)
            await admin.store(name)
        await admin("PinPrefix", prefix=QUERY, instance="a", hard=True)
        operation = (await admin("EvictPrefix", prefix=QUERY)).operation
        assert (operation.state, [each.instance for each in operation.results if each.error]) == ("failed", ["a"])
        assert await admin.count_cached() == [3, 3, 0, 0]


async def test_evicting_a_prefix_that_is_in_use_does_not_report_success(tmp_path):
    async with admin_api(tmp_path) as admin:
        await admin.add_instance("a")
        tokens = TOKENS[: LAYOUT.block_tokens]
        key = BlockKey(bytes.fromhex(await admin.store("a", tokens)))
        await admin.store("a")
        await admin.ranks["a"][0].worker.call(api.ACQUIRE, Acquire("user/prefill", (key,), 1, "acme", "version:7"))
        with pytest.raises(grpc.aio.AioRpcError, match="evicted only 2 blocks of longer prefixes"):
            await admin("EvictPrefix", prefix=QUERY | {"token_ids": tokens})


async def test_blocks_command_escapes_control_characters_in_tenant_names_and_request_ids(tmp_path, capsys):
    name = "x\x1b[2J\x9by\n:smile:[b]\u202eü\\"
    literal = r"x\x1b[2J\x9by\n:smile:[b]\u202eü" + "\\"
    async with admin_api(tmp_path) as admin:
        await admin.add_instance("a")
        await admin.store("a", request=f"r{name}", tenant=name)
        await admin.ranks["a"][0].worker.acquire(f"{name}/prefill", 1)
        for arguments in (["list"], ["namespaces"], ["--held"], ["explain", f"r{name}"]):
            assert await asyncio.to_thread(blocks.run, [*arguments, f"--router={admin.router.url}", f"--admin-key={KEY}"]) == 0
            output = capsys.readouterr().out
            assert literal in output
            assert all(line.isprintable() for line in output.split("\n"))


@pytest.mark.parametrize("source", ["variable", "file", "flag"])
def test_a_start_up_error_names_where_its_setting_came_from(tmp_path, source):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        (path := tmp_path / "kvferry.toml").write_text(f"[router]\nport = {port}")
        command = [sys.executable, "-m", "kvferry.cli", "router", f"--config={path}", *[f"--port={port}"] * (source == "flag")]
        environment = os.environ | ({} if source == "file" else {"KVFERRY_PORT": str(port)})
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    expected = {"variable": ["KVFERRY_PORT"], "file": [str(path)], "flag": []}[source]
    assert (result.returncode, re.findall(r"--port is set by (.*)\.\)", result.stderr)) == (2, expected), result.stderr
