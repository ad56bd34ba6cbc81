"""A minimal HTTP client for commands that query a router."""

from __future__ import annotations

import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from http.client import HTTPException
from typing import Any, TypeVar

from kvferry.common.redact import redact
from kvferry.common.values import parse_url
from kvferry.errors import ConfigError, PeerUnavailableError, ProtocolError

T = TypeVar("T")


def get(
    url: str,
    body: bytes | None = None,
    seconds: float = 5.0,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
) -> tuple[int | None, bytes]:
    """Send a GET request, or a POST if there is a JSON ``body``, and return the status and response body.

    If the connection fails or times out, the status is None and the body says why. Proxy variables are ignored, because the URLs
    are cluster-internal.
    """
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    request = urllib.request.Request(url, body, {"content-type": "application/json"} if body is not None else {})  # noqa: S310
    for name, value in (headers or {}).items():
        request.add_unredirected_header(name, value)  # A key must not follow a redirect to another host.
    try:
        with opener.open(request, timeout=seconds) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()
    except OSError as error:
        return None, str(getattr(error, "reason", error)).encode()
    except HTTPException:
        return None, b"the server does not speak HTTP"


def ask_nodes(
    router: str, read: Callable[[dict[str, Any]], T], headers: Mapping[str, str] | None = None, tls: ssl.SSLContext | None = None
) -> list[T]:
    """Fetch /admin/state.json from the ``router`` URL and apply ``read`` to each node's entry.

    Raises:
        ConfigError: ``router`` is not a valid URL, or refuses the caller's key.
        PeerUnavailableError: The router is unreachable or returns an error status.
        ProtocolError: The response has an unexpected format.
    """
    try:
        router = parse_url(router)
    except ValueError as error:
        raise ConfigError(f"--router cannot be {redact(router)!r}", why=str(error)) from None
    status, body = get(f"{router}/admin/state.json", headers=headers, tls=tls)
    if status == 404 and router.endswith("/admin"):  # The dashboard URL that `kvferry up` prints.
        status, body = get(f"{router}/state.json", headers=headers, tls=tls)
    if status in (401, 403):
        raise ConfigError(
            f"the router at {router} needs a valid key", why=f"HTTP status {status}", hint="Check --admin-key-file."
        )
    hint = "Set --router URL, or address each sidecar by the HOST:PORT of its control API."
    if status is None and router.startswith("https:"):
        hint = f"If a private CA signed its certificate, set --http-ca-file. {hint}"
    if status != 200:
        why = body.decode() if status is None else f"HTTP status {status}"
        raise PeerUnavailableError(f"no router answers at {router}", why=why, hint=hint)
    try:
        return [read(node) for node in json.loads(body)["nodes"]]
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolError(f"the server at {router} is not a compatible kvferry router", why=repr(error), hint=hint) from error
