"""The sidecar's probes and metrics."""

import asyncio
import contextlib
import socket
from dataclasses import replace
from http import HTTPStatus

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvferry.config import DaemonConfig, PathPolicy
from kvferry.control import Drain, Receive
from kvferry.errors import ConfigError, KvferryError
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.daemon.monitoring.http import json_response, serve_http
from kvferry.proto.codec import api, rpc
from kvferry.types import decode_owner
from tests.fakes.vllm import free_port
from tests.router.conftest import patient_router  # noqa: F401
from tests.support.daemons import LAYOUT, LocalDaemon, LocalStore, Worker, eventually, rank_info, worker_info
from tests.support.ranks import open_rank

ROUTES = {"/health": lambda: json_response(HTTPStatus.OK, status="ok")}


@contextlib.asynccontextmanager
async def sidecar(name, folder, kind=LocalDaemon):
    daemon = kind(name, folder, "", PathPolicy.AUTO, 64 << 10)
    address = f"127.0.0.1:{free_port()}"
    daemon._config = replace(daemon._config, metrics_listen=address)
    await daemon.start()
    try:
        async with httpx.AsyncClient(base_url=f"http://{address}", trust_env=False, verify=False, timeout=60) as daemon.http:  # noqa: S501
            yield daemon
    finally:
        await daemon.close()


async def scrape(daemon, name, **labels):
    families = text_string_to_metric_families((await daemon.http.get("/metrics")).text)
    samples = [each for family in families for each in family.samples if each.name == f"kvferry_sidecar_{name}"]
    [value] = [each.value for each in samples if labels.items() <= each.labels.items()]
    return value


async def probe(daemon):
    health = await daemon.http.get("/health")
    ready = await daemon.http.get("/ready")
    return health.status_code, ready.status_code, ready.json()["state"]


async def exchange(port, request):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        writer.write(request)
        return await reader.read()


async def test_sidecar_is_live_throughout_and_ready_only_with_an_engine(tmp_path):
    async with sidecar("p", tmp_path) as daemon:

        async def is_starting():
            return await probe(daemon) == (200, 503, "starting")

        assert await is_starting()
        assert await scrape(daemon, "state", state="starting") == 1
        async with Worker(daemon.socket_dir, rank_info()):
            assert await probe(daemon) == (200, 200, "ready")
            assert await scrape(daemon, "state", state="starting") == 0
        await eventually(is_starting, "the engine has detached", 60)
        async with Worker(daemon.socket_dir, rank_info()):
            daemon.node.holds.receive(Receive("r", LAYOUT.block_tokens, (0,), 0, 90.0))
            async with contextlib.aclosing(rpc.stream(daemon.channel(), api.DRAIN, Drain(60), 90, "p")) as progress:
                await anext(progress)
                assert await probe(daemon) == (200, 503, "draining")


@pytest.mark.parametrize("path", ["shm", "tcp"])
async def test_metrics_count_handoffs_failures_and_fallbacks(tmp_path, path):
    async with (
        sidecar("p", tmp_path) as source,
        sidecar("d", tmp_path) as target,
        open_rank(source.socket_dir) as prefill,
        open_rank(target.socket_dir) as decode,
    ):
        if path == "tcp":
            (target.socket_dir / "data.sock").unlink()
        report = await prefill.hand_off(decode, 2)
        assert (report.path.value == "shm") == (path == "shm")
        labels = {"traffic": "handoff", "path": report.path.value}  # On a host with an RDMA device, that is the fallback.
        assert await scrape(source, "transfers_total", **labels, outcome="complete") == 1
        assert await scrape(source, "transfer_bytes_total", **labels) == 2 * LAYOUT.block_bytes
        assert await scrape(source, "path_fallbacks_total", path=labels["path"]) == (path == "tcp" or bool(report.detail))
        assert await scrape(source, "pool_capacity_blocks") == source.node.state.generation.store.layout.blocks
        assert await scrape(target, "receives_total", outcome="complete") == 1
        target.node.holds.receive(Receive("held", 2 * LAYOUT.block_tokens, (30, 31), 0, 90.0))
        assert await scrape(target, "pool_blocks", pool="d", state="owned") == 2


async def test_metrics_count_a_failed_transfer_at_both_ends(tmp_path):
    async with (
        sidecar("p", tmp_path, LocalStore) as source,
        sidecar("d", tmp_path, LocalStore) as target,
        Worker(source.socket_dir, worker_info()) as writer,
        Worker(target.socket_dir, worker_info()) as reader,
    ):
        await writer.acquire("s", 2)
        revoked = target.open_grant("r", 8, seconds=90)
        await reader.release(decode_owner("r"))
        with pytest.raises(KvferryError) as sent:
            await source.send("s", revoked)
        with pytest.raises(KvferryError) as received:
            await target.await_grant(revoked)
        assert await scrape(source, "transfers_total", outcome=sent.value.reason.value) == 1
        assert await scrape(target, "receives_total", outcome=received.value.reason.value) == 1
        assert await scrape(source, "transfers_in_flight") == 0


async def test_occupied_port_is_a_configuration_error(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        config = DaemonConfig(socket_dir=tmp_path / "p", pool_bytes=4096, metrics_listen=f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(ConfigError, match="--metrics-listen"):
            async with serve(config):
                pass


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"GET /health/?verbose=1 HTTP/1.0", 200),
        (b"HEAD /health HTTP/1.1", 200),
        (b"GET / HTTP/1.1", 404),
        (b"POST /health HTTP/1.1", 405),
        (b"\xff\x00", 400),
        pytest.param(b"GET /health HTTP/1.1\r\nx: " + b"x" * 17_000, 431, id="long"),
    ],
)
async def test_http_listener_returns_the_right_status_for_each_request_and_no_body_for_head(head, status):
    async with serve_http("127.0.0.1:0", ROUTES) as port:
        response = await exchange(port, head + b"\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 %d " % status)
    assert response.endswith(b"\r\n\r\n") == head.startswith(b"HEAD")


async def test_idle_connections_do_not_block_probes():
    with contextlib.ExitStack() as stack:
        async with serve_http("127.0.0.1:0", ROUTES) as port:
            for _ in range(80):
                stack.callback((await asyncio.open_connection("127.0.0.1", port))[1].close)
            assert (await exchange(port, b"GET /health HTTP/1.1\r\n\r\n")).endswith(b'{"status": "ok"}')
