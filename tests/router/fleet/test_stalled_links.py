"""A router avoids and names the links that sidecars announce as stalled."""

from dataclasses import replace

from kvferry.handoff import DataEndpoint
from kvferry.kvstore.directory.node_json import node_from_json, node_to_json
from kvferry.node import NodeInfo
from kvferry.router.admin.views import readiness
from kvferry.router.fleet.instances import Instance
from kvferry.router.fleet.registry import Registry
from kvferry.types import NodeAddress, Role


def test_stalled_link_is_blocked_both_ways_and_named_while_both_ends_are_listed():
    a, b, c = (NodeInfo(NodeAddress(name, "1"), f"{name}:1", DataEndpoint(name, "", f"{name}:2"), None) for name in "abc")
    store = replace(b, address=NodeAddress("b.store0", "1"), control="b:1#store0", sidecar="b")
    reporter = node_from_json(node_to_json(replace(a, stalled_peers=("b:2",))))
    registry = Registry()
    registry.set_instances([Instance(each.address.node.upper(), Role.BOTH, node=each) for each in (a, b, c)], 0)

    registry.set_nodes([reporter, b, store, c])
    assert [registry.is_blocked(tuple(key)) for key in ("AB", "BA", "AC", "CB")] == [True, True, False, False]
    assert readiness(registry, None)["why"].startswith("degraded: KV transfers stall on a ↔ b.")

    for listing in ([a, b, c], [reporter, c]):
        registry.set_nodes(listing)
        assert not registry.is_blocked(("A", "B"))
        assert readiness(registry, None)["warnings"] == []
