"""Removes stored KV blocks in which an engine has found NaNs, from every tier of its sidecar and from the peers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kvferry.control import EvictPrompt
from kvferry.errors import ConfigError, KvferryError, OverloadedError
from kvferry.keys import BlockKey
from kvferry.proto.codec import api, rpc

log = logging.getLogger(__name__)

_CALL_SECONDS = 60.0
# A delete keeps new readers away for a second. Repeating it sooner lets the present ones finish, however hot the prefix is.
_RETRY_SECONDS = 0.5
MAX_DISCARD_SECONDS = 600.0


async def discard_blocks(directory: Path, keys: Sequence[BlockKey], first: int) -> None:
    """Remove a prompt's blocks from index ``first`` on, and all that extend them, from the store pool at ``directory``.

    A failure is only logged, because the next engine that loads the blocks calls this again.
    """
    async with rpc.connect(f"unix:{directory}/control.sock") as channel:

        async def call(method: rpc.Rpc[Any, Any], request: object) -> None:
            await rpc.call(channel, method, request, _CALL_SECONDS, f"store at {directory}")

        async def try_removal() -> bool:
            try:
                await call(api.DELETE_BLOCKS, (keys[first],))  # Peers learn only of this call.
                await call(api.EVICT_PROMPT, EvictPrompt(keys=tuple(keys[first:])))  # This also finds windows and states.
            except (ConfigError, OverloadedError):  # The blocks are in use or pinned, or the disk is still opening.
                return False
            return True

        try:
            for _ in range(int(MAX_DISCARD_SECONDS / _RETRY_SECONDS)):
                if await try_removal():
                    break
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                log.warning("the store keeps blocks with NaNs, because they are in use or pinned: %s", keys[first].hex())
            await call(api.EVICT_PROMPT, EvictPrompt(object_keys=tuple(keys), first_block=first))
        except KvferryError as error:
            log.warning("the store may keep blocks with NaNs: %s", error)
