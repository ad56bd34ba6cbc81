"""Tells two live sidecars with one name from a restarted sidecar, whose predecessor's entry soon expires. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.node import NodeInfo
from kvferry.types import NodeAddress

_MAX_OVERLAP_SECONDS = 15.0  # Three lifetimes of a directory entry.


class NameClashes:
    """Follows the nodes that a newer one of their name hides.

    Attributes:
        survivors: Those that are evidently alive. Their engines get requests like any other.
    """

    def __init__(self) -> None:
        self.survivors: list[NodeInfo] = []
        self.warnings: list[str] = []
        self._superseded_at: dict[NodeAddress, float] = {}

    def update(self, superseded: Iterable[NodeInfo], now: float) -> list[str]:
        """Take the listed nodes that a newer one of their name hides, and return the new warnings."""
        nodes = list(superseded)
        self._superseded_at = {node.address: self._superseded_at.get(node.address, now) for node in nodes}
        self.survivors = [node for node in nodes if now - self._superseded_at[node.address] > _MAX_OVERLAP_SECONDS]
        known = self.warnings
        self.warnings = [_describe(node) for node in self.survivors if node.sidecar in ("", node.address.node)]
        return [each for each in self.warnings if each not in known]


def _describe(node: NodeInfo) -> str:
    return (
        f"several sidecars are named {node.address.node}, so the one at {node.control} serves requests, but "
        "admin commands and the dashboard miss it, and their stores are not shared. "
        "Give each its own node (--node or KVFERRY_NODE)."
    )
