"""``kvferry blocks pin``, ``unpin`` and ``evict``: control the retention of cached prefixes."""

from __future__ import annotations

import json

from kvferry.cli.blocks.options import (
    EvictConfig,
    NodesConfig,
    PinConfig,
    UnpinConfig,
)
from kvferry.cli.blocks.session import build_query, report_failures, with_client
from kvferry.cli.blocks.tables import new_console, new_table
from kvferry.proto import admin_pb2 as pb


def pin(config: PinConfig) -> int:
    """Pin the longest cached prefix of the prompt on each selected node."""
    request = pb.PinPrefixRequest(prefix=build_query(config), instance=config.node, hard=config.hard)
    return _show(config, with_client(config, lambda client: client.call(request, pb.PinPrefixResponse)).operation, "pinned")


def unpin(config: UnpinConfig) -> int:
    """Unpin the longest cached prefix of the prompt on each selected node."""
    request = pb.UnpinPrefixRequest(prefix=build_query(config), instance=config.node)
    return _show(config, with_client(config, lambda client: client.call(request, pb.UnpinPrefixResponse)).operation, "unpinned")


def evict(config: EvictConfig) -> int:
    """Evict a prefix from each selected node that has all of it."""
    request = pb.EvictPrefixRequest(prefix=build_query(config), instance=config.node)
    return _show(config, with_client(config, lambda client: client.call(request, pb.EvictPrefixResponse)).operation, "evicted")


def _show(config: NodesConfig, operation: pb.Operation, done: str) -> int:
    if config.json:
        rows = [
            {"node": each.instance, "error": each.error or None, "blocks": None if each.error else each.num_blocks}
            for each in operation.results
        ]
        print(json.dumps(rows, indent=2))
    else:
        table = new_table("node", f"blocks {done}", right=(f"blocks {done}",))
        for each in operation.results:
            if not each.error:
                table.add_row(each.instance, str(each.num_blocks))
        new_console().print(table)
    return report_failures(config, operation.results)
