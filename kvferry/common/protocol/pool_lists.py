"""The messages of ListPools, with which a router reads all pools of a sidecar in one call, and the pools' metrics. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import msgspec

from kvferry.keys import namespace_label
from kvferry.node import NodeStatus
from kvferry.types import Role

Sample = tuple[str, tuple[str, ...], int]
"""A metric's name without prefix and suffix, its label values, and its value."""


@dataclass(frozen=True, slots=True)
class ListPools:
    """Requests the status of the pools named ``nodes``, each with its latest ``max_handoffs`` hand-offs.

    With ``for_metrics``, it requests only what a metrics scrape needs.
    """

    nodes: tuple[str, ...]
    max_handoffs: int = 0
    for_metrics: bool = False


@dataclass(frozen=True, slots=True)
class PoolList:
    """The response to ListPools.

    For a metrics scrape, ``pools`` has only the primary pool and the cache pools, with only the fields from which the router
    computes the prefill that caching has saved.

    Attributes:
        series: The name and the label values of each of ``values``, as JSON. It rarely changes, so a router parses it once.
    """

    pools: tuple[NodeStatus, ...]
    series: bytes = b""
    values: tuple[int, ...] = ()


def build_pool_list(request: ListPools, statuses: Iterable[NodeStatus]) -> PoolList:
    if not request.for_metrics:
        return PoolList(tuple(replace(each, handoffs=each.handoffs[: request.max_handoffs]) for each in statuses))
    totals: dict[tuple[str, tuple[str, ...]], int] = {}
    pools = []
    for status in statuses:
        for name, labels, value in list_samples(status):
            totals[name, labels] = totals.get((name, labels), 0) + value
        if not status.engine_managed:
            pools.append(replace(status, holdings=(), handoffs=(), refusals=(), rails=()))
        elif "#" not in status.info.control:
            pools.append(NodeStatus(status.info, status.pool, (), (), engine_managed=True))
    decoding = [each for each in pools if each.info.engine and each.info.engine.worker.role is Role.DECODE]
    pools = decoding or pools  # Leave out a decode instance's stores, because their hits save no prefill.
    series = sorted(totals)
    return PoolList(tuple(pools), msgspec.json.encode(series), tuple(totals[each] for each in series))


def list_samples(status: NodeStatus) -> Iterator[Sample]:
    """Yield a pool's metric samples. The caller must add up samples that have the same name and labels."""
    yield from _list_storage(status.info.address.node, status)
    yield from _list_traffic(status.info.address.node, status)


def _list_storage(node: str, status: NodeStatus) -> Iterator[Sample]:
    for state in ("free", "cached", "owned", "leased", "quarantined"):
        yield "pool_blocks", (node, state), getattr(status.pool, state)
    if status.engine_managed:
        yield "held_load_blocks", (node,), sum(each.blocks for each in status.holdings if each.cause)
    for use in status.namespaces:
        label = namespace_label(use.namespace)
        yield "namespace_blocks", (node, label), use.blocks
        yield "namespace_sent_bytes", (node, label), use.sent_bytes
        yield "prompt_blocks", (node, label, "found"), use.found
        for missed in use.missed:
            yield "prompt_blocks", (node, label, missed.reason.value), missed.blocks
    if status.disk is not None or status.disk_error:
        yield "disk_failed", (node,), bool(status.disk_error)
    if status.disk is not None:
        yield "disk_blocks", (node,), status.disk.blocks
    for tier, counts in (("disk", status.disk), ("objects", status.objects)):
        for event in ("written", "restored", "damaged") if counts is not None else ():
            yield "tier_blocks", (node, tier, event), getattr(counts, event)


def _list_traffic(node: str, status: NodeStatus) -> Iterator[Sample]:
    for refused in status.refusals:
        yield "refusals", (node, refused.port.value, refused.reason), refused.count
    for read in status.reads:
        yield "block_reads", (node, read.outcome), read.reads
        if read.path is not None:
            yield "blocks_read", (node, read.path.value), read.blocks
    for port in status.rails:
        yield "rails", (node, port.port), port.rails
        yield "rails_broken", (node, port.port), port.broken
        yield "rail_sent_bytes", (node, port.port), port.sent_bytes
    yield "replicas", (node,), status.replicas
