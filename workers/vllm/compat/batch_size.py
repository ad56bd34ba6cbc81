"""Announces the engine's batch size to routers, which queue the requests beyond it. vLLM's metrics do not have it."""

from __future__ import annotations

from typing import Any

from kvferry.common.protocol.batch_size import BATCH_SIZE_HEADER
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header


def add_batch_size(app: App, client: Any) -> App:
    """Wrap vLLM's ASGI ``app`` so that ``/health`` has the batch size. If ``client`` lacks it, routers measure it instead."""
    scheduler = getattr(getattr(client, "vllm_config", None), "scheduler_config", None)
    size = getattr(scheduler, "max_num_active_seqs", None) or getattr(scheduler, "max_num_seqs", None)
    if not size:
        return app

    async def announce(scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["path"].endswith("/health"):
            send = add_header(send, BATCH_SIZE_HEADER, str(size))
        await app(scope, receive, send)

    return announce
