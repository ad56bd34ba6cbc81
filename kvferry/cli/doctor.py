"""``kvferry doctor``: checks whether this host can run kvferry and suggests fixes."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import asdict, replace

from rich.console import Console
from rich.table import Table

from kvferry import __version__
from kvferry.cli.checks import bucket, gpu, memory, mtls, network, pair, rdma, sidecar, software
from kvferry.cli.checks.device_paths.check import DevicePathCheck
from kvferry.cli.checks.row import CheckState, Row
from kvferry.common.terminal import create_console, join_lines, styled
from kvferry.config import DoctorConfig
from kvferry.config.common import is_unset
from kvferry.launch.status import EXIT_FAILED
from kvferry.security.members import is_remote
from kvferry.transfer.verbs.adapters import find_expected_ports
from kvferry.types import Path

_STYLES = {CheckState.OK: "green", CheckState.SLOW: "yellow", CheckState.MISSING: "red", CheckState.UNKNOWN: "dim"}


def run(config: DoctorConfig) -> int:
    """Run all checks and print the results. Return 1 if a required check failed, otherwise 0."""
    rows = examine(config)
    missing = [row for row in rows if row.prevents_serving]
    if config.json:
        found = [{name: value for name, value in asdict(row).items() if value != {}} | {"state": row.state.value} for row in rows]
        print(json.dumps({"version": __version__, "serves": not missing, "rows": found}))
    else:
        _show(create_console(), rows, missing)
    return EXIT_FAILED if missing else 0


def examine(config: DoctorConfig) -> list[Row]:
    """Run all checks and return their results. The two-host checks run first because the peer is waiting.

    Raises ConfigError if --listen, --peer, --wait or a variable of the sidecar is invalid.
    """
    settings = sidecar.read_settings(os.environ)
    config = sidecar.adopt_settings(config, settings)
    needs_rdma = Path.RDMA in config.require
    accepts_tcp = Path.TCP in config.require
    has_other_hosts = bool(config.listen or config.peer) or is_remote(config.directory)
    credentials = mtls.examine(config.mtls_dir, has_other_hosts=has_other_hosts)
    may_connect = not credentials.prevents_serving  # Never fall back to plaintext.
    has_peer = may_connect and (config.listen or config.peer)
    devices = DevicePathCheck(config) if has_peer and config.gpu else None
    peer_rows = []
    if has_peer:
        needs_link = needs_rdma or (not accepts_tcp and bool(find_expected_ports(config.rdma)))
        peer_rows = list(pair.examine(config.listen, config.peer, config.wait, needs_link, config.rdma, devices))
    shared = memory.shared()
    in_dev_shm = shared.state is not CheckState.OK
    return [
        software.native_core(),
        shared,
        memory.available(config.pool_bytes),
        memory.dev_shm(config.pool_bytes, in_dev_shm),
        memory.huge_pages(config.pool_bytes),
        memory.transparent_huge_pages(),
        network.descriptor_passing(),
        memory.reading_peers(),
        network.loopback_tcp(),
        network.open_files(),
        # A sidecar does not need the router's default port, which a running vLLM has.
        replace(network.http_port(config.host, config.port), needed=not is_unset(config.port)),
        sidecar.check_address(settings, config.directory, os.environ),
        network.ipv6(),
        credentials,
        *([network.directory(config.directory)] if config.directory and may_connect else []),
        *(bucket.examine(config.object_url) if config.object_url else []),
        *rdma.examine(config.pool_bytes, needs_rdma, settings=config.rdma, accepts_tcp=accepts_tcp),
        *peer_rows,
        *([] if devices and config.host_memory else gpu.examine(config.rdma) if config.gpu else [software.gpu()]),
        software.cores(),
        software.packages("router", "the router"),
        software.packages("worker", "the reference worker"),
        software.packages("redis", "the Redis directory"),
    ]


def _show(console: Console, rows: Sequence[Row], missing: Sequence[Row]) -> None:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("state", no_wrap=True)
    table.add_column("check", no_wrap=True)
    table.add_column("details", overflow="fold")
    for row in rows:
        # A missing optional feature is not an error, so it is not shown in red.
        style = _STYLES[row.state] if row.needed or row.state is not CheckState.MISSING else "dim"
        text = join_lines([row.why, styled(f"→ {row.hint}", "dim")] if row.hint else [row.why])
        table.add_row(styled(row.state.value, style), row.what, text)
    console.print(table)
    console.print()
    for row in rows:
        if settings := row.data.get("settings"):
            console.print(f"Recommended {row.what}{' in host memory' * row.data['host_memory']}:", style="bold")
            for place, text in settings.items():
                console.print(f"  {place}: {text}", soft_wrap=True)
            console.print()
    if missing:
        console.print(styled("Required checks failed:", "red"), f"{', '.join(row.what for row in missing)}.")
    elif slow := [row.what for row in rows if row.state is CheckState.SLOW]:
        console.print(styled("kvferry can serve here, but these slow it down:", "yellow"), f"{', '.join(slow)}.")
    else:
        console.print("All required checks passed.", style="green")
