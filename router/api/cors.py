"""Lets web pages from the origins in ``--allowed-origins`` call the inference API. The admin API is always same-origin."""

from __future__ import annotations

from collections.abc import Collection

from aiohttp import web
from aiohttp.typedefs import Handler

_PREFLIGHT_HEADERS = {"access-control-allow-methods": "GET, POST, PUT", "access-control-max-age": "600"}
_EXPOSED_HEADERS = "x-request-id, retry-after, x-should-retry"


class Cors:
    """The router's cross-origin policy, which replaces that of the engines. ``*`` among ``origins`` allows every origin."""

    def __init__(self, origins: Collection[str]) -> None:
        self._origins = origins

    @web.middleware
    async def answer_preflight(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answer a preflight before authentication, because browsers send no API key with it."""
        if request.method != "OPTIONS" or "access-control-request-method" not in request.headers or not self._allow(request):
            return await handler(request)
        names = request.headers.get("access-control-request-headers", "")
        allowed = {"access-control-allow-headers": names} if names and names.isascii() else {}
        return web.Response(text="OK", headers=_PREFLIGHT_HEADERS | allowed)

    async def add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Set the headers of a response that is about to start, which may be a stream."""
        if "origin" not in request.headers:
            return
        if request.method != "OPTIONS":
            for name in [name for name in response.headers if name.lower().startswith("access-control-")]:
                response.headers.popall(name, None)
        if origin := self._allow(request):
            response.headers.update({"access-control-allow-origin": origin, "access-control-expose-headers": _EXPOSED_HEADERS})
        if self._origins and "*" not in self._origins:
            response.headers.add("vary", "origin")

    def _allow(self, request: web.Request) -> str | None:
        """Return the value of Access-Control-Allow-Origin, or None if the request is not an allowed cross-origin one."""
        origin = request.headers.get("origin")
        if origin is None or request.path.startswith(("/admin", "/metrics", "/ready")):
            return None
        return "*" if "*" in self._origins else origin if origin in self._origins else None
