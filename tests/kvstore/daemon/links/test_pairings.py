"""How often a sidecar probes a rail that has never reached its peer."""

from kvferry.common.protocol.links import Probe
from kvferry.kvstore.daemon.links.pairings import Pairings


def test_rdma_port_that_never_reached_a_peer_is_probed_again_with_backoff():
    pairings = Pairings()
    pairings.record("peer", "a2", "b2", 0)
    probed_at = []
    for now in range(700):
        if "a1" in pairings.list_rails("peer", ["a1", "a2"], ["b1", "b2"], now):
            probed_at.append(now)
            assert pairings.select_faults("peer", [Probe("peer", "rdma", "a1", error="timeout")], now) == []
    assert probed_at == [0, 5, 25, 325, 625]
