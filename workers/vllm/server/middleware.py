"""kvferry's middleware in vLLM's FastAPI application, which creates it when the server starts."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.features import report_off
from kvferry.workers.resume.asgi import App, Message, Receive, Send
from kvferry.workers.resume.middleware import Adapter, ResumeMiddleware
from kvferry.workers.resume.server_sockets import connect_servers
from kvferry.workers.vllm.compat.resume import list_connectors
from kvferry.workers.vllm.compat.server import use_vllm_log_handlers
from kvferry.workers.vllm.server.relaying import Relay
from kvferry.workers.vllm.server.shutdown import delay_shutdown


class ServerMiddleware:
    """Wraps ``app`` inside the FastAPI application ``outer_app``."""

    def __init__(self, app: App, outer_app: Any, adapter: Adapter) -> None:
        use_vllm_log_handlers()
        self._state = outer_app.state
        self._client = _find_client(self._state)
        self._num_servers = getattr(getattr(self._client, "engine_core", None), "client_count", 1)
        servers = connect_servers(self._num_servers)
        resume = ResumeMiddleware(app, adapter, servers)
        self._departure = resume.departure
        self._app: App = Relay(resume, outer_app, servers, _find_responses(self._state)) if self._num_servers > 1 else resume
        self._holding: asyncio.Task[None] | None = None

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" and self._client is not None:
            self._delay_shutdown()
        await self._app(scope, receive, send)

    def _delay_shutdown(self) -> None:
        # vLLM's own launcher sets `server`, and has installed its signal handlers by now.
        if hasattr(self._state, "server") and threading.current_thread() is threading.main_thread():
            self._holding = delay_shutdown(self._client, self._departure, self._num_servers)
        else:
            reason = "another program than vllm serve handles the API server's signals"
            report_off(OptionalFeature.MOVES_AT_SHUTDOWN, reason, is_expected=True)


def _find_client(state: Any) -> Any:
    """Return the server's ``AsyncLLM`` if it has one with kvferry's connector, and otherwise None."""
    client = getattr(state, "engine_client", None)
    connectors = list_connectors(client.vllm_config) if client is not None else []
    return client if any(getattr(each, "restores_outputs", False) for each in connectors) else None


def _find_responses(state: Any) -> Any:
    serving: Any = getattr(state, "openai_serving_responses", None)
    return serving.response_store if getattr(serving, "enable_store", False) else None
