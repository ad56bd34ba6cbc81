"""Adds HTTP endpoints to vLLM that a router calls to tokenize a request or to identify a LoRA adapter.

:mod:`kvferry.common.protocol.rendering` defines these endpoints.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import Any

from kvferry.common.protocol.rendering import ADAPTER_PATH
from kvferry.workers.rendering import add_render_route, respond_with_text
from kvferry.workers.vllm.compat import rendering as compat
from kvferry.workers.vllm.identity.inputs import AdapterFiles


def add_rendering_routes(app: Any) -> None:
    """Add the routes that tokenize requests and identify adapters to vLLM's application, behind its API key."""
    routes = _Routes(app.state)
    add_render_route(app, compat.METHODS, lambda _, path, body: compat.render(app.state, path, body))
    app.add_route(ADAPTER_PATH, routes.identify_adapter, methods=["GET"], include_in_schema=False)


class _Routes:
    def __init__(self, state: Any) -> None:
        self._state = state
        # Hash LoRA adapter files on a single thread, so that concurrent requests for one adapter reuse the first one's cached
        # hash.
        self._hashing = ThreadPoolExecutor(1, "adapter-digests")

    async def identify_adapter(self, request: Any) -> Any:
        path = compat.find_adapter_path(self._state, request.query_params.get("name", ""))
        if path is None:
            return respond_with_text(404, "no adapter has this name")
        digest = await asyncio.get_running_loop().run_in_executor(self._hashing, self._adapter_files.hash, path)
        if digest is None:
            return respond_with_text(404, "the adapter's files cannot be read")
        return respond_with_text(200, digest)

    @cached_property
    def _adapter_files(self) -> AdapterFiles:
        return AdapterFiles(self._state.engine_client.vllm_config.lora_config)
