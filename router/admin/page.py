"""Serves the dashboard bundle, which ``make ui`` builds from ``router/admin/ui``."""

from __future__ import annotations

import gzip
import hashlib
from dataclasses import dataclass
from functools import cache, partial
from importlib import resources

from aiohttp import web

# These files hold no cluster data and need no key: the page must load before it can ask for one.
_FILES = {
    "/admin": ("admin.html", "text/html"),
    "/admin/admin.css": ("admin.css", "text/css"),
    "/admin/admin.js": ("admin.js", "text/javascript"),
    "/admin/licenses.txt": ("licenses.txt", "text/plain"),
}
_POLICY = (
    "default-src 'none'",
    "script-src 'self'",
    "style-src 'self'",
    "connect-src 'self'",
    "img-src data:",
    "base-uri 'none'",
    "form-action 'none'",
    "frame-ancestors 'none'",
    # Trusted Types without any policy: the browser refuses to parse a string as markup or code.
    "require-trusted-types-for 'script'",
    "trusted-types 'none'",
)
_HEADERS = {
    "content-security-policy": "; ".join(_POLICY),
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cache-control": "no-cache",
    "vary": "accept-encoding",
}


@dataclass(frozen=True, slots=True)
class _Asset:
    content: bytes
    compressed: bytes
    digest: str


def create_routes() -> list[web.RouteDef]:
    return [web.get(path, partial(_serve, *file)) for path, file in _FILES.items()]


async def redirect_to_dashboard(_: web.Request) -> web.Response:
    """Redirect to a relative URL, which keeps a prefix that an ingress has stripped."""
    return web.Response(status=307, headers={"location": "admin"})


@cache
def _load(name: str) -> _Asset:
    content = resources.files("kvferry.router.admin").joinpath("static", name).read_bytes()
    return _Asset(content, gzip.compress(content, compresslevel=6, mtime=0), hashlib.sha256(content).hexdigest()[:32])


async def _serve(name: str, content_type: str, request: web.Request) -> web.Response:
    asset = _load(name)
    headers = {**_HEADERS, "etag": f'W/"{asset.digest}"'}
    if any(tag.value == asset.digest for tag in request.if_none_match or ()):
        return web.Response(status=304, headers=headers)
    body = asset.content
    if "gzip" in (coding.strip() for coding in request.headers.get("accept-encoding", "").split(",")):
        body = asset.compressed
        headers["content-encoding"] = "gzip"
    return web.Response(body=body, content_type=content_type, charset="utf-8", headers=headers)
