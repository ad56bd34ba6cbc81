"""A router process outlives HTTP and HTTPS clients that leave at every stage. ``make sanitize-router`` runs it under ASan."""

import asyncio
import contextlib
import json
import os
import re
import socket
import ssl
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from random import Random

import httpx
import pytest

from tests.fakes import https
from tests.fakes.cluster import eventually, stream_events
from tests.fakes.failover import merge
from tests.fakes.streams import CHAT, StreamingEngine, encode, frame
from tests.fakes.token_engine import TEXT
from tests.fakes.vllm import free_port, listening
from tests.support.daemons import ROOT

NUM_DISCONNECTS = int(os.environ.get("KVFERRY_TEST_DISCONNECTS", "300"))
NUM_CLIENTS = 20
STAGES = ("connected", "handshake", "head", "body", "waiting", "first token", *["streaming"] * 6, "pipelining", "behind", "end")
WAYS = ("close", "close", "reset", "half close", "close_notify")


def stream_without_end(num_tokens, text):
    """Return a script that falls silent after some tokens. Otherwise the work would grow with the load on the machine."""

    async def script(events):
        yield frame(encode(events[0]))
        event = frame(encode(events[1]).replace(b" The", text))
        for _ in range(num_tokens):
            yield event
            await asyncio.sleep(0.002)
        await asyncio.Future()

    return script


class Engine(StreamingEngine):
    """A request's ``user`` is the stage at which its client will leave."""

    num_streams = 0

    async def _respond(self, request, body):
        scripts = {"end": [], "behind": [stream_without_end(8, b"x" * 50_000)]}
        self.scripts = scripts.get(body["user"], [stream_without_end(8, b"x")])
        self.num_streams += 1
        try:
            return await super()._respond(request, body)
        finally:
            self.num_streams -= 1


def visit(port, context, rng):
    """Make a request, and leave at a random stage in a random way."""
    stage = rng.choice(STAGES)
    way = rng.choice(WAYS)
    body = json.dumps(CHAT | {"stream": True, "user": stage}).encode()
    head = b"POST /v1/chat/completions HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n" % len(
        body
    )
    with contextlib.ExitStack() as stack:
        sock = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=60))
        if context and stage == "handshake":
            outgoing = ssl.MemoryBIO()
            with contextlib.suppress(ssl.SSLWantReadError):
                context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
            sock.sendall(outgoing.read()[: rng.choice([20, None])])
        elif context and stage != "connected":
            sock = stack.enter_context(context.wrap_socket(sock, server_hostname="localhost"))
        if stage not in ("connected", "handshake"):
            sock.sendall({"head": head[:30], "body": head + body[:30]}.get(stage, head + body))
        num_events = {"first token": 1, "behind": 2, "streaming": rng.randint(3, 6), "pipelining": 4, "end": 99}.get(stage, 0)
        received = b""
        while received.count(b"\n\n") < num_events and b"[DONE]" not in received:
            received += (part := sock.recv(1 << 16))
            assert part, "the router closed the connection"
            assert received.startswith(b"HTTP/1.1 200"), received
        if stage == "pipelining":
            sock.sendall(head[: rng.choice([30, None])])
        leave(sock, way)


def leave(sock, way):
    if way == "reset":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    elif way == "half close":
        sock.shutdown(socket.SHUT_WR)
    elif way == "close_notify" and isinstance(sock, ssl.SSLSocket):
        sock.setblocking(False)
        with contextlib.suppress(OSError):
            sock.unwrap()


@contextlib.asynccontextmanager
async def run_router(log, *flags):
    """Yield a client of a router process, and require that it then exits cleanly."""
    port = free_port()
    command = (sys.executable, "-X", "faulthandler", "-m", "kvferry.cli", "router", "--host=127.0.0.1", f"--port={port}")
    with log.open("w") as stderr:
        process = await asyncio.create_subprocess_exec(*command, *flags, *https.list_router_flags(), cwd=ROOT, stderr=stderr)
    verify = https.create_client_context() or False
    try:
        async with httpx.AsyncClient(base_url=https.format_url(port), verify=verify, timeout=60, trust_env=False) as http:

            async def is_ready():
                with contextlib.suppress(httpx.ConnectError):
                    return (await http.get("/ready")).is_success

            await eventually(is_ready, "the router is ready", 120)
            yield http
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        assert await process.wait() == 0, log.read_text()[-3000:]


@pytest.mark.slow
@pytest.mark.parametrize("scheme", [pytest.param("http", marks=pytest.mark.extended), "https"])
async def test_router_survives_clients_that_disconnect(scheme, run_seed, tmp_path, monkeypatch):
    monkeypatch.setattr(https, "IS_ON", False)  # TLS ends at the router, as in the chart.
    async with listening(Engine({})) as prefill, listening(engine := Engine({})) as decode:
        monkeypatch.setattr(https, "IS_ON", scheme == "https")
        async with run_router(tmp_path / "log", f"--prefill={prefill}", f"--decode={decode}") as http:
            seeds = iter(range(NUM_DISCONNECTS))
            context = https.create_client_context()

            def keep_visiting():
                for seed in seeds:
                    visit(http.base_url.port, context, Random(f"{run_seed} {seed}"))

            with ThreadPoolExecutor(NUM_CLIENTS) as threads:
                visits = [asyncio.wrap_future(threads.submit(keep_visiting)) for _ in range(NUM_CLIENTS)]
                assert await asyncio.gather(*visits, return_exceptions=True) == [None] * NUM_CLIENTS

            async def is_idle():
                return not engine.num_streams and "kvferry_requests_running 0.0" in (await http.get("/metrics")).text

            await eventually(is_idle, "every request has ended", 60)
            response = await http.post("/v1/chat/completions", json=CHAT | {"stream": True, "user": "end"})
            assert merge(stream_events(response))["content"] == TEXT
            assert ('relay="native"' in (await http.get("/metrics")).text) == (scheme == "http")
    assert not re.findall(r".*(?:Traceback|ERROR).*", (tmp_path / "log").read_text())
