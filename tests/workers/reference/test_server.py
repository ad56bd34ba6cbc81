"""The worker's HTTPS API, as a router and as other callers see it."""

import asyncio
import json
import os
import socket
import ssl
import sys
from pathlib import Path

import httpx
import msgspec
import pytest

from kvferry.config import WorkerConfig
from kvferry.errors import ConfigError
from kvferry.security import PeerRole, credentials, get_credentials
from kvferry.types import Role
from kvferry.workers.reference import main
from tests.support.certificates import Pki
from tests.support.credentials import restoring_credentials
from tests.support.daemons import ROOT
from tests.workers.reference.rig import Node, build_order, running, wait_for

CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 4, "stream": True}


def connect(node):
    return httpx.AsyncClient(base_url=node.url, verify=get_credentials().get().client, trust_env=False, timeout=30)


def add_order(body, **fields):
    return {**body, "kvferry": msgspec.to_builtins(build_order("attempt", **fields))}


def parse_events(response):
    return [json.loads(each.removeprefix("data: ")) for each in response.text.split("\n\n")[:-2]]


async def get_status(node, context, target):
    """Return the status of a GET request, or None if the connection ends without one."""
    url = httpx.URL(node.url)
    reader, writer = await asyncio.open_connection(url.host, url.port, ssl=context)
    try:
        writer.write(f"GET {target} HTTP/1.1\r\nHost: worker\r\n\r\n".encode())
        line = await reader.readline()
    except (ConnectionError, ssl.SSLError):
        return None
    finally:
        writer.transport.abort()
    return int(line.split()[1]) if line.startswith(b"HTTP") else None


async def test_only_a_caller_with_the_router_role_is_served(tmp_path):
    pki = Pki(tmp_path / "pki")
    node = Node("x", Role.BOTH)
    with restoring_credentials():
        credentials.install(None)
        credentials.configure(pki / "sidecar", PeerRole.SIDECAR)
        async with running(tmp_path, node):
            assert await get_status(node, pki.create_context("router"), "/health") == 200
            for name in ("sidecar", "admin", "server"):
                for target in ("/health", "http://worker/health"):  # aiohttp takes a request's scheme from such a target.
                    assert await get_status(node, pki.create_context(name), target) == 403
            for name in ("missing", "expired", "foreign"):
                assert await get_status(node, pki.create_context(name), "/health") is None
            assert await get_status(node, None, "/health") is None


async def test_resumed_chat_repeats_no_opening_even_if_the_client_has_no_token(tmp_path):
    node = Node("x", Role.BOTH)
    body = {**CHAT, "return_token_ids": True}
    async with running(tmp_path, node), connect(node) as http:
        opening, *rest = parse_events(await http.post("/v1/chat/completions", json=add_order(body)))
        assert opening["choices"][0]["delta"]["role"] == "assistant"
        assert opening["prompt_token_ids"]
        assert parse_events(await http.post("/v1/chat/completions", json=add_order(body, is_resumed=True))) == rest


@pytest.mark.parametrize("is_prefill", [False, True])
async def test_resumed_stream_that_cannot_fit_into_the_cache_is_refused(is_prefill, tmp_path):
    node = Node("x", Role.BOTH, num_blocks=4)
    body = add_order({**CHAT, "max_tokens": None}, is_prefill=is_prefill, is_resumed=True, output=[5] * 64)
    async with running(tmp_path, node), connect(node) as http:
        response = await http.post("/v1/chat/completions", json=body)
    assert (response.status_code, response.json()["error"]["code"]) == (400, "context_length_exceeded")


async def test_health_reports_the_load_during_a_step_and_shutdown_abandons_that_step(tmp_path):
    node = Node("x", Role.BOTH, max_sequences=1)
    node.model.pause_at = 1
    async with running(tmp_path, node), connect(node) as http:
        requests = asyncio.gather(*(http.post("/v1/chat/completions", json=CHAT) for _ in range(2)), return_exceptions=True)
        await wait_for(lambda: node.model.paused.is_set() and node.instance.engine.scheduler.waiting, "one request waits")
        health = (await http.get("/health")).json()
        assert (health["num_running"], health["num_waiting"], health["usage"]) == (1, 1, 2 / 64)
        await node.stop_worker()
        assert all(isinstance(each, httpx.TransportError) for each in await requests)
        await wait_for(lambda: node.is_idle and not node.model.paused.is_set(), "the step has ended")


@pytest.mark.extended
async def test_health_check_of_the_image_passes_only_while_the_worker_serves(tmp_path):
    async def check(url):
        command = sys.executable, ROOT / "docker/healthcheck.py", url.replace("https", "tls")
        process = await asyncio.create_subprocess_exec(*command, env=os.environ | {"KVFERRY_MTLS_DIR": "unread"})
        return await process.wait()

    node = Node("x", Role.BOTH)
    async with running(tmp_path, node):
        assert await check(node.url) == 0
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        assert await check(f"https://127.0.0.1:{frozen.getsockname()[1]}") == 1


def test_worker_does_not_announce_a_wildcard_address():
    with pytest.raises(ConfigError, match="--advertise"):
        main.run(WorkerConfig(role=Role.BOTH, socket_dir=Path("unused"), listen="0.0.0.0:0"))
