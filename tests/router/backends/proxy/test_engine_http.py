"""The router's HTTP client, against aiohttp's server and against servers that send given bytes."""

import asyncio
import contextlib
import gc
import hashlib
import math
import socket

import pytest
import uvloop
from aiohttp import web

from kvferry.errors import InvalidRequestError, PeerUnavailableError
from kvferry.router.backends.proxy.http import session as sessions
from kvferry.router.backends.proxy.http.session import Session
from kvferry.router.payloads.spliced import Spliced

OK = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"
CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
LARGE = bytes(range(256)) * (96 << 10)  # More than the kernel buffers.


@pytest.fixture
async def session(monkeypatch):
    monkeypatch.setattr(sessions, "_KEEPALIVE_SECONDS", 600)  # Reuse must not depend on the machine's speed.
    session = Session()
    yield session
    await session.close()


async def fetch(session, url, path="/", headers=None, body=None):
    with await session.request(url, path, headers or {}, body) as response:
        return response.status, await response.read()


@contextlib.asynccontextmanager
async def serve(handler, host="127.0.0.1"):
    """Yield the port of an aiohttp server."""
    runner = web.ServerRunner(web.Server(handler, handler_cancellation=True))
    await runner.setup()
    await web.TCPSite(runner, host, 0).start()
    try:
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


class Script:
    """A server that answers each request's head with the next reply. None closes the connection, as does an empty last part."""

    def __init__(self, *replies):
        self.replies = list(replies)
        self.num_connections = 0
        self._tasks = []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for writer, _ in self._tasks:
            writer.transport.abort()
        await self.wait_for_disconnects()

    async def wait_for_disconnects(self):
        await asyncio.gather(*(task for _, task in self._tasks))

    async def _serve(self, reader, writer):
        self.num_connections += 1
        self._tasks.append((writer, asyncio.current_task()))
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n") and (reply := self.replies.pop(0)):
                parts = reply if isinstance(reply, list) else [reply]
                writer.writelines(parts)
                if not parts[-1]:
                    return


@pytest.mark.parametrize(
    "body", [None, b"", b"{}", LARGE, Spliced([b"[", memoryview(LARGE), b"]"])], ids=lambda body: len(body or "")
)
async def test_request_arrives_whole_and_the_connection_is_reused(session, body):
    seen = []

    async def echo(request):
        received = await request.content.read()
        seen.append((request.method, request.raw_path, {**request.headers}, hashlib.sha256(received).digest(), request.transport))
        return web.Response(body=received)

    async with serve(echo) as port:
        for _ in range(2):
            result = await fetch(session, f"http://localhost:{port}/pool", "/metrics?name[]=a b", {"x-a": "1, 2"}, body)
            assert result == (200, bytes(body or b""))
    length = {} if body is None else {"content-length": str(len(body))}
    headers = {"x-a": "1, 2", "host": f"localhost:{port}", "accept-encoding": "identity", **length}
    method, path, received, digest, _ = seen[0]
    assert (method, path) == ("GET" if body is None else "POST", "/pool/metrics?name%5B%5D=a+b")
    assert ({name.lower(): value for name, value in received.items()}, digest) == (
        headers,
        hashlib.sha256(bytes(body or b"")).digest(),
    )
    assert seen[0] == seen[1]


async def test_credentials_in_the_url_are_sent_but_not_shown(session):
    async def echo(request):
        return web.Response(text=request.headers["authorization"])

    async with serve(echo) as port:
        url = f"http://Aladdin:open%20sesame@127.0.0.1:{port}"
        assert await fetch(session, url) == (200, b"Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==")  # RFC 7617's example
    with pytest.raises(PeerUnavailableError, match="cannot connect: connection refused") as raised:
        await fetch(session, url)
    assert "sesame" not in str(raised.value)


@pytest.mark.parametrize("value", ["a\r\nx-b: c", "a\nb", "a\rb"])
async def test_line_break_in_a_header_is_refused(session, value):
    async with Script() as server:
        with pytest.raises(InvalidRequestError, match="line break"):
            await fetch(session, server.url, headers={"x-a": value})
    assert server.num_connections == 0


