"""A real router over fake nodes, served by a real HTTP server on a free port."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import httpx

from kvferry.clock import SystemClock
from kvferry.config import RouterConfig
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.router.api.auth import StateKeys
from kvferry.router.app import Router
from tests.fakes import https


class Node(Protocol):
    """An instance that runs for as long as its router."""

    async def start(self, directory: EmbeddedDirectory) -> None: ...

    async def die(self) -> None: ...


@dataclass
class FakeCluster:
    url: str
    http: httpx.AsyncClient
    router: Router
    directory: EmbeddedDirectory
    stop: Callable[[], Awaitable[None]]

    async def ready(self) -> None:
        async def answered() -> bool:
            body = (await self.http.get("/ready")).json()
            is_decode_only = body["ready"] and not body["prefill"] and all(body["decode"].values())  # This is never whole.
            return bool(body["whole"] or is_decode_only)

        try:
            await eventually(answered, "all instances serve")
        except AssertionError as error:
            error.add_note((await self.http.get("/ready")).text)
            raise

    async def complete(self, **body: Any) -> httpx.Response:
        return await self.http.post("/v1/completions", json={"model": "tiny", "prompt": "the fox", "temperature": 0, **body})

    async def chat(self, text: str = "hello", **body: Any) -> httpx.Response:
        messages = [{"role": "user", "content": text}]
        return await self.http.post(
            "/v1/chat/completions", json={"model": "tiny", "messages": messages, "temperature": 0, **body}
        )

    async def metrics(self) -> str:
        return (await self.http.get("/metrics")).text


def stream_events(response: httpx.Response) -> list[dict[str, Any]]:
    """The data events of a well-formed stream, without the [DONE] that ends it."""
    assert response.headers["content-type"].startswith("text/event-stream"), response.text
    lines = [part for part in response.text.split("\n\n") if part]
    assert all(line.startswith("data: ") for line in lines)
    assert lines[-1] == "data: [DONE]"
    return [json.loads(line.removeprefix("data: ")) for line in lines[:-1]]


async def eventually(condition: Callable[[], Any], what: str, seconds: float = 10.0) -> float:
    """Wait until ``condition`` (plain or async) holds; the seconds it took. A failing assertion after ``seconds``."""
    loop = asyncio.get_running_loop()
    begun = loop.time()
    while True:
        result = condition()
        if asyncio.iscoroutine(result):
            result = await result
        if result:
            return loop.time() - begun
        assert loop.time() - begun < seconds, f"not within {seconds} s: {what}"
        await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def serving(
    nodes: Sequence[Node], *, wait_ready: bool = True, listed_in: Any = None, keys: StateKeys | None = None, **options: Any
) -> AsyncIterator[FakeCluster]:
    """Start ``nodes`` and a router with ``RouterConfig(**options)``, and stop all of them on exit."""
    directory = listed_in or EmbeddedDirectory(SystemClock())
    for node in nodes:
        await node.start(directory)
    router = Router(RouterConfig(**{"stop_seconds": 1, **https.get_router_options(), **options}), directory, keys)
    listener = socket.create_server(("127.0.0.1", 0))
    url = https.format_url(listener.getsockname()[1])
    task = asyncio.create_task(router.serve(listener))

    async def stop() -> None:
        router.stop()
        await task

    try:
        verify = https.create_client_context() or False  # Plain HTTP needs no CA bundle, which is slow to load.
        async with httpx.AsyncClient(base_url=url, timeout=30, verify=verify, trust_env=False) as http:
            cluster = FakeCluster(url, http, router, directory, stop)
            if wait_ready:
                await cluster.ready()
            yield cluster
    finally:
        await stop()
        await router.close()
        for node in nodes:
            await node.die()
