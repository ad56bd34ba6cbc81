"""Keeps large bodies from stalling the event loop: threads for work on them, and sending them in slices."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from aiohttp.abc import AbstractStreamWriter
from aiohttp.payload import Payload

from kvferry.router.payloads.spliced import Outgoing, Spliced

T = TypeVar("T")

MAX_INLINE_BYTES = 256 << 10
"""The event loop itself parses responses up to this size."""

# Native code scans a body of this size in a few milliseconds. For smaller ones, switching to a thread costs more than it saves.
_MIN_OFFLOADED_BYTES = 1 << 20
_SLICE_BYTES = 1 << 20
_THREADS = ThreadPoolExecutor(4, "bodies")  # In the default executor, large bodies would delay DNS lookups.


async def offload(num_bytes: int, work: Callable[..., T], *arguments: object) -> T:
    """Call ``work``, in a thread if ``num_bytes`` is large. That helps only if no single C call in it holds the GIL for long."""
    if num_bytes <= _MIN_OFFLOADED_BYTES:
        return work(*arguments)
    return await asyncio.get_running_loop().run_in_executor(_THREADS, work, *arguments)


def to_payload(body: Outgoing) -> bytes | Payload:
    """Return what aiohttp should send. It would copy and encrypt a large ``bytes`` in one step."""
    if isinstance(body, Spliced):
        return _SlicedPayload(body)
    return body if len(body) <= _SLICE_BYTES else _SlicedPayload(Spliced([body]))


async def write_in_slices(write: Callable[[Any], Awaitable[None]], body: Outgoing) -> None:
    """Write a body, and let other tasks run between the slices of a large one."""
    if not isinstance(body, Spliced) and len(body) <= _SLICE_BYTES:
        await write(body)
        return
    num_bytes = 0
    for part in (body if isinstance(body, Spliced) else Spliced([body])).slices(_SLICE_BYTES):
        if (num_bytes := num_bytes + len(part)) > _SLICE_BYTES:
            num_bytes = len(part)
            await asyncio.sleep(0)  # Writing does not yield while the peer keeps up.
        await write(part)


class _SlicedPayload(Payload):
    def __init__(self, body: Spliced) -> None:
        super().__init__(body)
        self._body = body

    @property
    def size(self) -> int:
        return len(self._body)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return bytes(self._body).decode(encoding, errors)

    async def write(self, writer: AbstractStreamWriter) -> None:
        await write_in_slices(writer.write, self._body)
