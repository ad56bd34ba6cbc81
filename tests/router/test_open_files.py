"""Routers and sidecars under a low open-file limit."""

import asyncio
import contextlib
import re
import resource
import socket
import sys

import aiohttp
import pytest

from kvferry.control import Empty
from kvferry.errors import OverloadedError, PeerUnavailableError
from kvferry.proto.codec import api, rpc
from tests.fakes.cluster import eventually
from tests.fakes.vllm import ANSWER, REQUEST, FakeVllm, free_port, listening
from tests.support.daemons import ROOT, Daemon, Worker, directory_server, processes, rank_info
from tests.support.ranks import open_rank

pytestmark = pytest.mark.slow

LIMIT = 160
NUM_CLIENTS = 150


def limit_files(pid, soft, hard=None):
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard or resource.prlimit(pid, resource.RLIMIT_NOFILE)[1]))


@contextlib.contextmanager
def exhausted(pid):
    """Leave a process no free descriptor, whichever it closes meanwhile."""
    before, _ = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    limit_files(pid, 3)
    try:
        yield
    finally:
        limit_files(pid, before)


class Router:
    """A router process over one prefill and one decode server, whose responses wait for ``decode.hold``."""

    def __init__(self, http, port, pid, decode):
        self.http = http
        self.port = port
        self.pid = pid
        self.decode = decode

    async def get(self, path):
        async with self.http.get(path) as response:
            return response.status, await response.text()

    async def complete(self):
        async with self.http.post("/v1/completions", json=REQUEST) as response:
            return response.status, response.headers.get("retry-after"), await response.json()

    async def is_ready(self):
        with contextlib.suppress(aiohttp.ClientConnectorError):
            return (await self.get("/ready"))[0] == 200

    async def assert_nobody_was_blamed(self):
        assert (await self.complete())[2]["text"] == ANSWER
        async with self.http.post("/admin/api/ListEvents", json={}) as response:
            assert {each["severity"] for each in (await response.json())["events"]} == {"info"}
        assert not re.search(r"^kvferry_undivided_requests_total\{", (await self.get("/metrics"))[1], re.MULTILINE)


@contextlib.asynccontextmanager
async def router_with(nofile):
    kept = {}
    port = free_port()
    async with listening(FakeVllm(kept)) as prefill_url, listening(decode := FakeVllm(kept)) as decode_url:
        flags = f"--port={port}", f"--prefill={prefill_url}", f"--decode={decode_url}", "--stall-timeout=600"
        command = "prlimit", f"--nofile={nofile}", sys.executable, "-m", "kvferry.cli", "router", *flags
        process = await asyncio.create_subprocess_exec(*command, cwd=ROOT)
        try:
            async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", connector=aiohttp.TCPConnector(limit=0)) as http:
                router = Router(http, port, process.pid, decode)
                await eventually(router.is_ready, "the router is ready", 60)
                yield router
        finally:
            process.kill()
            await process.wait()


async def send_burst(router):
    """Send all requests at once, and let none finish before each is either at the engine or refused."""
    router.decode.hold = asyncio.Event()
    requests = [asyncio.create_task(router.complete()) for _ in range(NUM_CLIENTS)]
    try:
        await eventually(
            lambda: len(router.decode.asked) + sum(each.done() for each in requests) >= NUM_CLIENTS, "all arrive", 30
        )
        assert await router.is_ready()
    finally:
        router.decode.hold.set()
    return await asyncio.gather(*requests)


async def test_the_router_raises_its_soft_open_file_limit():
    async with router_with(f"{LIMIT}:1024") as router:
        assert [body.get("text") for _, _, body in await send_burst(router)] == [ANSWER] * NUM_CLIENTS
        assert router.decode.fetched == NUM_CLIENTS


async def test_the_router_sheds_load_at_its_hard_open_file_limit():
    async with router_with(LIMIT) as router:
        responses = await send_burst(router)
        refused = [each for each in responses if each[2].get("text") != ANSWER]
        assert {status for status, _, _ in refused} == {429}
        assert all(1 <= int(retry_after) <= 60 for _, retry_after, _ in refused)
        assert f"it may open {LIMIT} files" in refused[0][2]["error"]["message"]
        assert router.decode.fetched == NUM_CLIENTS - len(refused) >= LIMIT // 8
        assert f'kvferry_rejected_requests_total{{why="open_files"}} {len(refused)}.0' in (await router.get("/metrics"))[1]
        await router.assert_nobody_was_blamed()


