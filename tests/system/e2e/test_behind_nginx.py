"""A router with default flags behind a real nginx: with a bare ``proxy_pass``, which speaks HTTP/1.0, and with the recipe."""

import asyncio
import contextlib
import ssl

import aiohttp
import httpx
import pytest

from kvferry.cli.admin_client import AdminClient, RouterApi
from kvferry.common import open_files
from kvferry.config.admin import AdminClientOptions
from kvferry.errors import UnauthenticatedError
from kvferry.proto import admin_pb2 as pb
from tests.fakes import sse
from tests.fakes.cluster import eventually
from tests.fakes.streams import CHAT, TOOLS, encode, frame, serve_streams
from tests.fakes.vllm import REQUEST, vllm_cluster
from tests.support.nginx import BARE, PASSWORD, RECIPE, USER, run_nginx

pytestmark = pytest.mark.slow
both_configs = pytest.mark.parametrize("config", [BARE, RECIPE], ids=["bare", "recipe"])

ADMIN_KEY = "test-admin-key-0123456789"
STREAMS = {
    "/v1/completions": {"model": "m", "prompt": "Tell me", "echo": True},
    "/v1/chat/completions": CHAT | {"tools": TOOLS},
    "/v1/messages": CHAT,
    "/v1/responses": {"model": "m", "input": "Tell me"},
}


@contextlib.asynccontextmanager
async def connect(config, cluster, folder):
    with run_nginx(config, cluster.url, folder) as url:
        connector = aiohttp.TCPConnector(limit=0, ssl=ssl.create_default_context(cafile=folder / "ca.crt"))
        async with aiohttp.ClientSession(connector=connector) as session:
            yield session, url


@both_configs
async def test_burst_for_two_models_is_answered_in_full(config, tmp_path):
    """No engine responds until all requests are open. One model has more than an instance runs at once."""
    config = config.replace(" ssl ", " ")  # The clients' handshakes would stall the event loop, which the router shares.
    open_files.raise_limit()
    hold = asyncio.Event()
    hold.set()
    servers = [{"models": (name,), "hold": hold} for name in ("large", "small")]
    models = ["large"] * 560 + ["small"] * 40

    async def ask(number, model):
        body = {"model": model, "prompt": f"question-{number}-", "stream": number % 2 == 0}
        async with session.post(f"{url}/v1/completions", json=body) as response:
            return response.status, body["prompt"] in await response.text()

    def have_arrived():
        for server in (*router.prefill, *router.decode):
            server.steps += 1  # It is busy, not hung.
        return any(each.done() for each in tasks) or router.cluster.router.cluster.peers.count_requests() == len(models)

    async with vllm_cluster(servers, servers) as router, connect(config, router.cluster, tmp_path) as (session, url):
        await router.until(lambda body: body["whole"])
        hold.clear()
        tasks = [asyncio.create_task(ask(*each)) for each in enumerate(models)]
        await eventually(have_arrived, "all requests are open", 60)
        hold.set()
        assert set(await asyncio.gather(*tasks)) == {(200, True)}
        for model in set(models):
            series = f'model_requests_total{{model="{model}",outcome="ok",status="200",tenant="none"}}'
            assert await router.counted(series) == models.count(model)


@both_configs
@pytest.mark.parametrize("kind", ["vllm", "sglang"])
async def test_each_token_reaches_the_client_before_the_next_is_generated(kind, config, tmp_path):
    received = bytearray()

    async def await_client(events):
        for number, event in enumerate(events):
            yield frame(encode(event))
            while 2 <= number < 7 and received.count(b"data:") <= number:  # noqa: ASYNC110
                await asyncio.sleep(0.005)

    streams = STREAMS | ({"/generate": {"text": "Tell me"}} if kind == "sglang" else {})
    async with serve_streams(kind) as (cluster, engine), connect(config, cluster, tmp_path) as (session, url):
        for path, body in streams.items():
            engine.scripts = [await_client]
            received.clear()
            async with asyncio.timeout(20), session.post(url + path, json=body | {"stream": True}) as response:
                async for part in response.content.iter_any():
                    received.extend(part)
            assert b"w7" in received, path
        assert ('relay="native"' in await cluster.metrics()) == (config is RECIPE)


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
async def test_queued_and_silent_streams_outlast_the_read_timeout(kind, tmp_path, monkeypatch):
    """The router's 45 s and nginx's 60 s are scaled down."""
    monkeypatch.setattr("kvferry.router.backends.proxy.keep_alive._DEFAULT_SECONDS", 0.1, raising=False)
    config = BARE.replace("proxy_pass", "proxy_read_timeout 3s; proxy_pass")

    async def pause(events):
        for number, event in enumerate(events):
            await asyncio.sleep(4 if number == 3 else 0)
            yield frame(encode(event))

    async def ask(path):
        async with session.post(url + path, json=STREAMS[path] | {"stream": True}) as response:
            return await response.read()

    async with (
        serve_streams(kind, max_requests=1, max_queue=8) as (cluster, engine),
        connect(config, cluster, tmp_path) as (session, url),
    ):
        engine.scripts = [pause]
        for body in await asyncio.gather(*map(ask, STREAMS)):
            assert "w7" in str(sse.parse(body))
            assert not any(line.startswith(b":") for line in body.splitlines())  # Some clients mishandle comments.


async def test_recipe_passes_large_bodies_websockets_and_disconnects(tmp_path):
    async with vllm_cluster([{}], [{}]) as router, connect(RECIPE, router.cluster, tmp_path) as (session, url):
        [decode] = router.decode

        async def upload():
            yield b'{"model": "m", "prompt": "%b"}' % (b"a" * (2 << 20))

        async with session.post(f"{url}/v1/completions", data=upload(), headers={"content-type": "application/json"}) as response:
            assert (await response.json())["usage"]["prompt_tokens"] == 2 << 20
        async with session.ws_connect(f"{url}/v1/realtime") as socket:
            assert await socket.receive_str() == decode.url
            await socket.send_bytes(b"audio")
            assert await socket.receive_bytes() == b"audio"
        decode.hold = asyncio.Event()
        # aiohttp would wait for nginx's TLS close_notify before it closes the socket.
        async with httpx.AsyncClient(verify=ssl.create_default_context(cafile=tmp_path / "ca.crt"), trust_env=False) as http:
            leaving = asyncio.create_task(http.post(f"{url}/v1/completions", json=REQUEST))
            await eventually(lambda: len(decode.asked) == 2, "the request decodes")
            leaving.cancel()
            await asyncio.wait([leaving])
        await eventually(lambda: decode.aborted, "the engine has aborted it")


async def test_recipe_guards_the_admin_routes_and_commands_pass_with_netrc(tmp_path, monkeypatch):
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    options = AdminClientOptions(admin_key=ADMIN_KEY, http_ca_file=tmp_path / "ca.crt")

    async def get_session():
        return await AdminClient(RouterApi(url, options).send).call(pb.GetSessionRequest(), pb.GetSessionResponse)

    async with (
        vllm_cluster([{}], [{}], admin_key=ADMIN_KEY) as router,
        connect(RECIPE, router.cluster, tmp_path) as (session, url),
    ):
        for path, status in {"admin": 401, "admin/state.json": 401, "metrics": 404, "ready": 404, "v1/models": 200}.items():
            async with session.get(f"{url}/{path}") as response:
                assert response.status == status
        with pytest.raises(UnauthenticatedError, match=r"a proxy .*netrc"):
            await get_session()
        (tmp_path / "netrc").write_text(f"machine 127.0.0.1 login {USER} password {PASSWORD}\n")
        assert (await get_session()).is_admin
