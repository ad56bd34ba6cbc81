"""What a feature gets when it starts in an API server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from kvferry.workers.resume.asgi import App
from kvferry.workers.resume.servers import ServerGroup
from kvferry.workers.vllm.resume.server import ServerAdapter


@dataclass(slots=True)
class ServerContext:
    """One API server process of an instance.

    Attributes:
        app: The ASGI application so far, which a feature may wrap.
        outer_app: vLLM's FastAPI application.
        engine_client: The ``AsyncLLM``.
    """

    app: App
    outer_app: Any
    engine_client: Any
    adapter: ServerAdapter
    servers: ServerGroup
    num_servers: int
