"""Tells routers which weights have computed a response that has no trail and does not stream, from SGLang's own results."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any

from kvferry.common.protocol.trails import UNKNOWN_VERSION, VERSIONS_HEADER
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header
from kvferry.workers.resume.middleware import CURRENT

_SCOPE_KEY = "kvferry.versions"

_Results = AsyncGenerator[Any, None]


class VersionReporter:
    """ASGI middleware that serves ``VERSIONS_HEADER``. SGLang's own ``metadata`` field covers only a request's first prompt."""

    def __init__(self, app: App, is_unidentified: Callable[[], bool]) -> None:
        self._app = app
        self._is_unidentified = is_unidentified

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope.get("method") != "POST" or CURRENT.get() is not None:
            await self._app(scope, receive, send)
            return
        versions: list[str] = []
        scope[_SCOPE_KEY] = versions

        async def send_versions(message: Message) -> None:
            if versions and message["type"] == "http.response.start":
                await add_header(send, VERSIONS_HEADER, json.dumps(list(dict.fromkeys(versions))))(message)
            else:
                await send(message)

        await self._app(scope, receive, send_versions)

    def generate(self, original: Callable[..., _Results], /, obj: Any, request: Any = None) -> _Results:
        """Wrap SGLang's ``generate_request``."""
        results = original(obj, request)
        versions = getattr(request, "scope", {}).get(_SCOPE_KEY)
        return results if versions is None or getattr(obj, "stream", False) else self._follow(versions, results)

    async def _follow(self, versions: list[str], results: _Results) -> _Results:
        async with aclosing(results):
            async for result in results:
                for each in result if isinstance(result, list) else [result]:
                    versions.extend(span["version"] for span in each["meta_info"].get("weight_versions", ()))
                if versions and self._is_unidentified():
                    versions.append(UNKNOWN_VERSION)
                yield result
