"""Collects the status of all daemons for the admin page and the per-node metrics."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.control import Empty
from kvferry.errors import KvferryError
from kvferry.node import NodeInfo, NodeStatus
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.control.fleet import Pool
from kvferry.router.fleet.registry import Registry

__all__ = ["Answer", "Watch"]

_TIMEOUT_SECONDS = 1.0
_FRESH_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Answer:
    """A node and its status, or the error from requesting it."""

    node: NodeInfo
    status: NodeStatus | KvferryError

    @property
    def pool(self) -> Pool:
        known = self.node.address.node, self.node.control
        return Pool(*known, self.status) if isinstance(self.status, NodeStatus) else Pool(*known, error=self.status)


class Watch:
    """Caches daemon statuses, so that each daemon is queried at most twice per second."""

    def __init__(self, members: Registry, channels: Channels, clock: Clock, metrics: Metrics) -> None:
        self._members = members
        self._channels = channels
        self._clock = clock
        self._metrics = metrics
        self._lock = asyncio.Lock()
        self._statuses: tuple[Answer, ...] = ()
        self._fetched_at = float("-inf")

    async def answers(self) -> tuple[Answer, ...]:
        """Return the status of every registered node and update the per-node metrics."""
        async with self._lock:
            if self._clock.now() - self._fetched_at >= _FRESH_SECONDS:
                self._statuses = tuple(await asyncio.gather(*(self._fetch(node) for node in self._members.nodes())))
                self._fetched_at = self._clock.now()
                self._metrics.set_node_statuses(each.status for each in self._statuses if isinstance(each.status, NodeStatus))
            return self._statuses

    async def _fetch(self, node: NodeInfo) -> Answer:
        channel = self._channels.to(node.control)
        try:
            status = await rpc.call(channel, api.GET_STATUS, Empty(), _TIMEOUT_SECONDS, str(node.address))
        except KvferryError as error:
            return Answer(node, error)
        return Answer(node, status)
