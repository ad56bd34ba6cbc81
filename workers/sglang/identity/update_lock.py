"""Makes SGLang's weight updates run one after the other.

SGLang has one future for the results of all such calls, and takes no lock during a pause. A second call would get the first one's
result, and its own would then end the server.
"""

from __future__ import annotations

import asyncio

from kvferry.workers.resume.asgi import App, Message, Receive, Send

_PATHS = ("/update_weights_from_disk", "/begin_weight_update", "/plugin_weight_update", "/end_weight_update")


class UpdateLock:
    def __init__(self, app: App) -> None:
        self._app = app
        self._lock = asyncio.Lock()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["path"].endswith(_PATHS):
            async with self._lock:
                await self._app(scope, receive, send)
        else:
            await self._app(scope, receive, send)
