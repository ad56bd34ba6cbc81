"""Stores the blocks of finished responses, so that a conversation's next turn hits on the generated tokens too.

A response is stored a few steps after vLLM has freed its blocks. They are not held in the meantime, so storing never takes memory
from running requests. A freed block keeps its content for as long as it keeps its hash in vLLM's prefix cache.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, takewhile

from kvferry.keys import Namespace
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.compat.types import KVCacheBlock, Request
from kvferry.workers.vllm.store_planner import StorePlanner

__all__ = ["OutputWriter"]


class OutputWriter:
    """Plans the writes through ``store``, on the scheduler side."""

    def __init__(self, store: StorePlanner, block_tokens: int, *, has_events: bool) -> None:
        self._store = store
        self._block_tokens = block_tokens
        self._has_events = has_events
        self._numbers = count()
        self._reserving: dict[RequestId, list[tuple[KVCacheBlock, object]]] = {}  # each block with its hash at the finish
        self._written: list[RequestId] = []

    @property
    def is_busy(self) -> bool:
        """Whether the engine must run further steps, even without requests."""
        return bool(self._reserving or self._written)

    def add(self, request: Request, blocks: Sequence[KVCacheBlock], weights: str) -> None:
        """Reserve room for a finished request's blocks, if its generated tokens have filled any."""
        size = self._block_tokens
        full = blocks[: (request.num_tokens - 1) // size]  # The last token has no KV.
        cached = [(block, block.block_hash) for block in takewhile(lambda block: block.block_hash is not None, full)]
        if len(cached) > request.num_prompt_tokens // size:
            name = RequestId(f"output-{next(self._numbers)}")
            self._reserving[name] = cached
            tokens, hashes = request.all_token_ids[: len(cached) * size], request.block_hashes if self._has_events else ()
            self._store.is_new(name, Namespace(request.cache_salt or ""), tokens, hashes, weights, skip_restore=True)

    def plan(self) -> None:
        """Queue this step's writes. Call it after the step's blocks have been allocated."""
        while self._written:
            self._store.ended(self._written.pop())
        for name in [name for name in self._reserving if self._store.stored_beyond(name, 0) is not None]:
            intact = takewhile(lambda entry: entry[0].block_hash == entry[1], self._reserving.pop(name))
            blocks = [BlockId(block.block_id) for block, _ in intact]
            self._store.computes(name, len(blocks) * self._block_tokens, blocks)
            self._written.append(name)

    def cancel(self) -> None:
        """Drop the writes that have not been queued. After a weight update, an equal hash no longer means equal KV."""
        self._written += self._reserving
        self._reserving.clear()
