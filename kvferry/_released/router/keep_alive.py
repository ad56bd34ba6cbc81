"""Adds SSE comments to a silent stream, because load balancers close connections that stay idle."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress

from kvferry.router.backends.proxy.keep_alive import KEEP_ALIVE


async def add_keep_alives(
    outputs: AsyncGenerator[bytes, None], seconds: float, count_silence: Callable[[], float]
) -> AsyncGenerator[bytes, None]:
    """Yield ``outputs``, and :data:`KEEP_ALIVE` after every ``seconds`` without one.

    ``count_silence`` returns the time since the last token, which may have gone straight to the client.
    """
    async with aclosing(outputs):
        while True:
            pending = asyncio.ensure_future(anext(outputs, None))
            timeout = seconds
            try:
                while not (await asyncio.wait({pending}, timeout=timeout))[0]:
                    if (timeout := seconds - count_silence()) <= 0:
                        timeout = seconds
                        yield KEEP_ALIVE
            except BaseException:
                pending.cancel()
                with suppress(Exception, asyncio.CancelledError):  # Its own failure no longer matters.
                    await pending
                raise
            if (output := pending.result()) is None:
                return
            yield output
