"""Collects the status of all daemons for the admin page and the per-node metrics."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from kvferry.clock import Clock
from kvferry.control import Empty
from kvferry.errors import KvferryError
from kvferry.keys import namespace_label
from kvferry.metrics import Metrics
from kvferry.node import NodeInfo, NodeStatus
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.registry import Registry

__all__ = ["Answer", "Watch"]

_TIMEOUT_SECONDS = 1.0
_FRESH_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Answer:
    """A node and its status, or the error from requesting it."""

    node: NodeInfo
    status: NodeStatus | KvferryError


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
                self._set_metrics()
            return self._statuses

    async def _fetch(self, node: NodeInfo) -> Answer:
        channel = self._channels.to(node.control)
        try:
            status = await rpc.call(channel, api.GET_STATUS, Empty(), _TIMEOUT_SECONDS, str(node.address))
        except KvferryError as error:
            return Answer(node, error)
        return Answer(node, status)

    def _set_metrics(self) -> None:
        """Replace the per-node metrics with the totals that the daemons reported."""
        gauge = self._metrics.gauge("pool_blocks")
        refusals, lookups, reads, blocks = map(self._metrics.counter, ("refusals", "prompt_blocks", "block_reads", "blocks_read"))
        on_disk, moved = self._metrics.gauge("disk_blocks"), self._metrics.counter("tier_blocks")
        held, sent, replicas = (
            self._metrics.gauge("namespace_blocks"),
            *map(self._metrics.counter, ("namespace_sent_bytes", "replicas")),
        )
        rails, broken, by_rails = (self._metrics.gauge("rails"), *map(self._metrics.counter, ("rails_broken", "rail_sent_bytes")))
        for metric in (gauge, refusals, lookups, held, sent, reads, blocks, replicas, on_disk, moved, rails, broken, by_rails):
            metric.clear()
        for answer in self._statuses:
            if isinstance(answer.status, NodeStatus):
                node, status = answer.node.address.node, answer.status
                for refused in status.refusals:
                    refusals.labels(node, refused.port.value, refused.reason).inc(refused.count)
                for use in status.namespaces:
                    label = namespace_label(use.namespace)
                    held.labels(node, label).set(use.blocks)
                    sent.labels(node, label).inc(use.sent_bytes)
                    lookups.labels(node, label, "found").inc(use.found)
                    for missed in use.missed:
                        lookups.labels(node, label, missed.reason.value).inc(missed.blocks)
                for read in status.reads:
                    reads.labels(node, read.outcome).inc(read.reads)
                    if read.path is not None:
                        blocks.labels(node, read.path.value).inc(read.blocks)
                for port in status.rails:
                    rails.labels(node, port.port).set(port.rails)
                    broken.labels(node, port.port).inc(port.broken)
                    by_rails.labels(node, port.port).inc(port.sent_bytes)
                replicas.labels(node).inc(status.replicas)
                if status.disk is not None:
                    on_disk.labels(node).set(status.disk.blocks)
                for tier, counts in (("disk", status.disk), ("objects", status.objects)):
                    for event in ("written", "restored", "damaged") if counts is not None else ():
                        moved.labels(node, tier, event).inc(getattr(counts, event))
                for state in ("free", "cached", "owned", "leased", "quarantined"):
                    gauge.labels(node, state).set(getattr(status.pool, state))
