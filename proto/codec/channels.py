"""A cache of gRPC channels by target."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import grpc.aio

from kvferry.clock import Clock
from kvferry.common.supervisor import restarting
from kvferry.proto.codec import rpc
from kvferry.proto.codec.activity import Activity
from kvferry.security import CredentialSource


class Channels:
    """Opens channels on first use. One may be closed ``idle_seconds`` after its last call has ended."""

    def __init__(self, clock: Clock, idle_seconds: float, credentials: CredentialSource | None = None) -> None:
        self._credentials = credentials
        self._clock = clock
        self._idle_seconds = idle_seconds
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._activities: dict[str, Activity] = {}

    def to(self, target: str) -> grpc.aio.Channel:
        if target not in self._channels:
            self._channels[target] = rpc.connect(target, self._credentials)
            self._activities[target] = Activity(self._channels[target], self._clock.now)
        self._activities[target].note_use()
        return self._channels[target]

    async def close_idle(self, wanted: Collection[str]) -> None:
        """Close idle channels, except those to the targets in ``wanted``."""
        for target in wanted:
            if target in self._activities:
                self._activities[target].note_use()
        for target in list(self._activities):
            await self.close_if_idle(target, self._idle_seconds)

    async def close_if_idle(self, target: str, idle_seconds: float) -> bool:
        """Close the channel to ``target`` if it has been idle for longer than ``idle_seconds``. Return whether it is closed."""
        if target not in self._activities:
            return True
        if self._activities[target].measure_idle_seconds() <= idle_seconds:
            return False
        del self._activities[target]
        await self._channels.pop(target).close()
        return True

    async def close(self) -> None:
        channels = self._channels
        self._channels = {}
        self._activities.clear()
        await asyncio.gather(*(channel.close() for channel in channels.values()))


@restarting("the closing of idle connections")
async def keep_closing_idle(channels: Channels, seconds: float) -> None:
    """Close idle channels every ``seconds``, until cancelled."""
    while True:
        await asyncio.sleep(seconds)
        await channels.close_idle(())
