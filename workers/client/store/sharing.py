"""Decides which ranks on a sidecar share one KV store pool, and with which block layouts they attach. Pure (no I/O)."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from kvferry.control import OpenPool, PoolPurpose
from kvferry.errors import InvalidRequestError
from kvferry.node import ShardFormat, WorkerInfo
from kvferry.workers.client.spec import KVSpec
from kvferry.workers.session.sharing import Share


@dataclass(frozen=True, slots=True)
class Sharing:
    """Describes a store pool that ``num_ranks`` consecutive ranks share. The sidecar names the pool after the first of them.

    If the ranks hold the same KV heads, the pool uses the first rank's block layout. If each holds a different slice of every
    block, ``shards`` has the layout and model fingerprint of each slice.
    """

    first_local_rank: int
    first_rank: int  # The sidecar substitutes this number for {rank} in --disk-dir to get the pool's disk directory.
    num_ranks: int
    shards: tuple[ShardFormat, ...] | None = None

    def build_request(self) -> OpenPool:
        return OpenPool(PoolPurpose.STORE, self.first_local_rank, self.first_rank, num_ranks=self.num_ranks)

    def describe(self, worker: WorkerInfo, engine_id: str) -> WorkerInfo:
        """Adapt ``worker``, a rank's description of itself to the sidecar, for a store pool that several ranks share."""
        if self.shards is not None:
            return replace(worker, engine_id=engine_id, shards=self.shards)
        layouts = Share(worker.layout, self.num_ranks).list_layouts()
        shards = tuple(ShardFormat(layout, worker.fingerprint) for layout in layouts) if self.num_ranks > 1 else ()
        return replace(worker, layout=layouts[0], engine_id=engine_id, shards=shards)


def plan_sharing(spec: KVSpec, local_rank: int, ranks_per_sidecar: int) -> Sharing | None:
    """Describe the store pool that this rank shares with the other ranks on its sidecar that hold the same KV heads.

    Returns None if there are no such ranks.
    """
    if not isinstance(ranks_per_sidecar, int) or ranks_per_sidecar < 1 or spec.tp_size % ranks_per_sidecar:
        what = f"ranks_per_sidecar must divide tp_size ({spec.tp_size}), got {ranks_per_sidecar!r}"
        raise InvalidRequestError(what, field="ranks_per_sidecar")
    share = Share(spec.layout, math.gcd(ranks_per_sidecar, spec.layout.head_copies))
    if share.index > local_rank:
        raise InvalidRequestError("the ranks of a sidecar must have consecutive values of local_rank", field="local_rank")
    return Sharing(local_rank - share.index, spec.tp_rank - share.index, share.num_ranks) if share.num_ranks > 1 else None
