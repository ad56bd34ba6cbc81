"""Delays SGLang's shutdown after SIGTERM, because it kills a sidecar that it has started, and may exit before routers notice."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Any

from sglang.srt.environ import envs
from sglang.srt.managers.tokenizer_manager import ServerStatus

from kvferry.common.supervisor import report_failure
from kvferry.control import HAND_OVER_SECONDS
from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.departure import NOTICE_SECONDS
from kvferry.workers.session.hand_over import hand_over_stores
from kvferry.workers.shutdown_gate import POLL_SECONDS


def delay_shutdown(manager: Any, socket_dirs: Collection[Path]) -> None:
    """Make a ``TokenizerManager`` hand over the stores of the sidecars at ``socket_dirs`` before it stops."""

    async def watch(original: Callable[[], Awaitable[None]], /) -> None:
        while not manager.gracefully_exit:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        if manager.server_status != ServerStatus.UnHealthy and not envs.SGLANG_FORCE_SHUTDOWN.get():
            await _leave(manager, socket_dirs)
        await original()

    intercept(manager, "sigterm_watchdog", watch)


async def _leave(manager: Any, socket_dirs: Collection[Path]) -> None:
    leaving = asyncio.create_task(hand_over_stores(socket_dirs, _wait_for_requests(manager)))
    # This replaces SGLang's handler, which ignores a second signal.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, leaving.cancel)
    await asyncio.wait([leaving], timeout=HAND_OVER_SECONDS)
    if leaving.done() and not leaving.cancelled() and isinstance(error := leaving.exception(), Exception):
        report_failure("the hand-over at shutdown", error)
    leaving.cancel()


async def _wait_for_requests(manager: Any) -> None:
    await asyncio.sleep(NOTICE_SECONDS)
    while manager.rid_to_state:  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
