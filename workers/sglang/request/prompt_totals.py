"""Counts an instance's prompt tokens and their cache hits for routers. SGLang itself does so only with ``--enable-metrics``."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any

import msgspec

from kvferry.common.protocol.hit_counts import TOTALS_PATH, HitTotals
from kvferry.workers.resume.asgi import App, Message, Receive, Send, respond
from kvferry.workers.resume.servers import ServerGroup

_Results = AsyncGenerator[Any, None]
_CountsByServer = dict[str, dict[str, int]]

_GET_COUNTS = "get_prompt_counts"
_PEER_SECONDS = 1.0  # A router asks during a health check, which one busy API server must not make fail.


class TotalsMiddleware:
    """Serves ``TOTALS_PATH`` in one of an instance's API ``servers``.

    A router takes totals that fall for a restart of the instance. So each server keeps the last counts that it has seen of every
    other, and they outlive a server that exits.
    """

    def __init__(self, app: App, servers: ServerGroup) -> None:
        self._app = app
        self._servers = servers
        self._own = Counter[str]()
        self._counts = {uuid.uuid4().hex: self._own}
        servers.register(_GET_COUNTS, self._get_counts)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope.get("method") != "GET" or not scope["path"].endswith(TOTALS_PATH):
            await self._app(scope, receive, send)
            return
        try:
            totals = await self._sum_servers()
        except TimeoutError:
            await respond(send, 503, b"null")
        else:
            await respond(send, 200, msgspec.json.encode(totals))

    def follow(self, original: Callable[..., _Results], /, obj: Any, *args: Any, **options: Any) -> _Results:
        """Wrap SGLang's method that yields the results of one prompt. Health checks are left out, as in SGLang's metrics."""
        results = original(obj, *args, **options)
        return self._count_first(results) if getattr(obj, "log_metrics", True) else results

    async def _count_first(self, results: _Results) -> _Results:
        is_counted = False
        async with aclosing(results):
            async for result in results:
                if not is_counted:
                    is_counted = True
                    self._count(result.get("meta_info", {}))
                yield result

    def _count(self, info: dict[str, Any]) -> None:
        if "cached_tokens" not in info:  # The request was aborted before its prefill, or asks for an embedding.
            return
        tiers = info.get("cached_tokens_details") or {}
        self._own["num_tokens"] += info.get("prompt_tokens", 0)
        self._own["num_cached"] += info["cached_tokens"]
        self._own["num_stored"] += tiers.get("storage", 0)

    async def _get_counts(self) -> _CountsByServer:
        return {server: dict(counts) for server, counts in self._counts.items()}

    async def _sum_servers(self) -> HitTotals:
        answers = await asyncio.wait_for(self._servers.call_others(_GET_COUNTS), _PEER_SECONDS)
        for answer in filter(None, answers):
            for server, counts in answer.items():
                known = self._counts.setdefault(server, Counter())
                known |= Counter(counts)  # This keeps the maximum of each count, in place.
        return HitTotals(**sum(self._counts.values(), Counter[str]()))
