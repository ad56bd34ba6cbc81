"""Warns of stores whose blocks are missing from the directory, because it is full or their reports fail."""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.common.redact import redact
from kvferry.node import NodeInfo


def list_directory_warnings(nodes: Iterable[NodeInfo]) -> list[str]:
    """Return at most one warning, because a directory usually fails all of its sidecars at once."""
    failing = [node for node in nodes if node.report_error]
    if not failing:
        return []
    first = failing[0]
    others = f" and {len(failing) - 1} more" if len(failing) > 1 else ""
    return [f"Peers cannot find all stored blocks of {first.address.node}{others}: {redact(first.report_error)}"]
