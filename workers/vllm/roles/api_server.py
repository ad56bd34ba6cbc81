"""kvferry's middleware in vLLM's FastAPI application, which starts the API server's features."""

from __future__ import annotations

from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.trails import Feature
from kvferry.workers.features import report_off, report_on
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.resume.asgi import App, Message, Receive, Send
from kvferry.workers.resume.middleware import ResumeMiddleware
from kvferry.workers.resume.server_sockets import connect_servers
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.compat.runtime import find_handoff_sibling
from kvferry.workers.vllm.compat.server import use_vllm_log_handlers
from kvferry.workers.vllm.features import ADAPTER
from kvferry.workers.vllm.hooks.events import ServerHooks
from kvferry.workers.vllm.resume.server import ServerAdapter
from kvferry.workers.vllm.server.context import ServerContext
from kvferry.workers.vllm.server.relaying import Relay


class ServerMiddleware:
    """Wraps ``app`` inside vLLM's FastAPI application ``outer_app``, once that has its engine. That is normally at start-up."""

    def __init__(self, app: App, outer_app: Any, adapter: ServerAdapter) -> None:
        self._app = app
        self._outer_app = outer_app
        self._adapter = adapter
        self._features = FeatureSet(ADAPTER)
        self._wrapped: App | None = None

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if self._wrapped is None:
            self._wrapped = self._start()
        await (self._wrapped or self._app)(scope, receive, send)

    def _start(self) -> App | None:
        use_vllm_log_handlers()
        if self._features.find_obstacle(OptionalFeature.API_SERVER, Place.API_SERVER):
            self._features.start(Place.API_SERVER, None)  # Every part here requires that feature, so this only reports them.
            return self._app
        state = self._outer_app.state
        if (client := getattr(state, "engine_client", None)) is None:
            report_off(OptionalFeature.API_SERVER, "vLLM's application has no state.engine_client")
            return None
        report_on(OptionalFeature.API_SERVER)
        num_servers = getattr(getattr(client, "engine_core", None), "client_count", 1)
        servers = connect_servers(num_servers)
        context = ServerContext(self._app, self._outer_app, client, self._adapter, servers, num_servers)
        self._features.start(Place.API_SERVER, context)
        if not find_handoff_sibling(client.vllm_config.kv_transfer_config):
            self._adapter.announce(Feature.SAMPLES)
        responses = getattr(state, "openai_serving_responses", None)
        if self._adapter.can_record("/v1/responses") and not getattr(responses, "enable_store", True):
            self._adapter.announce(Feature.STATELESS)
        resume = ResumeMiddleware(context.app, self._adapter, servers)
        for begin_serving in self._features.list_handlers(ServerHooks.begin_serving):
            begin_serving(resume.departure)
        return Relay(resume, self._outer_app, servers, _find_stored(responses)) if num_servers > 1 else resume


def _find_stored(responses: Any) -> Any:
    return responses.response_store if getattr(responses, "enable_store", False) else None
