"""Authenticates HTTP requests by API key, and decides which credentials are forwarded to the engines."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from aiohttp import web
from aiohttp.typedefs import Handler
from multidict import CIMultiDict

from kvferry.common.metrics import Metrics
from kvferry.common.protocol.audits import choose_key
from kvferry.common.supervisor import restarting
from kvferry.common.text_files import parse_secret, parse_toml, read_file
from kvferry.config import RouterConfig
from kvferry.errors import ConfigError
from kvferry.router.api.errors import access_error_response
from kvferry.router.api.headers import build_inbound
from kvferry.router.api.hosts import check_host, needs_host_check
from kvferry.router.api.keys import AccessError, KeyRole, Principal, check_key, hash_key, parse_keys
from kvferry.router.api.request_ids import read_request_id
from kvferry.security import is_loopback
from kvferry.security.reloading import Reloading, TransientError

log = logging.getLogger(__name__)

T = TypeVar("T")

# A client that sends the router's key in this header keeps the standard headers for the engine's own key.
_ROUTER_HEADER = "x-kvferry-key"
_KEY_HEADERS = (_ROUTER_HEADER, "authorization", "x-api-key")
# Probes, Prometheus and the dashboard's static files need no key.
_PUBLIC_PATH = re.compile(r"/|/(health|ready|metrics|admin|admin/[\w.-]+\.(js|css|svg|png|ico|txt|woff2))/?")
# About 200 keys, which take a few milliseconds to parse.
_MAX_INLINE_BYTES = 16 << 10
_POLL_SECONDS = 0.5
_NEEDS_ADMIN_KEY = "this request needs the router's admin key, by default admin-key in its state directory"
_ANONYMOUS = Principal()
_ADMIN = Principal("admin", KeyRole.ADMIN)
_PRINCIPAL = web.RequestKey("principal", Principal)
_ENGINE_HEADERS = web.RequestKey[Mapping[str, str]]("engine_headers")


@dataclass(frozen=True, slots=True, repr=False)
class StateKeys:
    """The secrets from a router's state directory. The defaults are those of a router that has none.

    Attributes:
        admin_key: Valid beside any ``--admin-key``. Empty with ``--api-keys-file``, which must list every key.
        order_key: Signs the weight orders and withdrawals that instances keep for a restarted router. No engine has it.
        audit_key: The one in the fleet's join tokens.
        takes_tokens: Whether the fleet is closed by a token. Reading the admin API then needs a key too.
    """

    admin_key: str = ""
    order_key: str = field(default_factory=secrets.token_hex)
    audit_key: bytes | None = None
    takes_tokens: bool = False


def get_principal(request: web.Request) -> Principal:
    """Return the caller of a request. Raises AccessError on a public route that was requested without the required key."""
    if _PRINCIPAL not in request:
        raise AccessError(401, "this request needs an API key")
    return request[_PRINCIPAL]


def has_role(request: web.Request, role: KeyRole) -> bool:
    """Return whether the caller of a public route has ``role``."""
    return _PRINCIPAL in request and request[_PRINCIPAL].has_role(role)


def list_http_warnings(config: RouterConfig) -> list[str]:
    """Return what an HTTP listener that other hosts can reach lacks."""
    address = f"[{config.host}]:{config.port}" if ":" in config.host else f"{config.host}:{config.port}"
    warnings = []
    if config.http_cert_file is None:
        warnings.append(f"HTTP on {address} is plaintext, so prompts and keys can be read in transit. Set --http-cert-file.")
    if config.api_keys_file is None:
        warnings.append(f"API keys are off: any client that reaches {address} can use any tenant's cache. Set --api-keys-file.")
    return [] if is_loopback(address) else warnings


def get_engine_headers(request: web.Request) -> Mapping[str, str]:
    """Return a request's inbound headers with the router's key removed, and the engine's key added if the router has it."""
    # The check avoids a lookup that misses, which costs an exception inside aiohttp.
    headers = None if request.get(_PRINCIPAL) is _ANONYMOUS else request.get(_ENGINE_HEADERS)
    return _copy_inbound(request) if headers is None else headers


class EngineKey:
    """The engines' own API key, from ``--engine-api-key-file``. Raises ConfigError if the file is unusable."""

    def __init__(self, path: Path | None) -> None:
        self.file = _watch(path, "--engine-api-key-file", _parse_key_file)

    def get_headers(self) -> dict[str, str]:
        return {"authorization": f"Bearer {self.file.get()}"} if self.file else {}


