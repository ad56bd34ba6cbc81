"""The cache feed of a mock engine, which is the real one under aiohttp."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from aiohttp import web

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.workers.feed.log import FeedLog
from kvferry.workers.feed.route import pull_updates, write_frames


class MockFeed:
    """One rank's prefix cache. Serve :meth:`handle` at ``cache_runs.PATH``, and announce ``Feature.RUNS``."""

    def __init__(self, block_tokens: int = 16) -> None:
        self.log = FeedLog(has_copies=False)
        self._block_tokens = block_tokens

    def store(self, tokens: Sequence[int]) -> None:
        """Cache the whole blocks of a prompt."""
        names = hash_blocks((), tokens, self._block_tokens)
        event = {"type": "BlockStored", "parent_block_hash": None, "block_size": self._block_tokens}
        self.log.apply([{**event, "block_hashes": names, "token_ids": tokens}])

    def evict(self, tokens: Sequence[int], num_kept_tokens: int = 0) -> None:
        names = hash_blocks((), tokens, self._block_tokens)
        self.log.apply([{"type": "BlockRemoved", "block_hashes": names[num_kept_tokens // self._block_tokens :]}])

    async def handle(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        with suppress(ConnectionError):
            await response.prepare(request)
            await write_frames(pull_updates(self._request, float(request.query["interval"])), response.write)
        return response

    async def _request(self, name: str) -> bytes:
        replies: asyncio.Queue[bytes] = asyncio.Queue()
        self.log.request(name, replies.put_nowait)
        return await replies.get()
