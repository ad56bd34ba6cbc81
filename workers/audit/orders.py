"""Finds and authenticates a router's order to audit a request."""

from __future__ import annotations

import hashlib
import os

from kvferry.common.protocol.audits import PARAM, Order, choose_key
from kvferry.security.tokens import read_token


def read_key() -> str:
    """Return the engine's audit key, or "" if it has none."""
    if token := read_token(os.environ):
        return choose_key(os.environ, None) or token.audit_key.hex()
    admin_key = os.environ.get("KVFERRY_ADMIN_KEY", "").strip()
    return choose_key(os.environ, hashlib.sha256(admin_key.encode(errors="surrogatepass")).digest() if admin_key else None)


def read_order(params: object) -> Order | None:
    """Return the order in a request's parameters. An engine without the routers' audit key ignores all orders."""
    return Order.decode(params[PARAM], read_key()) if isinstance(params, dict) and PARAM in params else None
