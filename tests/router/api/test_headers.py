"""Header fields through the router, in both directions (RFC 9110, 5.3 and 7.6)."""

import contextlib

import aiohttp
import pytest
from aiohttp import web

from tests.fakes import https
from tests.fakes.vllm import REQUEST, FakeVllm, vllm_cluster

HOP = [("x-hop", "1"), ("X-Other-Hop", "2"), ("keep-alive", "timeout=5"), ("proxy-connection", "keep-alive")]
STALE = [("content-digest", "sha-256=:AAAA:")]
SENT = [*HOP, *STALE, ("baggage", "a=1"), ("baggage", "b=2"), ("cookie", "a=1"), ("cookie", "b=2"), ("x-city", "München")]
SENT += [("via", "1.1 ingress")]
FORWARDED = {"baggage": "a=1, b=2", "cookie": "a=1; b=2", "x-city": "München", "via": "1.1 ingress, 1.1 kvferry"}
COOKIES = ["a=1; Expires=Wed, 21 Oct 2099 07:28:00 GMT", "b=2"]
RETURNED = [*HOP, *STALE, *(("set-cookie", each) for each in COOKIES), ("x-city", "Città"), ("x-list", "1"), ("x-list", "2")]
OPTIONS = "X-Hop ,\tx-other-hop"


@pytest.fixture
def seen(monkeypatch):
    """Make the engines add RETURNED to their responses, and collect the headers of the requests that came from the client."""
    seen = []
    handle = FakeVllm.handle
    prepare = web.StreamResponse.prepare

    async def record(self, request):
        if "x-city" in request.headers:
            seen.append(request.headers)
        return await handle(self, request)

    async def add_fields(self, request):
        if not self.prepared and any(each is request.headers for each in seen):
            is_upgrade = isinstance(self, web.WebSocketResponse)
            self.headers.extend(RETURNED[2:] if is_upgrade else [*RETURNED, ("connection", OPTIONS)])
        return await prepare(self, request)

    monkeypatch.setattr(FakeVllm, "handle", record)
    monkeypatch.setattr(web.StreamResponse, "prepare", add_fields)
    return seen


@contextlib.asynccontextmanager
async def connect(router):
    connector = aiohttp.TCPConnector(ssl=https.create_client_context() or False)
    async with aiohttp.ClientSession(router.cluster.url, connector=connector, cookie_jar=aiohttp.DummyCookieJar()) as session:
        yield session


def check_inbound(seen):
    assert seen
    for headers in seen:
        assert {name: headers.getall(name, None) for name in FORWARDED} == {name: [value] for name, value in FORWARDED.items()}
        assert not [name for name, _ in (*HOP, *STALE) if name in headers]


def check_outbound(headers):
    assert (headers.getall("set-cookie"), headers["x-city"], headers["x-list"]) == (COOKIES, "Città", "1, 2")
    assert not [name for name, _ in (*HOP, *STALE) if name in headers]


@pytest.mark.parametrize(
    ("method", "path", "options", "status"),
    [
        ("POST", "/v1/completions", {"json": REQUEST}, 200),
        ("POST", "/v1/completions", {"json": REQUEST | {"stream": True}}, 200),
        ("POST", "/v1/completions", {"json": REQUEST | {"model": "absent"}}, 404),
        ("POST", "/v1/completions", {"json": REQUEST | {"prompt": "x" * 100_000}}, 200),
        ("POST", "/tokenize", {"json": REQUEST}, 200),
        ("POST", "/v1/audio/transcriptions", {}, 200),
        ("GET", "/v1/responses/resp_1", {}, 404),
        ("GET", "/version", {}, 200),
    ],
    ids=["whole", "stream", "refusal", "large", "tokenize", "form", "stored", "info"],
)
async def test_only_end_to_end_headers_are_forwarded(seen, method, path, options, status):
    if "audio" in path:
        options = {"data": aiohttp.FormData({"model": "m"}, default_to_multipart=True)}
    async with vllm_cluster([{}], [{}]) as router, connect(router) as session:
        async with session.request(method, path, headers=[*SENT, ("connection", OPTIONS)], **options) as response:
            assert response.status == status
            check_outbound(response.headers)
        check_inbound(seen)


async def test_a_model_listing_forwards_only_end_to_end_headers(seen):
    async with vllm_cluster([{}], [{}]) as router, connect(router) as session:
        async with session.get("/v1/models", headers=[*SENT, ("connection", "x-hop"), ("connection", "x-other-hop")]) as response:
            assert response.status == 200
        check_inbound(seen)


async def test_a_websocket_handshake_forwards_only_end_to_end_headers(seen):
    headers = [*SENT, ("connection", f"Upgrade, {OPTIONS}"), ("upgrade", "websocket"), ("sec-websocket-version", "13")]
    headers += [("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="), ("sec-websocket-protocol", "realtime")]
    async with vllm_cluster([{}], [{"api_key": "secret"}]) as router, connect(router) as session:
        for key, status in (("wrong", 401), ("secret", 101)):
            async with session.get("/v1/realtime", headers=[*headers, ("authorization", f"Bearer {key}")]) as response:
                assert response.status == status
                check_outbound(response.headers)
        assert response.headers.getall("sec-websocket-accept") == ["s3pPLMBiTxaQ9kYGzzhZRbK+xOo="]  # RFC 6455's example.
        assert seen[-1]["sec-websocket-protocol"] == "realtime"
        check_inbound(seen)


async def test_a_client_cannot_remove_the_routers_own_headers(tmp_path):
    (tmp_path / "keys").write_text('keys = [{ name = "acme", key = "secret-acme" }]')
    (tmp_path / "engine").write_text("secret-engine")
    engines = [{"api_key": "secret-engine"}]
    files = {"api_keys_file": tmp_path / "keys", "engine_api_key_file": tmp_path / "engine"}
    headers = {"authorization": "Bearer secret-acme", "x-request-id": "hop", "connection": "authorization, via, x-request-id"}
    async with vllm_cluster(engines, engines, **files) as router:
        assert (await router.http.post("/v1/completions", json=REQUEST, headers=headers)).status_code == 200
        [asked] = router.decode[0].asked
        assert (asked.headers["via"], len(asked.headers["x-request-id"]), asked.body["cache_salt"]) == ("1.1 kvferry", 24, "acme")


async def test_a_value_that_is_not_utf8_reaches_the_engine_unchanged():
    async with vllm_cluster([{}], [{}]) as router:
        await router.http.post("/v1/completions", json=REQUEST, headers={b"x-city": b"M\xfcnchen"})
        assert router.decode[0].asked[0].headers["x-city"].encode(errors="surrogateescape") == b"M\xfcnchen"
