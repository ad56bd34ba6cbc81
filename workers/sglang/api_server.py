"""The core's part of an SGLang API server: it announces the server's state to routers, and holds what features add."""

from __future__ import annotations

import sys
from functools import cached_property
from importlib.util import find_spec
from typing import Any

from kvferry.common.protocol.trails import Feature, Offer, Record
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.resume.asgi import App, Message, Receive, Send
from kvferry.workers.resume.middleware import ResumeMiddleware
from kvferry.workers.resume.server_sockets import connect_servers
from kvferry.workers.resume.stream import Stream
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place

_HTTP_MODULE = "sglang.srt.entrypoints.http_server"


def find_app() -> Any:
    """Return SGLang's FastAPI application, or None in an offline engine, which does not import it.

    Raises ConfigError if this SGLang has it elsewhere.
    """
    if _HTTP_MODULE not in sys.modules and find_spec(_HTTP_MODULE):
        return None
    require_core(Place.HTTP_SERVER)
    return sys.modules[_HTTP_MODULE].app


class ApiServer:
    """Adds kvferry's middleware inside SGLang's own, and therefore behind its authentication.

    Features may change the attributes until the first request. An offline engine has no ``stack`` and no ``servers``.

    Attributes:
        manager: SGLang's ``TokenizerManager``.
        features: Those of this process.
        app: Its FastAPI application, or None.
        announced: What health checks announce to routers.
        stack: SGLang's routes, inside the features' middleware.
    """

    def __init__(self, manager: Any, features: FeatureSet) -> None:
        self.manager = manager
        self.features = features
        self.app = find_app()
        self.announced: set[Feature] = set()
        self.adapter = StatusAdapter(self)
        if self.app is not None:
            self.servers = connect_servers(manager.config_value("tokenizer_worker_num"))
            self.stack: App = self.app.router.middleware_stack
            self.app.router.middleware_stack = self._serve

    @cached_property
    def _middleware(self) -> ResumeMiddleware:
        return ResumeMiddleware(self.stack, self.adapter, self.servers)

    async def _serve(self, scope: Message, receive: Receive, send: Send) -> None:
        await self._middleware(scope, receive, send)


class StatusAdapter:
    """The :class:`~kvferry.workers.resume.middleware.Adapter` of a server that records no requests."""

    def __init__(self, server: ApiServer) -> None:
        self._server = server
        self._manager = server.manager

    def start(self, _: ResumeMiddleware) -> set[Feature]:
        return self._server.announced

    def list_conditions(self) -> list[Feature]:
        # After SIGTERM, tell routers that the instance is shutting down. SGLang itself waits for running requests to end.
        if self._manager.gracefully_exit:
            return [Feature.LEAVING]
        return [] if self._manager.is_pause or self._manager.is_healthy() else [Feature.UNHEALTHY]

    def can_record(self, path: str) -> bool:
        return False

    def take_snapshot(self, stream: Stream) -> Record | None:
        return None

    async def make_offer(self, stream: Stream) -> Offer | None:
        return None

    def note_event(self, stream: Stream, event: bytes) -> None:
        """Ignore a server-sent event of the response.

        The hook lets an engine update the IDs of stored Responses API results. SGLang does not need that, because routers do not
        let clients refer to its stored responses.
        """
