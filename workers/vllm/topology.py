"""The position of a rank in its vLLM deployment. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

__all__ = ["Topology", "read_topology"]


@dataclass(frozen=True, slots=True)
class Topology:
    """A rank's tensor-, pipeline- and data-parallel coordinates.

    Attributes:
        dp_index: vLLM's ``data_parallel_index``.
        shares_server: Whether the API server balances requests over several data-parallel engines.
        local_dp_index: The engine's index among that server's engines on this host.
        num_hosts: Number of hosts that the engine spans.
    """

    tp_rank: int = 0
    tp_size: int = 1
    pp_rank: int = 0
    pp_size: int = 1
    dp_index: int = 0
    shares_server: bool = False
    local_dp_index: int = 0
    num_hosts: int = 1

    @property
    def rank(self) -> int:
        """The index within the engine."""
        return self.pp_rank * self.tp_size + self.tp_rank

    @property
    def num_ranks(self) -> int:
        return self.pp_size * self.tp_size

    @property
    def dp_rank(self) -> int | None:
        """The number by which peers select this engine, or None if its address suffices."""
        return self.dp_index if self.shares_server else None

    @property
    def server_rank(self) -> int:
        """The index among the ranks of all engines of the API server."""
        return (self.dp_rank or 0) * self.num_ranks + self.rank

    def get_local_rank(self, *, has_own_sidecar: bool) -> int:
        """Return the index among the ranks that use this host's sidecar, or this engine's if it has its own."""
        per_host = max(1, self.num_ranks // self.num_hosts)
        return (0 if has_own_sidecar else self.local_dp_index * per_host) + self.rank % per_host


def read_topology(engine: Any) -> Topology:
    """Return the topology of rank 0 from a ``VllmConfig``."""
    parallel = engine.parallel_config
    index = parallel.data_parallel_index
    # For dense models vLLM resets the data-parallel size to 1, so only the engine ID shows that engine 0 has siblings.
    has_siblings = engine.kv_transfer_config.engine_id.endswith(f"_dp{index}")
    shares_server = (has_siblings or parallel.data_parallel_size > 1) and not parallel.data_parallel_external_lb
    return Topology(
        tp_size=parallel.tensor_parallel_size,
        pp_size=parallel.pipeline_parallel_size,
        dp_index=index,
        shares_server=shares_server,
        local_dp_index=(parallel.data_parallel_rank_local or 0) if shares_server else 0,
        num_hosts=parallel.nnodes_within_dp,
    )