@pytest.mark.parametrize(
    ("reply", "num_connections"),
    [
        (b"HTTP/1.1 103 Early Hints\r\ncontent-encoding: x\r\n\r\n" + OK, 1),
        (CHUNKED + b"1;x=y\r\no\r\n1\r\nk\r\n0\r\ntrailer: 1\r\n\r\n", 1),
        (OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n"), 2),
        ([b"HTTP/1.0 200 OK\r\n\r\nok", b""], 2),
        (OK + OK.replace(b"ok", b"no"), 2),
        (OK + b"junk", 2),
    ],
    ids=["interim", "trailer", "close", "until the end", "two responses", "junk"],
)
async def test_each_kind_of_http_body_framing_is_read_as_one_response(session, reply, num_connections):
    async with Script(reply, reply) as server:
        assert [await fetch(session, server.url, body=b"") for _ in range(2)] == [(200, b"ok")] * 2
    assert server.num_connections == num_connections


@pytest.mark.parametrize(
    ("reply", "why"),
    [
        (None, "the server disconnected"),
        ([OK[:-1], b""], "disconnected during its response"),
        ([CHUNKED + b"2\r\nok\r\n", b""], "disconnected during its response"),
        (CHUNKED + b"zz\r\n", "not valid HTTP"),
        (b"\x16\x03\x01", "not valid HTTP"),
        (b"HTTP/1.1 101 Switching\r\nconnection: upgrade\r\nupgrade: h2c\r\n\r\n", "not valid HTTP"),
        (b"HTTP/1.1 200 OK\r\nx-a: " + b"a" * (1 << 20), "headers exceed"),
        (OK.replace(b"OK\r\n", b"OK\r\ncontent-encoding: gzip\r\n"), "compressed"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
async def test_broken_response_names_the_server_and_the_fault(session, reply, why):
    async with Script(reply, OK) as server:
        with pytest.raises(PeerUnavailableError, match=why) as raised:
            await fetch(session, server.url)
        assert raised.value.where.peer == server.url
        assert await fetch(session, server.url) == (200, b"ok")


async def test_request_is_resent_if_the_server_closes_the_idle_connection_at_the_same_moment(session, monkeypatch):
    monkeypatch.setattr(sessions, "_CROSSING_SECONDS", math.inf)
    async with Script(OK, None, OK) as server:
        assert [await fetch(session, server.url, body=b"") for _ in range(2)] == [(200, b"ok")] * 2
    assert server.num_connections == 2


@pytest.mark.parametrize(
    ("replies", "seconds"), [([None, None], math.inf), ([None], -1), ([[b"HTTP", b""]], math.inf)], ids=["twice", "late", "begun"]
)
async def test_request_is_not_resent_after_a_disconnect_that_is_not_an_idle_close_race(session, monkeypatch, replies, seconds):
    monkeypatch.setattr(sessions, "_CROSSING_SECONDS", seconds)
    async with Script(OK, *replies, OK) as server:
        await fetch(session, server.url)
        with pytest.raises(PeerUnavailableError, match="disconnected"):
            await fetch(session, server.url, body=b"")
        assert server.replies == [OK]


async def test_early_error_response_stops_a_large_upload(session):
    async def refuse(request):
        request.transport.pause_reading()
        return web.Response(status=413) if request.content_length else web.Response()

    async with serve(refuse) as port:
        url = f"http://127.0.0.1:{port}"
        assert await fetch(session, url, body=LARGE) == (413, b"")
        assert await fetch(session, url) == (200, b"")


async def test_abandoning_a_response_or_cancelling_a_request_closes_the_connection(session):
    async with Script(CHUNKED, b"HTTP") as server:
        with await session.request(server.url, "/", {}, None):
            pass
        waiting = asyncio.create_task(fetch(session, server.url))
        while server.replies:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        waiting.cancel()
        await server.wait_for_disconnects()
    assert waiting.cancelled()


async def test_slow_reader_bounds_what_is_buffered(session):
    async with Script(CHUNKED + b"%x\r\n%b\r\n0\r\n\r\n" % (len(LARGE), LARGE), OK) as server:
        with await session.request(server.url, "/", {}, None) as response:
            await asyncio.sleep(0.1)
            parts = [await response.read_part()]
            while parts[-1]:
                parts.append(await response.read_part())
        assert max(map(len, parts)) < 1 << 20
        assert b"".join(parts) == LARGE
        assert await fetch(session, server.url) == (200, b"ok")
    assert server.num_connections == 1


async def test_idle_connections_are_closed(session, monkeypatch):
    monkeypatch.setattr(sessions, "_KEEPALIVE_SECONDS", 0.01)
    async with Script(OK, OK) as server:
        await asyncio.gather(fetch(session, server.url), fetch(session, server.url))
        await server.wait_for_disconnects()
    assert server.num_connections == 2


async def test_burst_of_connections_shares_one_dns_lookup_and_skips_a_dead_address(session, monkeypatch):
    async with Script(*[OK] * 8) as server:
        port = int(server.url.rpartition(":")[2])
        lookups = []

        def look_up(host, *_, flags=0, **__):
            if flags & socket.AI_NUMERICHOST:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            lookups.append(host)
            if len(lookups) == 1:
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, port)) for each in ("127.0.0.2", "127.0.0.1")]

        monkeypatch.setattr(socket, "getaddrinfo", look_up)
        url = f"http://engine.test:{port}"
        with pytest.raises(PeerUnavailableError, match="name resolution"):
            await fetch(session, url)
        assert await asyncio.gather(*(fetch(session, url) for _ in range(8))) == [(200, b"ok")] * 8
    assert lookups == ["engine.test"] * 2


async def test_failed_tls_connections_leave_no_unclosed_transport(session, recwarn):
    async with Script() as server:
        pass
    with pytest.raises(PeerUnavailableError, match="connection refused"):
        await fetch(session, server.url.replace("http:", "https:"))
    await asyncio.sleep(0)
    gc.collect()
    assert not [each for each in recwarn if "_SSLProtocolTransport" in str(each.message)]


async def test_connection_that_closes_before_its_tls_handshake_fails_at_once(session, monkeypatch, caplog):
    loop = asyncio.get_running_loop()
    connect = loop.create_connection

    async def connect_and_lose(*arguments):
        transport, protocol = await connect(*arguments)
        transport.abort()
        await asyncio.sleep(0)
        return transport, protocol

    monkeypatch.setattr(loop, "create_connection", connect_and_lose)
    async with Script() as server:
        with pytest.raises(PeerUnavailableError, match="the server disconnected"):
            await fetch(session, server.url.replace("http:", "https:"))
    assert not [each for each in caplog.records if each.exc_info]


async def test_http_client_tests_run_on_uvloop_as_the_router_does():
    assert isinstance(asyncio.get_running_loop(), uvloop.Loop)


@pytest.mark.parametrize("url", ["engine:8000", "ftp://engine", "http://", "http://[", f"http://{'a' * 64}.test"])
async def test_unusable_url_is_an_instance_failure(session, url):
    with pytest.raises(PeerUnavailableError):
        await fetch(session, url)
