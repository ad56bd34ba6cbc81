"""The HTTP application over running engines."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Collection, Mapping
from functools import partial

import aiohttp
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from kvferry.clock import SystemClock
from kvferry.config import RouterConfig, SharePrompts
from kvferry.errors import NoWorkersError, PeerUnavailableError, Stage, Where
from kvferry.metrics import Metrics
from kvferry.redact import redact
from kvferry.router.exchange import Endpoint, Exchange
from kvferry.router.fronting.engines import Engines
from kvferry.router.fronting.relay import Relay, passed_on
from kvferry.router.fronting.servers import Servers
from kvferry.router.http_errors import EXCEPTION_HANDLERS, error_response

__all__ = ["serving"]

_CONNECT_SECONDS = 3.0
# vLLM closes a connection that was idle for 5 s, and a request sent at that moment would be lost.
_IDLE_SECONDS = 2.0
_ASK_SECONDS = 2.0
# Who asks whether we are ready gives up soon, whichever server is silent.
_READY_SECONDS = 0.5


@contextlib.asynccontextmanager
async def serving(config: RouterConfig) -> AsyncIterator[Starlette]:
    """The application, and the connections to the servers that it needs while it is used."""
    connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=_IDLE_SECONDS, ssl=ssl.create_default_context())
    async with aiohttp.ClientSession(
        connector=connector,
        timeout=aiohttp.ClientTimeout(total=None, connect=_CONNECT_SECONDS),
        cookie_jar=aiohttp.DummyCookieJar(),  # those of one client are nobody else's
        skip_auto_headers=("accept", "content-type", "user-agent"),
    ) as http:
        engines = Engines(
            clock=SystemClock(),
            metrics=Metrics(),
            request_timeout=config.request_timeout,
            max_body_bytes=config.max_body_bytes,
            max_requests=config.max_requests,
            http=http,
            prefill=Servers(config.prefill),
            decode=Servers(config.decode),
            share_prompts=config.share_prompts is SharePrompts.IDLE,
        )
        yield _build(engines)
        await asyncio.gather(*engines.declining)


def _build(engines: Engines) -> Starlette:
    running: set[Exchange] = set()
    wellness = _Wellness(engines.http, {*engines.prefill.urls, *engines.decode.urls})

    def relay(name: str, path: str) -> Route:
        return Route(path, Endpoint(engines, partial(Relay, engines, name, path), running), methods=["POST"])

    async def health(_: Request) -> Response:
        return JSONResponse({"status": "ok"})

    async def ready(_: Request) -> Response:
        """Without prefill servers too: the others then do their work."""
        well = await wellness.look()
        prefill, decode = ({redact(url): well[url] for url in servers.urls} for servers in (engines.prefill, engines.decode))
        is_ready = any(decode.values())
        return JSONResponse({"ready": is_ready, "prefill": prefill, "decode": decode}, 200 if is_ready else 503)

    async def models(request: Request) -> Response:
        for url in engines.decode.urls:
            with contextlib.suppress(PeerUnavailableError, TimeoutError):
                async with (
                    asyncio.timeout(_ASK_SECONDS),
                    engines.ask(Stage.DECODE, url, "/v1/models", passed_on(request.headers)) as answer,
                ):
                    return Response(await answer.read(), answer.status, passed_on(answer.headers))
        return error_response(
            NoWorkersError("no decode instance is available", where=Where(stage=Stage.DECODE), hint="See /ready.")
        )

    async def metrics(_: Request) -> Response:
        return Response(generate_latest(engines.metrics.registry), media_type=CONTENT_TYPE_LATEST)

    return Starlette(
        routes=[
            relay("chat_completions", "/v1/chat/completions"),
            relay("completions", "/v1/completions"),
            Route("/v1/models", models),
            Route("/health", health),
            Route("/ready", ready),
            Route("/metrics", metrics),
        ],
        exception_handlers=EXCEPTION_HANDLERS,
    )


class _Wellness:
    """Whether each server says that it is well, as far as is known."""

    def __init__(self, http: aiohttp.ClientSession, urls: Collection[str]) -> None:
        self._http = http
        self._well = dict.fromkeys(urls, False)
        self._asking: dict[str, asyncio.Task[None]] = {}

    async def look(self) -> Mapping[str, bool]:
        """Ask all of them; of one that is slow, what it said before."""
        for url in self._well.keys() - self._asking.keys():
            self._asking[url] = asyncio.create_task(self._ask(url))
        if self._asking:
            await asyncio.wait(self._asking.values(), timeout=_READY_SECONDS)
        return self._well

    async def _ask(self, url: str) -> None:
        try:
            async with asyncio.timeout(_ASK_SECONDS), self._http.get(f"{url}/health", allow_redirects=False) as answer:
                self._well[url] = answer.status < 300
        except (aiohttp.ClientError, TimeoutError):
            self._well[url] = False
        finally:
            del self._asking[url]
