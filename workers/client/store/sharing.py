"""Decides which clients of a sidecar share a store pool, and how each of them describes it. Pure (no I/O)."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from kvferry.control import OpenPool, PoolPurpose
from kvferry.errors import InvalidRequestError
from kvferry.node import ShardFormat, WorkerInfo
from kvferry.workers.client.spec import KVSpec
from kvferry.workers.session.sharing import Share

__all__ = ["Sharing", "plan_sharing"]


@dataclass(frozen=True, slots=True)
class Sharing:
    """A store pool that ``num_ranks`` consecutive ranks share. It has the name of the first rank's own pool.

    If the ranks hold the same heads, the pool also has the first rank's format. If they hold different parts of each block,
    ``shards`` has the format of each part.
    """

    first_local_rank: int
    first_rank: int  # This rank replaces {rank} in --disk-dir.
    num_ranks: int
    shards: tuple[ShardFormat, ...] | None = None

    def build_request(self) -> OpenPool:
        return OpenPool(PoolPurpose.STORE, self.first_local_rank, self.first_rank, num_ranks=self.num_ranks)

    def describe(self, worker: WorkerInfo, engine_id: str) -> WorkerInfo:
        """Convert ``worker``, a rank's description for a pool of its own, into its description for the shared pool."""
        if self.shards is not None:
            return replace(worker, engine_id=engine_id, shards=self.shards)
        layouts = Share(worker.layout, self.num_ranks).list_layouts()
        shards = tuple(ShardFormat(layout, worker.fingerprint) for layout in layouts) if self.num_ranks > 1 else ()
        return replace(worker, layout=layouts[0], engine_id=engine_id, shards=shards)


def plan_sharing(spec: KVSpec, local_rank: int, ranks_per_sidecar: int) -> Sharing | None:
    """Return the pool that a rank shares, or None if no other rank of its sidecar holds its heads."""
    if not isinstance(ranks_per_sidecar, int) or ranks_per_sidecar < 1 or spec.tp_size % ranks_per_sidecar:
        what = f"ranks_per_sidecar must divide tp_size ({spec.tp_size}), got {ranks_per_sidecar!r}"
        raise InvalidRequestError(what, field="ranks_per_sidecar")
    share = Share(spec.layout, math.gcd(ranks_per_sidecar, spec.layout.head_copies))
    if share.index > local_rank:
        raise InvalidRequestError("the ranks of a sidecar must have consecutive values of local_rank", field="local_rank")
    return Sharing(local_rank - share.index, spec.tp_rank - share.index, share.num_ranks) if share.num_ranks > 1 else None
