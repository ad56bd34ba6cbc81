"""Mock sidecars of TP8 instances. Each has a port, eight transfer pools and a store, and the status of one that has been busy."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import groupby
from random import Random
from typing import Any, cast

from kvferry.bench.router.engine import HOST, build_announcement
from kvferry.common.protocol.links import LinkReport, Probe, ReportLinks
from kvferry.common.protocol.pool_lists import ListPools, PoolList, build_pool_list
from kvferry.control import Empty, ListPrompts
from kvferry.handoff import HandoffOutcome, HandoffRecord, HandoffReport
from kvferry.keys import KEY_BYTES, BlockKey, Namespace
from kvferry.node import DiskUse, EngineInfo, NodeInfo, NodeStatus, PredictedHitRatio, RailUse, ReadCount
from kvferry.proto.codec import api, links, rpc
from kvferry.stored import MapBlocks, MissCount, MissReason, NamespaceUse, Reuse, StoredPrompt, StoredPrompts, TierMap
from kvferry.types import Incarnation, NodeAddress, NodeId, Path, PoolCounts, RequestId, Role

TP_SIZE = 8

_STORE_BLOCKS = 62_500
_NUM_HANDOFFS = 100
_TENANTS = (Namespace("agents"), Namespace("chat"))
_PREDICTIONS = tuple(PredictedHitRatio(factor, factor / (factor + 1)) for factor in (0.5, 1.0, 2.0, 4.0))


class MockSidecar:
    """Instances with an even ``index`` prefill. The counters grow between any two calls.

    Attributes:
        nodes: Its announcements, once it has started.
    """

    def __init__(self, index: int, engine_url: str) -> None:
        self.nodes: list[NodeInfo] = []
        self._index = index
        self._role = Role.DECODE if index % 2 else Role.PREFILL
        self._engine_url = engine_url
        self._num_calls = 0
        self._probe_at: dict[str, float] = {}  # By peer.

    async def start(self, stack: AsyncExitStack) -> None:
        handlers: list[tuple[rpc.Rpc[Any, Any], Callable[[Any, rpc.Call], Awaitable[Any]]]] = [
            (api.GET_STATUS, self._get_status),
            (api.LIST_POOLS, self._list_pools),
            (api.MAP_BLOCKS, self._map_blocks),
            (api.LIST_PROMPTS, self._list_prompts),
            (links.REPORT_LINKS, self._report_links),
        ]
        server = await rpc.new_server([list(group) for _, group in groupby(handlers, lambda each: each[0].service)])
        self.nodes = self._describe(rpc.bind(server, f"{HOST}:0"))
        await server.start()
        stack.push_async_callback(server.stop, None)

    def _describe(self, control: str) -> list[NodeInfo]:
        name = f"{self._role.value}-{self._index // 2}"
        primary = build_announcement(name, self._role, self._engine_url, control)
        engine = replace(cast("EngineInfo", primary.engine), tp_size=TP_SIZE)
        # Links are monitored only between hosts. Nothing connects to this address.
        primary = replace(primary, engine=engine, endpoint=replace(primary.endpoint, tcp=f"{name}.invalid:1"))
        nodes = [primary]
        for pool in (*(f"rank{rank}" for rank in range(1, TP_SIZE)), "store0"):
            address = replace(primary.address, node=NodeId(f"{name}.{pool}"))
            worker = replace(engine.worker, role=Role.STORE, target="store") if pool == "store0" else None
            nodes.append(NodeInfo(address, rpc.with_route(control, pool), primary.endpoint, worker, sidecar=name))
        return nodes

    def _build_status(self, node: NodeInfo) -> NodeStatus:
        count = 1000 * self._num_calls
        rails = (RailUse("mlx5_0/1", 8, 0, count << 20),)
        if node.worker is None:
            handoffs = _list_handoffs(self._index // 2) if self._role.prefills else ()
            return NodeStatus(node, PoolCounts(4096, 0, 0, 0), (), handoffs, rails=rails, engine_managed=True)
        misses = (MissCount(MissReason.NEVER_STORED, count), MissCount(MissReason.EVICTED, count))
        return NodeStatus(
            node,
            PoolCounts(_STORE_BLOCKS, 0, 0, 0, cached=_STORE_BLOCKS),
            holdings=(),
            handoffs=(),
            namespaces=tuple(NamespaceUse(tenant, 3 * count, misses, _STORE_BLOCKS // 2) for tenant in _TENANTS),
            disk=DiskUse(count, count, 0, 300_000, 400_000),
            reads=(ReadCount("complete", Path.RDMA, self._num_calls, count),),
            rails=rails,
            predicted_hit_ratios=_PREDICTIONS,
            reuse=Reuse(10 * count, (4 * count, count, count, 0), 0.001),
        )

    async def _get_status(self, _: Empty, call: rpc.Call) -> NodeStatus:
        self._num_calls += 1
        return self._build_status(next(node for node in self.nodes if node.control.partition("#")[2] == call.route))

    async def _list_pools(self, request: ListPools, _: rpc.Call) -> PoolList:
        self._num_calls += 1
        return build_pool_list(request, [self._build_status(node) for node in self.nodes if node.address.node in request.nodes])

    async def _map_blocks(self, request: MapBlocks, _: rpc.Call) -> tuple[TierMap, ...]:
        blocks_per_cell = -(-_STORE_BLOCKS // request.max_cells)
        num_cells = -(-_STORE_BLOCKS // blocks_per_cell)
        ones = b"\1" * num_cells
        ages = bytes(Random(self._index).choices(range(1, 12), k=num_cells))
        return (
            TierMap(
                "host", _STORE_BLOCKS, 0, _STORE_BLOCKS, blocks_per_cell, b"\xff" * num_cells, ones, ones, ages, ones, _TENANTS
            ),
        )

    async def _list_prompts(self, request: ListPrompts, _: rpc.Call) -> StoredPrompts:
        random = Random(self._index)
        prompts = [
            StoredPrompt(BlockKey(random.randbytes(KEY_BYTES)), _STORE_BLOCKS // 10, _TENANTS[0], 600 * random.random(), None)
            for _ in range(10)
        ]
        wanted = [each for each in prompts if not request.keys or each.key in request.keys]
        return StoredPrompts(tuple(wanted), len(wanted))

    async def _report_links(self, request: ReportLinks, _: rpc.Call) -> LinkReport:
        probes = []
        for order in request.orders:
            if time.monotonic() >= self._probe_at.get(order.peer, 0.0):
                self._probe_at[order.peer] = time.monotonic() + order.interval_seconds
                probes.append(Probe(order.peer, Path.RDMA.value, "mlx5_0/1", "mlx5_0/1", 45e9, 10e-6))
        return LinkReport(request.after + len(probes), tuple(probes))


def _list_handoffs(pair: int) -> tuple[HandoffRecord, ...]:
    source, target = (NodeAddress(NodeId(f"{role}-{pair}"), Incarnation("0" * 16)) for role in ("prefill", "decode"))
    report = HandoffReport(RequestId("chatcmpl-0"), source, target, Path.RDMA, 2048, 32 << 20, 8192, 0.001, 0.0002)
    return (HandoffRecord(report, HandoffOutcome.COMPLETE, None, 1.0),) * _NUM_HANDOFFS
