"""How an SGLang scheduler process addresses its sidecar."""

from __future__ import annotations

import os

from kvferry.config import DEFAULT_SOCKET_DIR
from kvferry.workers.sglang.compat.runtime import get_parallel

__all__ = ["get_local_rank", "get_socket_dir"]


def get_socket_dir() -> str:
    return os.environ.get("KVFERRY_SOCKET_DIR") or str(DEFAULT_SOCKET_DIR)


def get_local_rank() -> int:
    """Return this scheduler's index among those of its server on this host."""
    parallel = get_parallel()
    ranks_per_host = max(1, parallel.tp_size * parallel.pp_size // parallel.nnodes)
    replica = (parallel.dp_rank or 0) if parallel.attn_dp_size == 1 else 0  # DP attention divides the TP ranks instead.
    return int(replica * ranks_per_host + (parallel.pp_rank * parallel.tp_size + parallel.tp_rank) % ranks_per_host)