async def test_router_still_serves_requests_when_idle_connections_would_exhaust_its_file_descriptors():
    async with router_with(LIMIT) as router:
        with contextlib.ExitStack() as stack:
            for _ in range(NUM_CLIENTS):
                stack.enter_context(socket.create_connection(("127.0.0.1", router.port)))
            async with asyncio.timeout(30), aiohttp.ClientSession(f"http://127.0.0.1:{router.port}") as router.http:
                await router.assert_nobody_was_blamed()


async def test_router_that_runs_out_of_file_descriptors_marks_no_engine_as_faulty():
    async with router_with(1024) as router:
        with exhausted(router.pid):
            router.decode.hold = asyncio.Event()
            waiting = asyncio.create_task(router.complete())  # Uses the connection that is already open.
            await asyncio.sleep(3)  # Health checks run meanwhile.
            router.decode.hold.set()
            assert (await waiting)[0] in (200, 429)
            assert await router.is_ready()
        await router.assert_nobody_was_blamed()


async def test_a_sidecar_keeps_descriptors_for_its_control_port(tmp_path):
    async with directory_server(path := tmp_path / "directory.sock") as directory:
        daemon = Daemon("p", tmp_path, f"unix:{path}", within=("prlimit", f"--nofile=64:{LIMIT}"))
        try:
            host, _, port = (await daemon.ready(directory)).endpoint.tcp.rpartition(":")
            async with Worker(daemon.socket_dir, rank_info()), contextlib.AsyncExitStack() as stack:
                for _ in range(LIMIT):
                    stack.enter_context(socket.create_connection((host, int(port))))
                await eventually(lambda: "refused a connection" in daemon.log.read_text(), "the sidecar refuses connections")
                assert "open_files" in {each.reason for each in (await daemon.status()).refusals}
            assert "Too many open files" not in daemon.log.read_text()
        finally:
            await daemon.close()


async def test_engine_can_attach_while_idle_connections_flood_a_sidecar_with_a_low_open_file_limit(tmp_path):
    async with directory_server(path := tmp_path / "directory.sock") as directory:
        daemon = Daemon("p", tmp_path, f"unix:{path}", "--listen=127.0.0.1:0", within=("prlimit", f"--nofile=64:{LIMIT}"))
        try:
            info = await daemon.ready(directory)
            established = daemon.channel()
            await rpc.call(established, api.GET_STATUS, Empty(), 10, "p")
            with contextlib.ExitStack() as stack:
                for address in (info.endpoint.tcp, info.control):  # Data first, which must leave the control port's share.
                    host, _, port = address.rpartition(":")
                    for _ in range(LIMIT):
                        last = stack.enter_context(socket.create_connection((host, int(port)), timeout=5))
                    assert await asyncio.to_thread(last.recv, 1) == b""
                async with Worker(daemon.socket_dir, rank_info()):
                    assert (await rpc.call(established, api.GET_STATUS, Empty(), 10, "p")).engine_managed

                async def accepts_new_connections():
                    with contextlib.suppress(PeerUnavailableError):
                        return await daemon.status()

                async with asyncio.timeout(30):  # The silent connections are still open here, but the sidecar drops them.
                    while not await accepts_new_connections():  # noqa: ASYNC110
                        await asyncio.sleep(0.5)
            assert "Too many open files" not in daemon.log.read_text()
        finally:
            await daemon.close()


async def test_a_sidecar_without_descriptors_does_not_blame_its_peer(tmp_path):
    async with (
        processes(tmp_path) as pair,
        open_rank(pair.source.socket_dir) as source,
        open_rank(pair.target.socket_dir) as target,
    ):
        # The channel for requests is open after this, but no link for KV.
        await target.cache.decline("unknown", [source.cache.address])
        with exhausted(pair.source.process.pid), pytest.raises(OverloadedError, match="the sender has no room"):
            await source.hand_off(target, 1)
        report = await source.hand_off(target, 1)
        assert (report.path.value, report.detail) == ("shm", "")
