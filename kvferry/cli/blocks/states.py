"""``kvferry blocks`` without an action: counts each node's blocks by state or, with ``--held``, lists their owners."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from rich.console import Console
from rich.markup import escape

from kvferry.cli.blocks.nodes import is_selected, statuses
from kvferry.cli.blocks.options import StatesConfig
from kvferry.cli.blocks.tables import new_console, new_table
from kvferry.errors import ConfigError, KvferryError
from kvferry.launch.http import ask_nodes
from kvferry.launch.status import EXIT_FAILED
from kvferry.node import BlockRange, NodeStatus
from kvferry.types import BlockId, BlockState, PoolCounts, request_of

__all__ = ["Held", "NodeBlocks", "run", "select"]

_STYLES = {BlockState.OWNED: "blue", BlockState.LEASED: "yellow", BlockState.QUARANTINED: "red", BlockState.FREE: "dim"}


@dataclass(frozen=True, slots=True)
class Held:
    """One owner's blocks: :class:`kvferry.node.Holding` in output form, with None for unknown values."""

    owner: str
    request: str
    stage: str | None
    blocks: int
    ranges: tuple[BlockRange, ...]
    held_seconds: float
    remaining_seconds: float | None
    grant: str | None
    peer: str | None


@dataclass(frozen=True, slots=True)
class NodeBlocks:
    """One node's block counts and owners. If the node did not respond, ``pool`` is None and ``error`` gives the cause."""

    node: str
    pool: PoolCounts | None
    held: tuple[Held, ...]
    error: str | None = None


def run(config: StatesConfig) -> int:
    """Print the block states. Return 1 if a node did not respond; raise KvferryError if the cluster is unreachable."""
    nodes = asyncio.run(_query_daemons(config.daemon)) if config.daemon else ask_nodes(config.router, _read_node)
    held = config.held or bool(config.request) or config.block is not None
    nodes = select(nodes, config.node, config.request, config.block)
    console = new_console()
    if config.json:
        print(json.dumps([_to_json(node) if held else _counts_to_json(node) for node in nodes], indent=2))
    elif held:
        _show_held(console, nodes)
    else:
        _show_counts(console, nodes)
    return EXIT_FAILED if any(node.pool is None for node in nodes) else 0


def select(nodes: Sequence[NodeBlocks], node: str, request: str, block: int | None) -> list[NodeBlocks]:
    """Filter by node name, request ID substring and block ID, each if given. Raises ConfigError for an unknown node."""
    if node and not any(is_selected(each.node, node) for each in nodes):
        names = ", ".join(each.node for each in nodes) or "none"
        raise ConfigError(f"unknown node {node!r}", why=f"known nodes: {names}")

    def matches(held: Held) -> bool:
        has_block = block is None or any(each.first <= block < each.first + each.blocks for each in held.ranges)
        return has_block and (not request or request in held.request)

    return [
        NodeBlocks(each.node, each.pool, tuple(held for held in each.held if matches(held)), each.error)
        for each in nodes
        if is_selected(each.node, node)
    ]


async def _query_daemons(targets: Sequence[str]) -> list[NodeBlocks]:
    return [_convert_status(target, answer) for target, answer in (await statuses(targets)).items()]


def _convert_status(target: str, status: NodeStatus | KvferryError) -> NodeBlocks:
    if isinstance(status, KvferryError):
        return NodeBlocks(target, None, (), str(status))
    held = tuple(
        Held(
            owner=each.owner,
            request=request_of(each.owner),
            stage=each.stage.value if each.stage else None,
            blocks=each.blocks,
            ranges=each.ranges,
            held_seconds=each.held_seconds,
            remaining_seconds=each.remaining_seconds,
            grant=None if each.grant is None else str(each.grant),
            peer=str(each.peer) if each.peer else None,
        )
        for each in status.holdings
    )
    return NodeBlocks(status.info.address.node, status.pool, held)


def _read_node(node: dict[str, Any]) -> NodeBlocks:
    pool = node["pool"]
    counts = pool and PoolCounts(pool["free"], pool["owned"], pool["leased"], pool["quarantined"], pool["cached"])
    return NodeBlocks(node["node"], counts, tuple(_read_held(each) for each in node["holdings"]), node["error"])


def _read_held(fields: dict[str, Any]) -> Held:
    ranges = tuple(BlockRange(BlockId(each["first"]), each["blocks"], BlockState(each["state"])) for each in fields["ranges"])
    return Held(**{**fields, "ranges": ranges})


def _counts_to_json(node: NodeBlocks) -> dict[str, Any]:
    pool = node.pool and {"total": node.pool.total, **asdict(node.pool)}
    return {"node": node.node, "error": node.error, "pool": pool}


def _to_json(node: NodeBlocks) -> dict[str, Any]:
    held = [
        {**asdict(each), "ranges": [{**asdict(part), "state": part.state.value} for part in each.ranges]} for each in node.held
    ]
    return {**_counts_to_json(node), "held": held}


def _show_counts(console: Console, nodes: Sequence[NodeBlocks]) -> None:
    table = new_table("node", "blocks", "free", "free (cached)", "owned", "leased", "quarantined")
    for node in nodes:
        pool = node.pool
        if pool is not None:
            counts = (pool.total, pool.free, pool.cached, pool.owned, pool.leased, pool.quarantined)
            table.add_row(escape(node.node), *map(str, counts))
    console.print(table if nodes else "No daemons are registered.")
    _show_errors(console, nodes)


def _show_held(console: Console, nodes: Sequence[NodeBlocks]) -> None:
    table = new_table("node", "request", "stage", "blocks", "acquired", "released")
    for node in nodes:
        for held in node.held:
            table.add_row(
                escape(node.node),
                escape(held.request),
                (held.stage or "") + (f" to {escape(held.peer)}" if held.peer else ""),
                _format_ranges(held.ranges),
                f"{held.held_seconds:.1f} s ago",
                _format_release(held),
            )
    console.print(table if table.row_count else "No held blocks found.")
    _show_errors(console, nodes)


def _show_errors(console: Console, nodes: Sequence[NodeBlocks]) -> None:
    for node in nodes:
        if node.pool is None:
            console.print(f"[red]Request to {escape(node.node)} failed: {escape(node.error or 'no response')}[/red]")


def _format_ranges(ranges: Sequence[BlockRange]) -> str:
    """Format block IDs with one line per state, such as ``owned 3-7 12``."""
    parts = []
    for state, style in _STYLES.items():
        numbers = [
            str(each.first) if each.blocks == 1 else f"{each.first}-{each.first + each.blocks - 1}"
            for each in ranges
            if each.state is state
        ]
        if numbers:
            parts.append(f"[{style}]{state.value}[/{style}] {' '.join(numbers)}")
    return "\n".join(parts)


def _format_release(held: Held) -> str:
    if held.remaining_seconds is not None:
        return f"within {held.remaining_seconds:.1f} s"
    if any(each.state is BlockState.QUARANTINED for each in held.ranges):
        return "when remote access ends"
    return "by the worker"
