"""``kvferry blocks namespaces``: shows each tenant's block usage, cache hits and miss reasons."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from rich.markup import escape

from kvferry.cli.blocks.nodes import Asked, ask_all, places, show_silent
from kvferry.cli.blocks.options import NamespacesConfig
from kvferry.cli.blocks.tables import new_console, new_table, size
from kvferry.control import Empty
from kvferry.errors import KvferryError
from kvferry.keys import Namespace, namespace_label
from kvferry.launch.status import EXIT_FAILED
from kvferry.node import NodeStatus
from kvferry.proto.codec import api
from kvferry.stored import MissReason, NamespaceUse

__all__ = ["run"]


_NUMERIC_COLUMNS = ("blocks", "sent", "hits", "misses")


@dataclass(slots=True)
class _Sum:
    blocks: int = 0
    quota: int = 0
    sent_bytes: int = 0
    found: int = 0
    missed: Counter[MissReason] = field(default_factory=Counter)


def run(config: NamespacesConfig) -> int:
    """Print per-namespace totals over the selected nodes. Return 1 if a node did not respond, otherwise 0."""
    responses = asyncio.run(_fetch_statuses(config))
    sums = _sum_by_namespace(use for each in responses if isinstance(each.answer, NodeStatus) for use in each.answer.namespaces)
    console = new_console()
    if config.json:
        print(json.dumps([_to_json(namespace, total) for namespace, total in sums.items()], indent=2))
    else:
        table = new_table("namespace", "label", *_NUMERIC_COLUMNS, "miss reasons", right=_NUMERIC_COLUMNS)
        for namespace, total in sums.items():
            reasons = ", ".join(f"{count} {reason.value.replace('_', ' ')}" for reason, count in total.missed.most_common())
            label = namespace_label(namespace)
            blocks = f"{total.blocks} of {total.quota}" if total.quota else str(total.blocks)
            counts = blocks, size(total.sent_bytes), str(total.found), str(total.missed.total())
            table.add_row(escape(namespace or "(none)"), label, *counts, reasons)
        console.print(table if sums else "No cache lookups have been recorded.")
        show_silent(console, responses)
    return EXIT_FAILED if any(isinstance(each.answer, KvferryError) for each in responses) else 0


async def _fetch_statuses(config: NamespacesConfig) -> list[Asked[NodeStatus]]:
    return await ask_all(await places(config), api.GET_STATUS, Empty())


def _sum_by_namespace(uses: Iterable[NamespaceUse]) -> dict[Namespace, _Sum]:
    sums: dict[Namespace, _Sum] = {}
    for use in uses:
        total = sums.setdefault(use.namespace, _Sum())
        total.blocks += use.blocks
        total.quota += use.quota or 0
        total.sent_bytes += use.sent_bytes
        total.found += use.found
        total.missed.update({missed.reason: missed.blocks for missed in use.missed})
    return dict(sorted(sums.items()))


def _to_json(namespace: Namespace, total: _Sum) -> dict[str, object]:
    return {
        "namespace": namespace,
        "label": namespace_label(namespace),
        "blocks": total.blocks,
        "quota": total.quota or None,
        "sent_bytes": total.sent_bytes,
        "found": total.found,
        "missed": {reason.value: count for reason, count in total.missed.items()},
    }
