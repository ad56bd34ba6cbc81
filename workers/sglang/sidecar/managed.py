"""Finds a scheduler's sidecar, and starts it if ``KVFERRY_SIDECAR`` says so."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from kvferry.workers.session.embedded import locate_scratch
from kvferry.workers.session.managed import ManagedSidecar, derive_token
from kvferry.workers.session.managed_options import ApiServer, EngineFacts
from kvferry.workers.session.sidecar_options import read_sidecar_variable
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.runtime import (
    get_host_address,
    get_local_rank,
    get_parallel,
    get_serving,
    get_socket_dir,
    is_ray_actor,
)


@cache
def ensure_sidecar() -> str:
    """Return the socket directory of this rank's sidecar. If ``KVFERRY_SIDECAR`` is on, the host's first rank starts it.

    Raises ConfigError if that variable is invalid or the sidecar cannot start.
    """
    if (options := read_sidecar_variable(os.environ)) is None:
        return get_socket_dir()
    require_core(Place.MANAGED_SIDECAR)
    serving = get_serving()
    node_rank = get_parallel().node_rank
    socket_dir, is_temporary = _choose_socket_dir(options, serving.host, serving.port)
    # Infer from the inherited command line whether the server has an HTTP port. Programs that embed the engine, such as Dynamo,
    # have none. Ray's actors do not inherit it, but SGLang puts the first of them on the server's host.
    has_http = ("serve" in sys.argv[1:2] or "launch_server" in sys.argv[0] or is_ray_actor()) and not serving.grpc_mode
    server = ApiServer(serving.host, serving.port, bool(serving.ssl_certfile)) if has_http else None
    facts = EngineFacts(get_host_address(), server=server, suffix=f"n{node_rank}" if node_rank else "")
    ManagedSidecar(options, socket_dir, facts, is_owner=get_local_rank() == 0, is_temporary=is_temporary)
    return str(socket_dir)


def list_sidecars(host: str, port: int) -> list[Path]:
    """Return the socket directory of the sidecar that the server at this address starts on this host, if it starts one."""
    if (options := read_sidecar_variable(os.environ)) is None:
        return []
    socket_dir, _ = _choose_socket_dir(options, host, port)
    return [socket_dir]


def _choose_socket_dir(options: Mapping[str, object], host: str, port: int) -> tuple[Path, bool]:
    """Return a managed sidecar's socket directory, and whether it is temporary."""
    if given := options.get("socket_dir") or os.environ.get("KVFERRY_SOCKET_DIR"):
        return Path(str(given)).expanduser(), False
    return locate_scratch(derive_token(host, port)), True
