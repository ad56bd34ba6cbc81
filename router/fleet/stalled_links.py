"""The pairs of sidecars between which KV cannot cross, according to their announcements. Pure.

Sidecars find and retest such links themselves, so every router knows them without sending a request there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvferry.node import NodeInfo, describe_unreachable_peers
from kvferry.router.fleet.instances import Instance

_MAX_NAMED = 8


class StalledLinks:
    """A link counts in both directions, because requests for KV travel against the KV."""

    def __init__(self, nodes: Sequence[NodeInfo] = ()) -> None:
        self._pairs: set[frozenset[str]] = set()
        self._stalled: set[frozenset[str]] = set()
        self._port_warnings = sorted(describe_unreachable_peers(node) for node in nodes if node.unreachable_peers)
        reporters = [node for node in nodes if node.stalled_peers or node.unreachable_peers]
        names: dict[str, str] = {}
        for node in nodes if reporters else ():
            names[node.endpoint.tcp] = node.sidecar or node.address.node
            names[node.control] = node.sidecar or node.address.node
        for node in reporters:
            self._stalled |= _find_pairs(node, node.stalled_peers, names)
            self._pairs |= _find_pairs(node, node.unreachable_peers, names)
        self._pairs |= self._stalled

    def __bool__(self) -> bool:
        return bool(self._pairs)

    def separates(self, one: Instance, other: Instance) -> bool:
        return frozenset((one.label, other.label)) in self._pairs

    def list_warnings(self) -> list[str]:
        warnings = [f"{each}. Open that port, or correct its --data-advertise." for each in self._port_warnings[:_MAX_NAMED]]
        if not self._stalled:
            return warnings
        names = sorted(" ↔ ".join(sorted(pair)) for pair in self._stalled)
        listed = ", ".join(names[:_MAX_NAMED])
        if len(names) > _MAX_NAMED:
            listed += f" and {len(names) - _MAX_NAMED} more"
        return [*warnings, f"KV transfers stall on {listed}. Check the network and its MTU with `kvferry doctor --peer`."]


def _find_pairs(node: NodeInfo, addresses: Sequence[str], names: Mapping[str, str]) -> set[frozenset[str]]:
    peers = {names[address] for address in addresses if address in names} - {node.address.node}
    return {frozenset((node.address.node, peer)) for peer in peers}
