"""Has the sidecars that end with a stopping engine copy their stores to peers first."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Collection
from pathlib import Path

from kvferry.control import HAND_OVER_SECONDS, Empty
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.kvstore.socket_paths import resolve_socket_dir
from kvferry.proto.codec import api, rpc

log = logging.getLogger(__name__)


async def hand_over_stores(socket_dirs: Collection[Path], requests_ended: Awaitable[None]) -> None:
    """Hand the stores over while the engine's requests move or end, and then what those requests have stored last.

    This waits for the sidecars for at most ``HAND_OVER_SECONDS`` in all, and for ``requests_ended`` without a limit.
    """
    deadline = asyncio.get_running_loop().time() + HAND_OVER_SECONDS
    await asyncio.gather(requests_ended, *(_request(each, deadline) for each in socket_dirs))
    await asyncio.gather(*(_request(each, deadline) for each in socket_dirs))


async def _request(socket_dir: Path, deadline: float) -> None:
    seconds = deadline - asyncio.get_running_loop().time()
    if seconds <= 0:
        return
    try:
        async with rpc.connect(f"unix:{resolve_socket_dir(socket_dir)}/control.sock") as channel:
            await rpc.call(channel, api.MIGRATE_STORES, Empty(), seconds, f"sidecar at {socket_dir}")
    except PeerUnavailableError as error:  # A sidecar that was drained has exited.
        log.info("there is no store to hand over: %s", error)
    except KvferryError as error:
        log.warning("stopping before the whole store has been handed over: %s", error)
