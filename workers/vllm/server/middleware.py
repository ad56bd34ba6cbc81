"""kvferry's middleware in vLLM's FastAPI application."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.adapter_receipts import ReceiptMiddleware
from kvferry.workers.features import report_off
from kvferry.workers.resume.asgi import App, Message, Receive, Send
from kvferry.workers.resume.middleware import Adapter, ResumeMiddleware
from kvferry.workers.resume.server_sockets import connect_servers
from kvferry.workers.resume.timing import TokenizeTimer
from kvferry.workers.vllm.compat.batch_size import add_batch_size
from kvferry.workers.vllm.compat.discarding import skip_discarded_output
from kvferry.workers.vllm.compat.liveness import add_liveness
from kvferry.workers.vllm.compat.resume import list_connectors
from kvferry.workers.vllm.compat.server import use_vllm_log_handlers
from kvferry.workers.vllm.compat.weight_status import add_weight_status
from kvferry.workers.vllm.server.relaying import Relay
from kvferry.workers.vllm.server.shutdown import delay_shutdown


class ServerMiddleware:
    """Adds resumption, liveness checks and delayed shutdown to ``app``, inside vLLM's FastAPI application ``outer_app``."""

    def __init__(self, app: App, outer_app: Any, adapter: Adapter) -> None:
        self._app = app
        self._outer_app = outer_app
        self._adapter = adapter
        self._wrapped: App | None = None
        self._holding: asyncio.Task[None] | None = None

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if self._wrapped is None:
            self._wrapped = self._start()
        await self._wrapped(scope, receive, send)

    def _start(self) -> App:
        """Build the middleware stack on first use, normally at start-up.

        The engine did not exist when this object was created.
        """
        use_vllm_log_handlers()
        state = self._outer_app.state
        client = _find_client(state)
        num_servers = getattr(getattr(client, "engine_core", None), "client_count", 1)
        servers = connect_servers(num_servers)
        app = self._app
        if client is not None:
            app = add_liveness(TokenizeTimer(app, client, "generate"), client, servers)
            app = add_weight_status(app, client)
            app = ReceiptMiddleware(app)
            app = add_batch_size(app, client)
        resume = ResumeMiddleware(app, self._adapter, servers)
        if client is None:
            return resume
        skip_discarded_output(client)
        # Defer SIGTERM until the instance has drained. That works only under ``vllm serve``, which is recognized by
        # ``state.server`` and has installed its signal handlers by now.
        if hasattr(state, "server") and threading.current_thread() is threading.main_thread():
            self._holding = delay_shutdown(client, resume.departure, num_servers)
        else:
            reason = "a program other than vllm serve handles the API server's signals"
            report_off(OptionalFeature.MOVES_AT_SHUTDOWN, reason, is_expected=True)
        return Relay(resume, self._outer_app, servers, _find_responses(state)) if num_servers > 1 else resume


def _find_client(state: Any) -> Any:
    """Return the server's ``AsyncLLM`` if it has one with kvferry's connector, and otherwise None."""
    client = getattr(state, "engine_client", None)
    connectors = list_connectors(client.vllm_config) if client is not None else []
    return client if any(getattr(each, "restores_outputs", False) for each in connectors) else None


def _find_responses(state: Any) -> Any:
    serving: Any = getattr(state, "openai_serving_responses", None)
    return serving.response_store if getattr(serving, "enable_store", False) else None
