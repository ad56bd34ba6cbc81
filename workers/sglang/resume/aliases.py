"""Lets ``/abort_request`` find a retried or resumed request by the ID that its client knows.

An instance that has already run the request cannot use that ID again: SGLang refuses an ID that is in use, and aborts it once
more two seconds after a stream has closed. The new attempt therefore runs under an alias. Aborts that arrive over HTTP are
extended to an ID's aliases, and SGLang's internal aborts are not.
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
    """Return the client's request ID from the internal ``alias`` of a retried request. Other IDs are returned unchanged."""
    match = _ALIAS.fullmatch(alias)
    return match[1] if match else alias


def extend_aborts(app: App, manager: Any) -> App:
    """Wrap the ASGI ``app`` so that ``/abort_request`` also aborts retries of a request, which run under alias IDs.

    ``manager`` is SGLang's ``TokenizerManager``.
    """

    def abort(original: Callable[..., None], /, rid: str = "", abort_all: bool = False) -> None:
        original(rid, abort_all)
        if rid and not abort_all and _is_http_abort.get():
            prefix = _get_prefix(rid)
            for alias in [each for each in manager.rid_to_state if each.startswith(prefix)]:
                original(alias)
            # The loop above finds only the retries that this API server has submitted. To reach those of other API servers, also
            # abort the common prefix of their IDs. With several servers, SGLang forwards an ID that it does not know to the
            # schedulers, which abort every request whose ID starts with it.
            original(prefix)

    async def serve(scope: Message, receive: Receive, send: Send) -> None:
        token = _is_http_abort.set(scope.get("path", "").endswith("/abort_request"))
        try:
            await app(scope, receive, send)
        finally:
            _is_http_abort.reset(token)

    intercept(manager, "abort_request", abort)
    return serve


def _get_prefix(rid: str) -> str:
    """Return the prefix of the alias IDs under which retries of the request ``rid`` run.

    It includes the length of ``rid``, so that it cannot match the aliases of another ID that starts with ``rid``.
    """
    return f"kvferry-{len(rid)}-{rid}-"
