"""A router that is stopped or whose event loop is blocked blames nobody for the time that it lost."""

import asyncio
import contextlib
import json
import subprocess
import sys
import time

import httpx
import pytest

from kvferry.bench.router.engine import build_announcement
from kvferry.errors import PeerUnavailableError, Where
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.http import session as sessions
from kvferry.types import Role
from tests.fakes.cluster import eventually
from tests.fakes.freezing import frozen
from tests.fakes.vllm import ANSWER, REQUEST, FakeVllm, free_port, listening, vllm_cluster


def block_loop(seconds):
    asyncio.get_running_loop().call_soon(time.sleep, seconds)


async def test_router_stall_during_a_connect_is_not_a_failure_to_connect(monkeypatch):
    monkeypatch.setattr(sessions, "_CONNECT_SECONDS", 1.0)
    async with listening(FakeVllm({})) as url, contextlib.AsyncExitStack() as stack:
        stack.push_async_callback((session := sessions.Session()).close)
        block_loop(1.2)
        with await session.request(url, "/v1/models", {}, None) as response:
            assert response.status == 200


async def test_router_event_loop_stall_during_a_request_upload_does_not_trigger_the_idle_timeout():
    async with vllm_cluster([{}], [{}], idle_timeout=1.5) as router:

        async def send_in_parts():
            yield b" "
            await eventually(lambda: router.cluster.router._admission.running, "the router is reading the body")
            block_loop(1.7)
            await asyncio.sleep(0.01)
            yield json.dumps(REQUEST).encode()

        response = await router.http.post("/v1/completions", content=send_in_parts())
        assert (response.status_code, response.json().get("text")) == (200, ANSWER)


async def test_connection_that_is_lost_during_a_router_stall_is_retried_without_blame(monkeypatch, caplog):
    open_response = Client.open
    stalls = [1.5]

    async def stall_once(client, path, *arguments, **options):
        if path == "/v1/completions" and stalls:
            block_loop(stalls.pop())
            await asyncio.sleep(0.01)
            raise PeerUnavailableError("the instance failed", where=Where(peer=client.name))
        return await open_response(client, path, *arguments, **options)

    async with vllm_cluster([{}], [{}]) as router:
        monkeypatch.setattr(Client, "open", stall_once)
        assert (await router.ask()).status_code == 200
    assert "the router stalled during" in caplog.text
    assert "suspect" not in caplog.text


def reserve_address():
    return f"127.0.0.1:{free_port()}"


@pytest.mark.slow
async def test_router_that_is_frozen_for_seconds_loses_no_request_instance_or_directory_entry(tmp_path):
    address = reserve_address()
    directory_address = reserve_address()
    kept = {}
    prefill = FakeVllm(kept)
    decode = FakeVllm(kept)
    async with contextlib.AsyncExitStack() as stack:
        urls = [await stack.enter_async_context(listening(each)) for each in (prefill, decode)]
        flags = [f"--port={address.partition(':')[2]}", f"--directory-listen={directory_address}", "--admin-listen=127.0.0.1:0"]
        flags += [f"--prefill={urls[0]}", f"--decode={urls[1]}", "--idle-timeout=5", "--stall-timeout=5", "--die-with-parent"]
        log = stack.enter_context((tmp_path / "log").open("w"))
        router = stack.enter_context(subprocess.Popen([sys.executable, "-m", "kvferry.cli", "router", *flags], stderr=log))  # noqa: ASYNC220
        stack.callback(router.kill)
        http = await stack.enter_async_context(httpx.AsyncClient(base_url=f"http://{address}", timeout=60, trust_env=False))
        directory = GrpcDirectory(directory_address, 30)
        stack.push_async_callback(directory.close)

        async def is_ready():
            with contextlib.suppress(httpx.TransportError):
                return (await http.get("/ready")).is_success

        await eventually(is_ready, "the router is ready", 60)
        prefill.hold = asyncio.Event()
        asking = asyncio.create_task(http.post("/v1/completions", json=REQUEST))
        await eventually(lambda: prefill.asked, "the prefill has started")
        await directory.announce(node := build_announcement("sidecar", Role.DECODE, "", directory_address), 5)
        with frozen(router.pid):
            prefill.hold.set()
            await asyncio.sleep(6)
        assert [each.address for each in await directory.nodes()] == [node.address]
        assert (await asking).json()["kvferry"]["attempts"] == 1
        await eventually(lambda: "the router did not run" in (tmp_path / "log").read_text(), "the stall is logged")
    assert "not ready" not in (tmp_path / "log").read_text()