class Authenticator:
    """The router's API keys, which follow changes to their files. Raises ConfigError if a file is unusable.

    Attributes:
        is_enforced: Whether every request needs a key. Otherwise only admin actions do.
    """

    def __init__(self, config: RouterConfig, metrics: Metrics, state: StateKeys | None = None) -> None:
        self.state = state or StateKeys()
        self.is_enforced = config.api_keys_file is not None
        self.has_admin_key = any((self.state.admin_key, config.admin_key, config.admin_key_file, config.api_keys_file))
        self._state_digest = hash_key(self.state.admin_key) if self.state.admin_key else None
        self._checks_host = needs_host_check(config)
        self._allowed_origins = config.allowed_origins
        self._serves_inference = not config.no_inference
        self._refusals = metrics.counter("refused_http_requests")
        self._engine_key = EngineKey(config.engine_api_key_file)
        self._keys = _watch(config.api_keys_file, "--api-keys-file", lambda content: parse_keys(parse_toml(content)))
        self._admin_file = _watch(config.admin_key_file, "--admin-key-file", lambda content: hash_key(_parse_key_file(content)))
        for label, file in (("api_keys", self._keys), ("admin_key", self._admin_file), ("engine_key", self._engine_key.file)):
            if file is not None:
                metrics.watch_reloads(label, file)
        try:
            self._admin_digest = hash_key(check_key(config.admin_key)) if config.admin_key else None
        except ValueError as error:
            raise ConfigError("--admin-key is invalid", why=str(error)) from None

    def authenticate(self, headers: Mapping[str, str]) -> Principal:
        """Return the caller that HTTP headers or gRPC metadata identify. Raises AccessError if a key is required."""
        for name in _KEY_HEADERS:
            if name in headers and (principal := self._find(headers[name])):
                return principal
        if not self.is_enforced:  # An unknown key may be meant for the engine.
            return _ANONYMOUS
        if any(name in headers for name in _KEY_HEADERS):
            raise AccessError(401, "the API key is not valid")
        raise AccessError(401, "this request needs an API key; send it as Authorization: Bearer KEY")

    def authenticate_admin_call(self, metadata: Mapping[str, str]) -> Principal:
        """Return the caller of the gRPC admin API. Raises AccessError if it needs a key, by the same rule as over HTTP."""
        principal = self.authenticate(metadata)
        if principal is _ANONYMOUS and self.state.takes_tokens:
            raise AccessError(401, _NEEDS_ADMIN_KEY)
        return principal

    def get_audit_key(self) -> str:
        """Return the key that signs audit requests to the engines. It is empty if the router has none."""
        if self.state.audit_key:
            return choose_key(os.environ, None) or self.state.audit_key.hex()
        return choose_key(os.environ, self._admin_file.get() if self._admin_file else self._admin_digest)

    def list_secrets(self) -> list[str]:
        """Return the keys that other routers have too, and that users and Redis never see."""
        engine_key = self._engine_key.file.get() if self._engine_key.file else ""
        return [key for key in (self.get_audit_key(), engine_key) if key]

    @restarting("the reloading of API keys")
    async def watch_keys(self) -> None:
        """Check the key file until cancelled. A large one is reloaded in the background, which must not wait for a request."""
        while self._keys:
            self._keys.get()
            await asyncio.sleep(_POLL_SECONDS)

    @web.middleware
    async def check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse a request, before its body is read, unless its key has the role that its route needs."""
        try:
            self._authorize(request)
            return await handler(request)
        except AccessError as error:
            self._refusals.labels(str(error.status)).inc()
            request_id = read_request_id(request.headers)
            log.info("refused a request from %s: %s%s", request.remote, error, f" request={request_id}" if request_id else "")
            return access_error_response(error)

    def _authorize(self, request: web.Request) -> None:
        if self._checks_host:
            check_host(request.headers.get("host", ""), self._allowed_origins)
        try:
            principal = request[_PRINCIPAL] = self.authenticate(request.headers)
        except AccessError:
            if _is_public(request):
                return
            raise
        if not (self._serves_inference or principal.has_role(KeyRole.ADMIN) or _is_admin_api(request) or _is_public(request)):
            raise AccessError(403, "this router runs with --no-inference; send requests to the fleet's own router")
        if principal is _ANONYMOUS and self.state.takes_tokens:
            if _is_public(request):
                del request[_PRINCIPAL]  # /ready then leaves out its details.
            elif _is_admin_api(request):
                raise AccessError(401, _NEEDS_ADMIN_KEY)
        if principal is _ANONYMOUS or _is_public(request):
            return
        principal.require(KeyRole.VIEWER if _is_admin_api(request) else KeyRole.USER)
        headers = request[_ENGINE_HEADERS] = _copy_inbound(request)
        for name in (_ROUTER_HEADER,) if self._find(request.headers.get(_ROUTER_HEADER, "")) else _KEY_HEADERS:
            headers.popall(name, None)
        if self.is_enforced:
            headers.update(self._engine_key.get_headers())

    def _find(self, header: str) -> Principal | None:
        scheme, _, key = header.strip().partition(" ")
        digest = hash_key((key if scheme.lower() == "bearer" else header).strip())
        if digest in (self._admin_digest, self._state_digest) or (self._admin_file and digest == self._admin_file.get()):
            return _ADMIN
        return self._keys.get().get(digest) if self._keys and header else None


def _copy_inbound(request: web.Request) -> CIMultiDict[str]:
    return build_inbound(request.headers.copy(), f"{request.version.major}.{request.version.minor}")


def _is_admin_api(request: web.Request) -> bool:
    return request.path.startswith("/admin/")


def _is_public(request: web.Request) -> bool:
    return request.method in ("GET", "HEAD") and _PUBLIC_PATH.fullmatch(request.path) is not None


def _parse_key_file(content: bytes) -> str:
    return check_key(parse_secret(content))


def _watch(path: Path | None, flag: str, parse: Callable[[bytes], T]) -> Reloading[T] | None:
    if path is None:
        return None

    def load() -> T:
        try:
            return parse(read_file(path))
        except ValueError as error:
            kind = TransientError if isinstance(error.__cause__, OSError) else ConfigError
            raise kind(f"cannot use {flag} {path}", why=str(error)) from None

    return Reloading([path], load, max_inline_bytes=_MAX_INLINE_BYTES)
