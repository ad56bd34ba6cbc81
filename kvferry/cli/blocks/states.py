"""``kvferry blocks`` without an action: counts each node's blocks by state or, with ``--held``, lists their owners."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from typing import Any

from rich.text import Text

from kvferry.cli.admin_client import AdminClient
from kvferry.cli.blocks.options import (
    StatesConfig,
)
from kvferry.cli.blocks.session import get_optional, report_failures, with_client
from kvferry.cli.blocks.tables import new_console, new_table
from kvferry.common.terminal import join_lines, styled
from kvferry.proto import admin_pb2 as pb

_STYLES = {"owned": "blue", "leased": "yellow", "quarantined": "red"}
_COUNTS = ("total", "free", "cached", "owned", "leased", "quarantined")


def run(config: StatesConfig) -> int:
    """Print the block states. Return 1 if a node did not respond; raise KvferryError if the cluster is unreachable."""
    pools, holds = with_client(config, partial(_fetch, config), needs_admin=False)
    if config.json:
        print(json.dumps([_to_json(pool, holds) for pool in pools], indent=2))
    elif holds is None:
        _show_counts(pools)
    else:
        _show_holds(holds)
    return report_failures(config, (pb.InstanceFailure(instance=pool.node, error=pool.error) for pool in pools))


async def _fetch(config: StatesConfig, client: AdminClient) -> tuple[list[pb.PoolUsage], Sequence[pb.Hold] | None]:
    listed = await client.list_all(pb.ListInstancesRequest(instance=config.node), pb.ListInstancesResponse)
    pools = [pool for each in listed.instances for pool in each.pools]
    if not config.held and not config.request and config.block is None:
        return pools, None
    request = pb.ListHoldsRequest(
        instance=config.node, request_id=config.request, block=config.block and min(config.block, 2**32 - 1)
    )
    return pools, (await client.list_all(request, pb.ListHoldsResponse)).holds


def _to_json(pool: pb.PoolUsage, holds: Sequence[pb.Hold] | None) -> dict[str, Any]:
    counts = None if pool.error else {name: getattr(pool.counts, name) for name in (*_COUNTS, "idle")}
    row = {"node": pool.node, "error": pool.error or None, "pool": counts, "on_disk": get_optional(pool, "num_disk_blocks")}
    return row if holds is None else {**row, "held": [_hold_to_json(each) for each in holds if each.node == pool.node]}


def _hold_to_json(hold: pb.Hold) -> dict[str, Any]:
    return {
        "owner": hold.owner,
        "request": hold.request_id,
        "stage": hold.stage or None,
        "blocks": hold.num_blocks,
        "ranges": [{"first": each.start, "blocks": each.end - each.start, "state": each.state} for each in hold.ranges],
        "held_seconds": hold.held_seconds,
        "remaining_seconds": get_optional(hold, "remaining_seconds"),
        "grant": hold.grant or None,
        "peer": hold.peer or None,
        "cause": hold.cause or None,
    }


def _show_counts(pools: Sequence[pb.PoolUsage]) -> None:
    table = new_table("node", "blocks", "empty", "cached", "owned", "leased", "quarantined")
    has_disks = any(pool.HasField("num_disk_blocks") for pool in pools)
    if has_disks:
        table.add_column("on disk")
    for pool in pools:
        if not pool.error:
            counts = {name: getattr(pool.counts, name) for name in _COUNTS}
            counts["free"] -= counts["cached"]  # Cached blocks count as free, because they can be evicted.
            if has_disks:
                counts["on disk"] = pool.num_disk_blocks
            table.add_row(pool.node, *map(str, counts.values()))
    new_console().print(table if pools else "No sidecars are registered.")


def _show_holds(holds: Sequence[pb.Hold]) -> None:
    table = new_table("node", "request", "stage", "blocks", "acquired", "released")
    for hold in holds:
        table.add_row(
            hold.node,
            hold.request_id,
            hold.stage + (f" {'from' if hold.cause else 'to'} {hold.peer}" if hold.peer else ""),
            styled(f"{hold.num_blocks} in the engine", _STYLES["quarantined"]) if hold.cause else _format_ranges(hold.ranges),
            f"{hold.held_seconds:.1f} s ago",
            _format_release(hold),
        )
    new_console().print(table if holds else "No held blocks found.")


def _format_ranges(ranges: Sequence[pb.SlotRange]) -> Text:
    """Format block IDs with one line per state, such as ``owned 3-7 12``."""
    lines = []
    for state, style in _STYLES.items():
        ends = [(each.start, each.end - 1) for each in ranges if each.state == state]
        if numbers := " ".join(str(first) if first == last else f"{first}-{last}" for first, last in ends):
            lines.append(Text.assemble(styled(state, style), f" {numbers}"))
    return join_lines(lines)


def _format_release(hold: pb.Hold) -> str:
    if hold.cause:
        return f"when remote access ends; its load failed: {hold.cause}"
    if hold.HasField("remaining_seconds"):
        return f"within {hold.remaining_seconds:.1f} s"
    return "when remote access ends" if any(each.state == "quarantined" for each in hold.ranges) else "by the worker"
