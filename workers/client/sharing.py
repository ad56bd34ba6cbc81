"""Decides which clients of a sidecar share a store pool, and how each of them describes it. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from kvferry.control import OpenPool, PoolPurpose
from kvferry.errors import InvalidRequestError
from kvferry.node import ShardFormat, WorkerInfo
from kvferry.workers.client.spec import KVSpec

__all__ = ["Sharing", "plan_sharing"]


@dataclass(frozen=True, slots=True)
class Sharing:
    """A pool for ``num_ranks`` consecutive ranks with the same heads. It has the name and format of the first rank's own pool."""

    first_local_rank: int
    first_rank: int  # stands for {rank} in --disk-dir
    num_ranks: int

    def build_request(self) -> OpenPool:
        return OpenPool(PoolPurpose.STORE, self.first_local_rank, self.first_rank, num_ranks=self.num_ranks)

    def describe(self, worker: WorkerInfo, engine_id: str) -> WorkerInfo:
        """Return how a rank that would attach to its own pool as ``worker`` attaches to the shared one."""
        first = worker.layout.tp_rank - worker.layout.tp_rank % self.num_ranks
        layouts = [replace(worker.layout, tp_rank=first + offset) for offset in range(self.num_ranks)]
        shards = tuple(ShardFormat(layout, worker.fingerprint) for layout in layouts) if self.num_ranks > 1 else ()
        return replace(worker, layout=layouts[0], engine_id=engine_id, shards=shards)


def plan_sharing(spec: KVSpec, local_rank: int, ranks_per_sidecar: int) -> Sharing | None:
    """Return the pool that a rank shares, or None if no other rank of its sidecar holds its heads."""
    if not isinstance(ranks_per_sidecar, int) or ranks_per_sidecar < 1 or spec.tp_size % ranks_per_sidecar:
        what = f"ranks_per_sidecar must divide tp_size ({spec.tp_size}), got {ranks_per_sidecar!r}"
        raise InvalidRequestError(what, field="ranks_per_sidecar")
    num_ranks = math.gcd(ranks_per_sidecar, spec.layout.head_copies)
    if (offset := spec.tp_rank % num_ranks) > local_rank:
        raise InvalidRequestError("the ranks of a sidecar must have consecutive values of local_rank", field="local_rank")
    return Sharing(local_rank - offset, spec.tp_rank - offset, num_ranks) if num_ranks > 1 else None
