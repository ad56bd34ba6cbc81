"""Keeps vLLM up after SIGTERM, while routers' requests run on it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.middleware import ResumeMiddleware
from kvferry.workers.vllm.compat import resume as compat


def delay_shutdown(client: Any, middleware: ResumeMiddleware) -> None:
    loop = asyncio.get_running_loop()
    loop_thread = threading.current_thread()

    def shut_down(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if threading.current_thread() is loop_thread or client.errored or middleware.departure.is_leaving:
            original(*args, **kwargs)
            return
        middleware.wait_for_moves()
        original(*args, **kwargs)
        with suppress(RuntimeError):  # The loop has ended.
            loop.call_soon_threadsafe(compat.abort_all, client.output_processor)

    intercept(client, "shutdown", shut_down)
