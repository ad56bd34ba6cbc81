"""``kvferry drain``: take nodes out of service and report their progress."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

from kvferry import security
from kvferry.cli.admin_client import AdminClient, RouterApi, connect_directly
from kvferry.common.printable import escape_unprintable
from kvferry.common.redact import redact
from kvferry.config import DrainConfig
from kvferry.errors import ConfigError
from kvferry.kvstore.socket_paths import resolve_socket_dir
from kvferry.launch.status import EXIT_FAILED
from kvferry.proto import admin_pb2 as pb


def run(config: DrainConfig) -> int:
    """Drain the nodes and return 0 if all of them finished, otherwise 1. Raises ConfigError for an unknown node."""
    security.configure(config.mtls_dir)
    operations = asyncio.run(_drain_all(config))
    if config.json:
        print(json.dumps([_to_json(each) for each in operations]))
    return EXIT_FAILED if any(each.error for each in operations) else 0


async def _drain_all(config: DrainConfig) -> list[pb.Operation]:
    """Drain concurrently. The router is used only for nodes given by name."""
    router = RouterApi(config.router, config)
    nodes = dict.fromkeys(config.nodes)
    addresses = {node: node for node in nodes if node.rpartition(":")[2].isdecimal()}
    addresses |= {node: f"unix:{resolve_socket_dir(Path(node))}/control.sock" for node in nodes if node.startswith("/")}
    named = [node for node in nodes if node not in addresses]
    known = await router.list_targets() if named else {}
    if unknown := [node for node in named if node not in known]:
        raise ConfigError(
            f"there is no node {', '.join(map(redact, unknown))}",
            why=f"the router at {redact(config.router)} knows {', '.join(sorted(known)) or 'no nodes'}",
            hint="Check the name and --router, or give the sidecar's HOST:PORT or the absolute path of its --socket-dir.",
        )
    uses_router = bool(named) and await router.decides_access()
    async with connect_directly(router, known | addresses) as direct:
        by_name = AdminClient(router.send) if uses_router else direct
        return await asyncio.gather(*(_drain(by_name if node in named else direct, node, config) for node in nodes))


async def _drain(client: AdminClient, node: str, config: DrainConfig) -> pb.Operation:
    last_line = ""

    def show(operation: pb.Operation) -> None:
        nonlocal last_line
        line = f"{node} failed to drain: {operation.error}" if operation.error else operation.summary
        if line != last_line and not config.json:
            print(escape_unprintable(last_line := line), flush=True)

    request = pb.DrainInstanceRequest(instance=node, timeout_seconds=config.timeout, background=True)
    return await client.follow((await client.call(request, pb.DrainInstanceResponse)).operation, show)


def _to_json(operation: pb.Operation) -> dict[str, object]:
    return {
        "node": operation.instance,
        "cut_off": operation.num_requests,
        "handed_over": operation.num_blocks_done,
        "successor": operation.destination or None,
        "why": operation.detail,
        "error": operation.error or None,
    }
