"""A router's HTTP requests to engines, and its calls to their sidecars."""

from __future__ import annotations

import asyncio

from pydantic_core import from_json, to_json

from kvferry.errors import DeadlineExceededError, PeerUnavailableError, Where
from kvferry.router.backends.proxy.http.response import Response

_LATENCY_SECONDS = 0.001


def _find_alive(world, host):
    instance = world.instances[host]
    if instance.is_dead:
        raise PeerUnavailableError("the instance failed", where=Where(peer=instance.url), why="the connection was refused")
    return instance


class Session:
    """Stands in for a router's HTTP session."""

    def __init__(self, world):
        self._world = world

    async def request(self, url, path, headers, body):
        if body:
            await asyncio.sleep(_LATENCY_SECONDS)
        instance = _find_alive(self._world, url.removeprefix("http://"))
        call = Call(instance, path, headers, body)
        instance.serve(call)
        try:
            await call.response.read_head()
        except BaseException:
            call.response.close()
            raise
        return call.response

    def forget(self, url):
        """No connection is pooled."""


class Call:
    """One HTTP request to an instance. ``on_abort`` is called if the router closes it early."""

    def __init__(self, instance, path, headers, body):
        self.path = path.partition("?")[0].rstrip("/")
        self.headers = headers
        self.body = from_json(bytes(body)) if body else {}
        self.response = Response(instance.url, self)
        self.on_abort = lambda: None
        self._instance = instance
        instance.calls[self] = None

    def start(self, status, headers):
        self.response.status = status
        self.response.headers.update(headers)
        self.response.wake()

    def write(self, part):
        self.response.add_part(part)

    def write_event(self, event):
        part = b"data: %b\n\n" % to_json(event)
        shortcut = self.response.shortcut
        if not (shortcut and shortcut.forward(b"%x\r\n%b\r\n" % (len(part), part))):
            self.write(part)

    def respond(self, status, body):
        is_raw = isinstance(body, bytes)
        self.start(status, {} if is_raw else {"content-type": "application/json"})
        self.write(body if is_raw else to_json(body))
        self.end()

    def end(self, failure=""):
        self.response.end(failure)
        del self._instance.calls[self]

    def abort(self):
        self.end("the router closed the connection")
        self.on_abort()

    def set_reading(self, *, is_reading):
        """The router's buffer is never full."""

    def offer_soon(self):
        """The native relay needs sockets. ``make sim-streams`` covers it."""


class Channel:
    """Stands in for a gRPC channel to a sidecar."""

    def __init__(self, world, target):
        self._world = world
        self._host = target.partition(":")[0]

    async def call(self, rpc, request, seconds, peer):
        try:
            async with asyncio.timeout(seconds):
                return await _find_alive(self._world, self._host).serve_sidecar(rpc, request)
        except TimeoutError:
            raise DeadlineExceededError("the call timed out", where=Where(peer=peer)) from None

    async def close(self):
        """It holds nothing."""
