"""Refuses requests that a web page sends to a router on loopback, after its site has pointed its own name there (DNS rebinding).

The browser takes such a request for same-origin, so only the ``Host`` header gives it away.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection
from functools import lru_cache
from urllib.parse import urlsplit

from kvferry.config import RouterConfig
from kvferry.router.api.keys import AccessError
from kvferry.security import is_loopback


def needs_host_check(config: RouterConfig) -> bool:
    """Return whether loopback is all that protects the router. A foreign page has no API key, and HTTPS checks the name."""
    is_local = is_loopback(f"[{config.host}]" if ":" in config.host else config.host)
    return is_local and config.api_keys_file is None and config.http_cert_file is None


def check_host(header: str, allowed_origins: Collection[str]) -> None:
    """Raise AccessError if a ``Host`` header has a public name, unless one of ``allowed_origins`` has that name too."""
    name = _find_public_name(header)
    if name and all(name != urlsplit(origin).hostname for origin in allowed_origins):
        remedy = "Behind a proxy, have it send Host: localhost, or add its URL to --allowed-origins"
        raise AccessError(403, f"this router listens on loopback, but the request is for the host {name[:100]!r}. {remedy}")


@lru_cache(maxsize=64)
def _find_public_name(header: str) -> str:
    """Return the name in a header, or "" if no site can own it: an IP address, localhost, or a name without a domain."""
    try:
        name = urlsplit(f"//{header}").hostname or ""
    except ValueError:
        return header
    if "." not in name or name.removesuffix(".").rpartition(".")[2] == "localhost":
        return ""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name
    return ""
