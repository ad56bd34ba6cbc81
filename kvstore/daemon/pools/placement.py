"""Places each rank's part of a shared store pool on the NUMA node of that rank's GPU.

The whole pool is allocated when the first rank registers with the sidecar (the OpenRank RPC), and its pages cannot move once a
NIC has pinned them. That RPC therefore waits briefly for the other ranks to register and name their GPUs.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from kvferry.common.waiting import move_on_after
from kvferry.control import OpenRank
from kvferry.kvstore.daemon.pools.memory import find_nodes
from kvferry.kvstore.numa import NumaNode, assign_parts

_MAX_WAIT_SECONDS = 2.0


class StorePlacement:
    """Chooses the NUMA nodes of a store pool from the GPUs of the ranks that share it. Event loop only."""

    def __init__(self) -> None:
        self._gpu_nodes: dict[int, NumaNode | None] = {}  # The NUMA node of each local rank's GPU.
        self._arrivals: defaultdict[int, asyncio.Event] = defaultdict(asyncio.Event)

    async def choose_nodes(self, request: OpenRank) -> tuple[NumaNode, ...]:
        """Return the NUMA nodes on which to allocate a rank's new store pool."""
        own = find_nodes(request.pci_address)
        if request.num_store_ranks <= 1:
            return own
        self._gpu_nodes[request.local_rank] = own[0] if own else None
        self._arrivals[request.local_rank].set()
        nodes = find_nodes(request.pci_address, is_shared=True)
        # Normally each rank's share of the pool is placed on the NUMA node of that rank's GPU. If several engines share the pool,
        # each share is used by one GPU of every engine, so no node is best for it. The pool is then interleaved over all nodes.
        has_several_engines = request.num_store_ranks > request.tp_size
        if not own or has_several_engines or request.is_store_block_major:
            return nodes
        ranks = range(request.store_rank, request.store_rank + request.num_store_ranks)
        async with move_on_after(_MAX_WAIT_SECONDS):
            for rank in ranks:
                await self._arrivals[rank].wait()
        return assign_parts(nodes, [self._gpu_nodes.get(rank) for rank in ranks])
