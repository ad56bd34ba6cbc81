"""Measures how long an API server takes to turn a request into tokens, and reports that to the router in a response header."""

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from kvferry.common.protocol.timing import TOKENIZE_HEADER, TokenizeTime
from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.asgi import App, Message, Receive, Send, get_header


class _Stopwatch:
    def __init__(self) -> None:
        self._started = time.monotonic()
        self._seconds: float | None = None

    def stop(self) -> float:
        """Stop the stopwatch, and return the elapsed seconds. Later calls return the same value."""
        if self._seconds is None:
            self._seconds = time.monotonic() - self._started
        return self._seconds


_STOPWATCH: ContextVar[_Stopwatch | None] = ContextVar("kvferry_stopwatch", default=None)


class TokenizeTimer:
    """ASGI middleware that times a request until ``app`` passes its tokens to the method ``submit`` of ``client``.

    Some streams start before that call. Their time ends at the start of the response.
    """

    def __init__(self, app: App, client: object, submit: str) -> None:
        self._app = app
        intercept(client, submit, _stop_and_submit)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope.get("method") != "POST" or " kvferry" not in get_header(scope, b"via"):
            await self._app(scope, receive, send)
            return
        stopwatch = _Stopwatch()

        def send_with_time(message: Message) -> Awaitable[None]:
            if message["type"] == "http.response.start":
                # Both engines import fastokens only if they are set to use it.
                value = TokenizeTime(stopwatch.stop(), "fastokens" in sys.modules).encode()
                message = {**message, "headers": [*message["headers"], (TOKENIZE_HEADER.encode(), value.encode())]}
            return send(message)

        token = _STOPWATCH.set(stopwatch)
        try:
            await self._app(scope, receive, send_with_time)
        finally:
            _STOPWATCH.reset(token)


def _stop_and_submit(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    if stopwatch := _STOPWATCH.get():
        stopwatch.stop()
    return original(*args, **options)
