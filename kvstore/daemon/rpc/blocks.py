"""DaemonService handlers for inspecting, pinning and evicting cached prefixes. Changes go to the audit log."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from kvferry import logs
from kvferry.control import FindBlocks, ListPrompts, PinPrompt
from kvferry.kvstore import prompts
from kvferry.kvstore.daemon.pools.node import Node
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.proto.codec import api, rpc
from kvferry.stored import Lookup, StoredPrompts
from kvferry.types import RequestId

__all__ = ["BlocksService"]

audit = logging.getLogger("kvferry.audit")

_MAX_PROMPTS = 10_000  # About 50 bytes each, well within the message size limit.


class BlocksService:
    """Serves ``kvferry blocks`` for one pool. Handlers raise PeerUnavailableError until the first worker has attached."""

    def __init__(self, node: Node, disk: DiskTier | None = None) -> None:
        self._node = node
        self._disk = disk

    def handlers(self) -> Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        return [
            (api.GET_LOOKUPS, self.get_lookups),
            (api.FIND_BLOCKS, self.find_blocks),
            (api.LIST_PROMPTS, self.list_prompts),
            (api.PIN_PROMPT, self.pin_prompt),
            (api.EVICT_PROMPT, self.evict_prompt),
        ]

    async def get_lookups(self, request: RequestId, _: rpc.Call) -> tuple[Lookup, ...]:
        return self._node.lookups.of(request)

    async def find_blocks(self, wanted: FindBlocks, _: rpc.Call) -> int:
        ages = self._node.last_generation.store.ask(lambda pool, now: prompts.ages(pool, wanted.keys, now))
        disk = self._index() if wanted.disk and not wanted.min_age_seconds else None
        for index, (key, age) in enumerate(zip(wanted.keys, ages, strict=True)):
            if age < wanted.min_age_seconds if age is not None else disk is None or key not in disk:
                return index
        return len(ages)

    async def list_prompts(self, wanted: ListPrompts, _: rpc.Call) -> StoredPrompts:
        limit, store = min(wanted.most, _MAX_PROMPTS), self._node.last_generation.store
        disk = self._index() if wanted.disk else None
        if disk is None:
            return store.ask(lambda pool, now: prompts.list_prompts(pool.stored(), wanted.key, limit, now))
        # Listing a million disk blocks takes seconds, so do it off the event loop.
        memory, now = store.ask(lambda pool, now: (prompts.copied(pool), now))
        return await asyncio.to_thread(prompts.list_prompts, {**disk.records(), **memory}, wanted.key, limit, now)

    async def pin_prompt(self, wanted: PinPrompt, call: rpc.Call) -> int:
        blocks = self._node.last_generation.store.ask(lambda pool, _: prompts.pin_prompt(pool, wanted.key, wanted.pin))
        did = f"pin-{wanted.pin.value}" if wanted.pin else "unpin"
        audit.info("%s", logs.shown(did=did, key=wanted.key, blocks=blocks, by=call.peer))
        return blocks

    async def evict_prompt(self, key: str, call: rpc.Call) -> int:
        store = self._node.last_generation.store
        blocks = await self._disk.evict(key) if self._disk else store.ask(lambda pool, _: prompts.evict_prompt(pool, key))
        audit.info("%s", logs.shown(did="evict", key=key, blocks=blocks, by=call.peer))
        return blocks

    def _index(self) -> DiskIndex | None:
        return self._disk.index() if self._disk else None
