"""Implements the ``sidecar`` setting: decides which ranks share a sidecar, and which of them starts it."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Any

from kvferry.types import Role
from kvferry.workers.session.embedded import locate_scratch
from kvferry.workers.session.managed import ManagedSidecar, derive_token
from kvferry.workers.session.managed_options import EngineFacts
from kvferry.workers.shutdown_gate import find_gate
from kvferry.workers.vllm.compat.runtime import gather_from_ranks, get_host_address
from kvferry.workers.vllm.compat.server import find_api_server, find_published_api_server
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.topology import Topology

_ROLES = {"kv_producer": Role.PREFILL, "kv_consumer": Role.DECODE}


def start_sidecar(
    settings: Settings, engine: VllmConfig, topology: Topology, role: Role
) -> tuple[ManagedSidecar, Settings, Topology]:
    """Start a sidecar if this is the first rank that uses it, and return what the rank needs to find it.

    All ranks must call this.

    Raises:
        ConfigError: The sidecar cannot start.
    """
    parallel = engine.parallel_config
    host = get_host_address()
    token = derive_token(engine.instance_id)
    suffix = ""
    # Ranks that Ray or torchrun starts exchange their hosts and agree on a socket directory, because they have no common parent
    # process and vLLM does not say where they run.
    if parallel.distributed_executor_backend not in ("mp", "uni"):
        tokens, places = zip(*gather_from_ranks((token, (socket.gethostname(), host, _identify_temp_dir()))), strict=True)
        num_hosts = count_hosts(places)
        token = tokens[0]
        suffix = "-{dp_rank}" if num_hosts else "-{rank}"
        topology = replace(topology, num_hosts=num_hosts or topology.num_hosts)
    elif parallel.data_parallel_backend != "mp":
        suffix = "-{dp_rank}"
    is_temporary = settings.socket_dir is None
    if is_temporary:
        settings = replace(settings, socket_dir=Path(f"{locate_scratch(token)}{suffix}"))
    has_own_sidecar = settings.has_daemon_per_engine
    is_owner = settings.has_daemon_per_rank or topology.get_local_rank(has_own_sidecar=has_own_sidecar) == 0
    # Only one sidecar announces an API server to routers: that of rank 0 of the server's first data-parallel engine. With hybrid
    # load balancing each host has its own API server, so that is the first engine on this host.
    is_first_engine = not (topology.local_dp_index if parallel.data_parallel_hybrid_lb else topology.dp_rank)
    name = "" if is_first_engine and topology.rank == 0 else f"r{topology.server_rank}"
    server = find_api_server(sys.argv, topology.dp_index) or find_published_api_server(topology.dp_index)
    facts = EngineFacts(host, role, server, name)
    socket_dir = settings.of_rank(topology.server_rank, topology.dp_index).socket_dir or Path()
    options = {**({"mtls_dir": settings.mtls_dir} if settings.mtls_dir else {}), **(settings.sidecar or {})}
    sidecar = ManagedSidecar(options, socket_dir, facts, is_owner=is_owner, is_temporary=is_temporary)
    if is_owner and (gate := find_gate()) is not None:
        gate.add_sidecar(socket_dir)
    return sidecar, settings, topology


def count_hosts(places: Sequence[object]) -> int:
    """Return the number of distinct hosts in ``places``, which has the host of each rank.

    The result is 0 unless every host has the same number of ranks, and those are consecutive.
    """
    runs = [len(list(ranks)) for _, ranks in groupby(places)]
    return len(runs) if len(runs) == len(set(places)) and len(set(runs)) == 1 else 0


def find_role(transfer: Any, parent: Any) -> Role:
    """Return whether the instance does prefill, decode or both.

    The first ``kv_role`` other than kv_both decides: that of this connector, then those of a MultiConnector's children, and then
    the MultiConnector's own.
    """
    siblings = (
        [*(child.get("kv_role") for child in parent.kv_connector_extra_config["connectors"]), parent.kv_role] if parent else []
    )
    return next((_ROLES[each] for each in (transfer.kv_role, *siblings) if each in _ROLES), Role.BOTH)


def _identify_temp_dir() -> tuple[int, int]:
    """Identify the temporary directory, to distinguish containers that share a host's name and network but not their files."""
    status = os.stat(locate_scratch("").parent)  # noqa: PTH116
    return status.st_dev, status.st_ino
