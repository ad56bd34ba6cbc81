"""Lets ``/abort_request`` find a later attempt of a request by the ID that its client knows.

An instance that has had an earlier attempt cannot use that ID again: SGLang refuses an ID that is in use, and aborts it once more
two seconds after a stream has closed. So the attempt runs under an alias, which only an abort over HTTP matches.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.asgi import App, Message, Receive, Send

_ALIAS = re.compile(r"kvferry-\d+-(.*)-[0-9a-f]{16}", re.DOTALL)
_is_http_abort = ContextVar("kvferry_is_http_abort", default=False)


def draw_alias(rid: str) -> str:
    return _get_prefix(rid) + secrets.token_hex(8)


def resolve_alias(alias: str) -> str:
    """Return the ID for which ``alias`` stands, or ``alias`` itself if it is an ordinary ID."""
    match = _ALIAS.fullmatch(alias)
    return match[1] if match else alias


def extend_aborts(app: App, manager: Any) -> App:
    """Return ``app`` with an ``/abort_request`` that also ends the aliases of an ID. ``manager`` is its ``TokenizerManager``."""

    def abort(original: Callable[..., None], /, rid: str = "", abort_all: bool = False) -> None:
        original(rid, abort_all)
        if rid and not abort_all and _is_http_abort.get():
            prefix = _get_prefix(rid)
            for alias in [each for each in manager.rid_to_state if each.startswith(prefix)]:
                original(alias)
            original(prefix)  # With several API servers, SGLang passes an unknown ID to the schedulers, which match prefixes.

    async def serve(scope: Message, receive: Receive, send: Send) -> None:
        token = _is_http_abort.set(scope.get("path", "").endswith("/abort_request"))
        try:
            await app(scope, receive, send)
        finally:
            _is_http_abort.reset(token)

    intercept(manager, "abort_request", abort)
    return serve


def _get_prefix(rid: str) -> str:
    """Return the prefix of a request ID's aliases. It includes the ID's length, so that it matches no longer ID's aliases."""
    return f"kvferry-{len(rid)}-{rid}-"
