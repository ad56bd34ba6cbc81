"""Carries the batches of :mod:`kvferry.router.scheduling.peers` between routers, through one stream in the directory.

Topics are too slow for this: during a burst, every router would choose the same idle instance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from kvferry.clock import Clock
from kvferry.common.supervisor import restarting, surviving
from kvferry.common.waiting import wait_for_event
from kvferry.errors import ConfigError, KvferryError
from kvferry.router.scheduling.peers.messages import Batch, Route
from kvferry.router.scheduling.peers.mirror import HEARTBEAT_SECONDS, MAX_LATE_SECONDS, Mirror
from kvferry.router.scheduling.peers.outbox import Outbox
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.router.shared.cipher import Cipher
from kvferry.router.shared.faults import DirectoryFaults
from kvferry.router.shared.streams import Pump, Stream

_DECODER = msgspec.msgpack.Decoder(Batch)
_ROUTE_DECODER = msgspec.msgpack.Decoder(list[Route])


class FlightExchange:
    """One router's end of the stream.

    Attributes:
        route_listeners: Called with each entry of the other routers' routing histories, including those before this one's start.
    """

    def __init__(
        self,
        name: str,
        scheduler: Scheduler,
        clock: Clock,
        has_peers: Callable[[], bool],
        *,
        cipher: Cipher,
        faults: DirectoryFaults,
    ) -> None:
        self.route_listeners: list[Callable[[Route], None]] = []
        self._name = name
        self._scheduler = scheduler
        self._now = clock.now
        self._has_peers = has_peers
        self._cipher = cipher
        self._faults = faults
        self._pump = Pump(clock, faults)
        self._mirror = Mirror(scheduler)

    async def run(self, stream: Stream) -> None:
        """Send and receive until cancelled."""
        has_news = asyncio.Event()
        outbox = Outbox(self._name, has_news.set)
        self._scheduler.outbox = outbox
        try:
            async with asyncio.TaskGroup() as tasks:
                _ = tasks.create_task(self._receive(stream))
                await self._send(stream, outbox, has_news)
        finally:
            self._scheduler.outbox = None
            self._mirror.clear(self._now())
            if outbox.has_peers:
                await self._send_last(stream, outbox)

    async def _send_last(self, stream: Stream, outbox: Outbox) -> None:
        """Report the requests that ended just before the router stopped. Its peers would otherwise count them for seconds."""
        with suppress(KvferryError, TimeoutError):
            async with asyncio.timeout(MAX_LATE_SECONDS):
                await stream.append(self._encode(outbox.take(self._now())))

    @restarting("the sending of requests to other routers")
    async def _send(self, stream: Stream, outbox: Outbox, has_news: asyncio.Event) -> None:
        await self._pump.send(partial(self._append_next, stream, outbox, has_news), "send its requests to other routers")

    async def _append_next(self, stream: Stream, outbox: Outbox, has_news: asyncio.Event) -> None:
        while True:
            outbox.has_peers = self._has_peers()
            await wait_for_event(has_news, HEARTBEAT_SECONDS)
            has_news.clear()
            self._mirror.expire(self._now())
            if not outbox.is_empty or outbox.num_open:
                break
        await stream.append(self._encode(outbox.take(self._now())))  # If this fails, the peers see the gap.

    def _encode(self, batch: Batch) -> bytes:
        if batch.routes and self._cipher.has_secret:
            batch.encrypted_routes = self._cipher.encrypt(msgspec.msgpack.encode(batch.routes))
            batch.routes = []
        return msgspec.msgpack.encode(batch)

    @restarting("the reading of other routers' requests")
    async def _receive(self, stream: Stream) -> None:
        await self._pump.receive(stream, self._read_entry, "read other routers' requests")

    async def _read_entry(self, data: bytes, *, is_live: bool) -> None:
        with surviving("the reading of other routers' requests"), suppress(msgspec.DecodeError):
            self._apply(_DECODER.decode(data), is_live=is_live)

    def _apply(self, batch: Batch, *, is_live: bool) -> None:
        if batch.router == self._name:
            return
        if batch.encrypted_routes:
            try:
                batch.routes = _ROUTE_DECODER.decode(self._cipher.decrypt(batch.encrypted_routes))
            except ConfigError as error:
                if is_live:  # Older entries may precede a change of the secret.
                    self._faults.note("read another router's hashes of prompts", error)
        if is_live:
            self._mirror.apply(batch, self._now())
        for route in batch.routes:
            for listener in self.route_listeners:
                listener(route)
