"""Reads the settings of a sidecar that would start in this environment, and checks its address."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from kvferry.cli.checks.row import CheckState, Row
from kvferry.common.host_addresses import HOST_HINT, HOST_VARIABLES, WILDCARDS, can_listen, choose_own_host, explain_local_name
from kvferry.common.options import parse
from kvferry.config import DaemonConfig, DoctorConfig
from kvferry.config.common import is_unset
from kvferry.security import is_loopback
from kvferry.types import Path as DataPath
from kvferry.workers.session.sidecar_options import format_flags, read_sidecar_variable

_WHAT = "sidecar address"
_DEFAULT_ROUTE = "the address of the default route"


def read_settings(environ: Mapping[str, str]) -> DaemonConfig:
    """Return the options in ``KVFERRY_SIDECAR`` and the sidecar's other variables. Raises ConfigError if one is invalid."""
    flags = list(format_flags(read_sidecar_variable(environ) or {}))
    with contextlib.redirect_stderr(io.StringIO()):  # The doctor has already warned about misspelled variables.
        return parse(DaemonConfig, flags, environ, prog="kvferry daemon")


def adopt_settings(config: DoctorConfig, sidecar: DaemonConfig) -> DoctorConfig:
    """Return ``config`` with the sidecar's value for each option that the doctor was not given."""
    defaults = DoctorConfig()
    shared = ["directory", "object_url", "mtls_dir", *config.get_rdma_options()]
    adopted = {name: getattr(sidecar, name) for name in shared if getattr(config, name) == getattr(defaults, name)}
    if is_unset(config.pool_bytes) or config.pool_bytes == sidecar.pool_bytes:
        pool_bytes = config.pool_bytes if is_unset(sidecar.pool_bytes) else sidecar.pool_bytes
        adopted["pool_bytes"] = pool_bytes + max(0, sidecar.store_bytes)  # An automatic store takes what there is.
    if not config.require and not {DataPath.RDMA, DataPath.TCP} <= set(sidecar.path.paths):
        adopted["require"] = (DataPath.RDMA if DataPath.RDMA in sidecar.path.paths else DataPath.TCP,)
    return replace(config, **adopted)


def check_address(sidecar: DaemonConfig, directory: str, environ: Mapping[str, str]) -> Row:
    """Check that a sidecar that an engine starts could listen, and that the hosts of its cluster could connect."""
    if is_unset(sidecar.listen) or sidecar.listen.startswith("unix:"):
        host, reason = choose_own_host(directory, _predict_engine_host(environ), environ)
    else:
        host = sidecar.listen.rpartition(":")[0].strip("[]")
        reason = "its listen option says so"
    why = f"an engine's sidecar would listen on {host}, because {reason}"
    if host == _DEFAULT_ROUTE:
        return Row(_WHAT, CheckState.OK, why, "" if directory else "Pass --directory to see the address in your cluster.")
    if not can_listen(host):
        return Row(_WHAT, CheckState.MISSING, f"{why}, but this host has no such address", HOST_HINT, needed=True)
    if not sidecar.advertise and (is_loopback(host) or explain_local_name(host)):
        has_peers = bool(directory) and not is_loopback(directory)
        return Row(_WHAT, CheckState.MISSING, f"{why}; other hosts could not connect", HOST_HINT, needed=has_peers)
    return Row(_WHAT, CheckState.OK, why)


def _predict_engine_host(environ: Mapping[str, str]) -> str:
    for name in HOST_VARIABLES:
        if environ.get(name, "") not in WILDCARDS:
            return environ[name]
    return _DEFAULT_ROUTE if _has_default_route() else ""


def _has_default_route() -> bool:
    has_ipv4 = any(fields[7] == "00000000" for fields in _read_table("route"))  # The mask.
    has_ipv6 = any(fields[1] == "00" and fields[-1] != "lo" for fields in _read_table("ipv6_route"))  # The prefix length.
    return has_ipv4 or has_ipv6


def _read_table(name: str) -> list[list[str]]:
    try:
        return [line.split() for line in Path("/proc/net", name).read_text().splitlines()]
    except OSError:
        return []
