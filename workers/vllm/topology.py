"""The position of a rank in its vLLM deployment. Pure (no I/O)."""

from __future__ import annotations

from dataclasses import dataclass
from math import gcd
from typing import Any, NamedTuple


class Place(NamedTuple):
    stage: int
    tp_rank: int
    dcp_rank: int


@dataclass(frozen=True, slots=True)
class Sharding:
    """How an engine divides the KV among its ranks.

    ``stages`` has the pipeline stage of each layer that has a KV cache, in the order of the layers' names.
    """

    tp_size: int = 1
    pp_size: int = 1
    pcp_size: int = 1
    dcp_size: int = 1
    stages: tuple[int, ...] = ()

    @property
    def num_ranks(self) -> int:
        return self.pp_size * self.pcp_size * self.tp_size

    def locate(self, rank: int) -> Place:
        """Return a rank's pipeline stage, tensor-parallel (TP) rank and decode-context-parallel (DCP) rank.

        With prefill context parallelism (PCP), vLLM numbers a stage's ranks as ``pcp_rank * tp_size + tp_rank``, but assigns DCP
        ranks in the order of ``tp_rank * pcp_size + pcp_rank``.
        """
        stage, within = divmod(rank, self.pcp_size * self.tp_size)
        pcp_rank, tp_rank = divmod(within, self.tp_size)
        return Place(stage, tp_rank, (tp_rank * self.pcp_size + pcp_rank) % self.dcp_size)


@dataclass(frozen=True, slots=True)
class Topology:
    """A rank's tensor-, pipeline-, data- and context-parallel coordinates.

    Attributes:
        dp_index: vLLM's ``data_parallel_index``.
        shares_server: Whether the API server balances requests over several data-parallel engines.
        local_dp_index: The engine's index among that server's engines on this host.
        num_local_engines: The number of the API server's engines on this host. It is 1 for a dense model, for which vLLM does not
            report it.
        num_hosts: Number of hosts that the engine spans.
        pcp_size: The size of prefill context parallelism, which adds ranks.
        dcp_size: The size of decode context parallelism, which divides a prompt's tokens among existing ranks.
        is_lockstep: Whether other data-parallel engines wait for each of this engine's steps, which must then never sleep.
    """

    tp_rank: int = 0
    tp_size: int = 1
    pp_rank: int = 0
    pp_size: int = 1
    dp_index: int = 0
    shares_server: bool = False
    local_dp_index: int = 0
    num_hosts: int = 1
    pcp_rank: int = 0
    pcp_size: int = 1
    dcp_size: int = 1
    num_local_engines: int = 1
    is_lockstep: bool = False

    @property
    def rank(self) -> int:
        """The rank's index among all ranks of its engine."""
        return (self.pp_rank * self.pcp_size + self.pcp_rank) * self.tp_size + self.tp_rank

    @property
    def num_ranks(self) -> int:
        return self.pp_size * self.pcp_size * self.tp_size

    @property
    def has_context_parallelism(self) -> bool:
        return self.pcp_size > 1 or self.dcp_size > 1

    def needs_packing(self, num_groups: int) -> bool:
        """Return whether a hand-off must gather (pack) slices of KV into staging buffers instead of sending blocks as they are.

        That is needed if prefill and decode blocks may not line up: with context parallelism, or with pipeline parallelism and
        several KV cache groups.
        """
        return self.has_context_parallelism or (self.pp_size > 1 and num_groups > 1)

    @property
    def dp_rank(self) -> int | None:
        """The data-parallel rank by which peers select this engine, or None if its address suffices."""
        return self.dp_index if self.shares_server else None

    @property
    def server_rank(self) -> int:
        """The rank's index among the ranks of all engines of the API server."""
        return (self.dp_rank or 0) * self.num_ranks + self.rank

    def get_local_rank(self, *, has_own_sidecar: bool) -> int:
        """Return the rank's index among those that share its sidecar, which serves either the whole host or only this engine."""
        per_host = max(1, self.num_ranks // self.num_hosts)
        return (0 if has_own_sidecar else self.local_dp_index * per_host) + self.rank % per_host

    @property
    def num_store_ranks(self) -> int:
        """The number of this engine's ranks that can share a store pool: those of one tensor-parallel group on one host."""
        return gcd(self.tp_size, max(1, self.num_ranks // self.num_hosts))


def read_topology(engine: Any) -> Topology:
    """Return the topology of rank 0 from a ``VllmConfig``."""
    parallel = engine.parallel_config
    index = parallel.data_parallel_index
    # For dense models, vLLM resets the data-parallel size to 1. Only the engine ID's suffix then shows that engine 0 is one of
    # several data-parallel engines.
    has_siblings = engine.kv_transfer_config.engine_id.endswith(f"_dp{index}")
    shares_server = (has_siblings or parallel.data_parallel_size > 1) and not parallel.data_parallel_external_lb
    return Topology(
        tp_size=parallel.tensor_parallel_size,
        pp_size=parallel.pipeline_parallel_size,
        dp_index=index,
        shares_server=shares_server,
        local_dp_index=(parallel.data_parallel_rank_local or 0) if shares_server else 0,
        num_hosts=parallel.nnodes_within_dp,
        pcp_size=parallel.prefill_context_parallel_size,
        dcp_size=parallel.decode_context_parallel_size,
        num_local_engines=max(1, parallel.data_parallel_size_local) if shares_server else 1,
        is_lockstep=parallel.data_parallel_size > 1,
    )
