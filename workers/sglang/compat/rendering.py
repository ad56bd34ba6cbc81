"""Gets an API request's prompt tokens by running SGLang's HTTP handler for it, and stopping before it reaches a scheduler."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Sequence
from contextvars import ContextVar
from typing import Any

from kvferry.workers.resume.asgi import Message
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe

PATHS = ("/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses")

# These fields are dropped from a request that is only to be tokenized. With streaming, SGLang would start its response before the
# tokens can be captured, and the request IDs may collide with those of a running request.
_OMITTED_FIELDS = ("stream", "stream_options", "background", "rid", "request_id")

_is_rendering = ContextVar("is_rendering", default=False)


class _Rendered(BaseException):
    """Carries a prompt's tokens out of SGLang's HTTP handler. It is a BaseException, because SGLang catches ``Exception``."""

    def __init__(self, tokens: Sequence[int]) -> None:
        self.tokens = tokens


class Renderer:
    """Turns API requests into prompt tokens by running the handlers of SGLang's FastAPI ``app``, without generating anything."""

    def __init__(self, app: Any, manager: Any) -> None:
        self._route = app.router.app
        self._manager = manager
        subscribe(manager, "generate_request", Subscriber.RENDERING, self._generate)

    async def render(self, scope: Message, path: str, body: Any) -> Sequence[int]:
        """Return the prompt tokens of an API request to ``path``, or an empty sequence if SGLang rejects the request.

        ``scope`` is the ASGI scope of the HTTP call in which the router asked for the tokens.
        """
        fields = {name: value for name, value in body.items() if name not in _OMITTED_FIELDS}
        messages: asyncio.Queue[Message] = asyncio.Queue()
        messages.put_nowait({"type": "http.request", "body": json.dumps(fields).encode()})
        request = {**scope, "path": path, "query_string": b"", "headers": [(b"content-type", b"application/json")]}
        token = _is_rendering.set(True)
        try:
            await self._route(request, messages.get, _discard)
        except _Rendered as rendered:
            return rendered.tokens
        finally:
            _is_rendering.reset(token)
        return ()

    def _generate(self, original: Callable[..., Any], /, obj: Any, request: Any = None) -> Any:
        return self._end_route(obj) if _is_rendering.get() else original(obj, request)

    async def _end_route(self, obj: Any) -> AsyncGenerator[None, None]:
        yield await self._raise_tokens(obj)

    async def _raise_tokens(self, obj: Any) -> Any:
        tokens = obj.input_ids
        if tokens is None:
            tokens, *_ = await self._manager._tokenize_texts(obj.text)
        is_batch_of_one = len(tokens) == 1 and isinstance(tokens[0], list)
        raise _Rendered(tokens[0] if is_batch_of_one else tokens)


async def _discard(_: Message) -> None:
    """Discard SGLang's error response to a request that is only tokenized. The client gets that error from the real request."""
