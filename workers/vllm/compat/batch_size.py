"""Announces the engine's batch to routers, which queue the requests beyond it.

vLLM's metrics do not have its size. With ``--disable-log-stats``, they also lack the number of ranks and any sign of progress.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

from kvferry.common.protocol.batch_size import BATCH_SIZE_HEADER, BATCH_STATUS_HEADER, BatchStatus, format_batch_status
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header

# Several routers and probes may check between two steps, and each must learn of the earlier one.
_WORKING_SECONDS = 5.0


class BatchObserver:
    """Reads the status of the batch from an API server's own requests."""

    def __init__(self, client: Any, now: Callable[[], float] = time.monotonic) -> None:
        self._client = client
        self._now = now
        self._num_tokens: dict[str, int] = {}  # The output of each request at the previous reading.
        self._worked_at = -math.inf

    def read(self) -> BatchStatus:
        # Under hybrid or external load balancing, these are only the local ranks. Elastic scaling changes them.
        ranks = getattr(getattr(self._client, "engine_core", None), "engine_ranks_managed", ())
        states = getattr(getattr(self._client, "output_processor", None), "request_states", {})
        num_tokens = {name: _count_output_tokens(state) for name, state in states.items()}
        if any(count > self._num_tokens.get(name, 0) for name, count in num_tokens.items()):
            self._worked_at = self._now()
        self._num_tokens = num_tokens
        is_working = self._now() - self._worked_at < _WORKING_SECONDS
        return BatchStatus(len(ranks), has_queue=0 in num_tokens.values(), is_working=is_working)


def add_batch_size(app: App, client: Any) -> App:
    """Wrap vLLM's ASGI ``app`` so that ``/health`` describes the batch. If ``client`` lacks its size, routers measure that."""
    scheduler = getattr(getattr(client, "vllm_config", None), "scheduler_config", None)
    size = getattr(scheduler, "max_num_active_seqs", None) or getattr(scheduler, "max_num_seqs", None)
    if not size:
        return app
    observer = BatchObserver(client)

    async def announce(scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["path"].endswith("/health"):
            send = add_header(send, BATCH_SIZE_HEADER, str(size))
            send = add_header(send, BATCH_STATUS_HEADER, format_batch_status(observer.read()))
        await app(scope, receive, send)

    return announce


def _count_output_tokens(state: Any) -> int:
    """Return 0 for a pooling request, which has no detokenizer."""
    count = getattr(getattr(state, "detokenizer", None), "num_output_tokens", None)
    return int(count()) if count else 0
