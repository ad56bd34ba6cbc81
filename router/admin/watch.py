"""Collects the status of all daemons for the admin page and the per-node metrics."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from itertools import chain

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.common.pacing import gather_paced
from kvferry.errors import KvferryError
from kvferry.node import NodeInfo, NodeStatus
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.control.fleet import Pool
from kvferry.router.admin.control.statuses import StatusReader, Target, count_handoffs_per_pool, group_by_sidecar
from kvferry.router.admin.features import export_feature_metrics
from kvferry.router.admin.node_metrics import NodeMetrics, unregister_node_metrics
from kvferry.router.fleet.registry import Registry

_TIMEOUT_SECONDS = 1.0
# In a large fleet, calls also wait for each other.
_EXTRA_SECONDS_PER_SIDECAR = 0.02
_MAX_EXTRA_SECONDS = 3.0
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
        self._reader = StatusReader(channels)
        self._clock = clock
        unregister_node_metrics(metrics)
        self._lock = asyncio.Lock()
        self._statuses: tuple[Answer, ...] = ()
        self._fetched_at = float("-inf")
        self._metrics = NodeMetrics()
        self._pools: list[Pool] = []
        self._scraped_at = float("-inf")
        self._grouped: tuple[NodeInfo, ...] = ()
        self._sidecars: list[tuple[Target, ...]] = []

    async def answers(self) -> tuple[Answer, ...]:
        """Return the status of every registered node."""
        async with self._lock:
            if self._clock.now() - self._fetched_at >= _FRESH_SECONDS:
                nodes = self._members.nodes()
                sidecars = self._list_sidecars()
                max_handoffs = count_handoffs_per_pool(len(nodes))
                read = partial(self._reader.read_statuses, max_handoffs=max_handoffs, seconds=self._choose_timeout())
                statuses = dict(zip(chain(*sidecars), chain(*await gather_paced(read, sidecars)), strict=True))
                self._statuses = tuple(Answer(node, statuses[node.address.node, node.control]) for node in nodes)
                self._fetched_at = self._clock.now()
            return self._statuses

    async def scrape(self) -> tuple[NodeMetrics, list[Pool]]:
        """Return the per-node metrics, and the pools as far as the savings need them."""
        async with self._lock:
            if self._clock.now() - self._scraped_at < _FRESH_SECONDS:
                return self._metrics, self._pools
            metrics = NodeMetrics(self._metrics)
            pools = await gather_paced(partial(self._scrape_sidecar, metrics), self._list_sidecars())
            await export_feature_metrics(list(self._members.records.values()), metrics)
            self._metrics = metrics
            self._scraped_at = self._clock.now()
            self._pools = list(chain(*pools))
            return metrics, self._pools

    async def _scrape_sidecar(self, metrics: NodeMetrics, targets: tuple[Target, ...]) -> list[Pool]:
        try:
            listed = await self._reader.read_metrics(targets, self._choose_timeout())
        except KvferryError as error:
            return [Pool(*targets[0], error=error)]
        metrics.add(listed.series, listed.values)
        return [Pool(each.info.address.node, each.info.control, each) for each in listed.pools]

    def _choose_timeout(self) -> float:
        return _TIMEOUT_SECONDS + min(_EXTRA_SECONDS_PER_SIDECAR * len(self._sidecars), _MAX_EXTRA_SECONDS)

    def _list_sidecars(self) -> list[tuple[Target, ...]]:
        if (nodes := self._members.nodes()) is not self._grouped:
            self._grouped = nodes
            self._sidecars = group_by_sidecar((node.address.node, node.control) for node in nodes)
        return self._sidecars
