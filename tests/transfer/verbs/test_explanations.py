"""What a pool says about ports and routes that it cannot use."""

from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from kvferry.clock import ManualClock
from kvferry.config.rdma_settings import DeviceList, RdmaSettings
from kvferry.handoff import DataEndpoint
from kvferry.transfer.verbs.address import PortAddress
from kvferry.transfer.verbs.device import Gid, GidKind, LinkLayer, Port
from kvferry.transfer.verbs.faults import WorkStatus
from kvferry.transfer.verbs.inventory import Inventory
from kvferry.transfer.verbs.routes import survey
from kvferry.transfer.verbs.routes.peers import KnownPeers
from kvferry.transfer.verbs.routes.search import RouteSearch
from tests.transfer.transports.target_rig import address

ENDPOINT = DataEndpoint("host", "", "10.0.0.2:1")


def make_port(device):
    gid = Gid(0, GidKind.ROCE_V2, ip_address("10.0.1.1"), "eth0", ip_network("10.0.1.0/24"))
    return Port(device, 1, "", LinkLayer.ETHERNET, False, "ACTIVE", 9000, 50.0, None, (gid,))


def list_addresses(host):
    gids = [ip_address(f"::ffff:10.0.{rail}.{host}").packed.hex(":", 2) for rail in range(2)]
    return tuple(PortAddress(f"mlx5_{rail}/1", gid, False, 4096) for rail, gid in enumerate(gids))


def test_removed_device_is_reported_as_disappeared_before_and_after_the_next_scan():
    inventory = Inventory(RdmaSettings(devices=DeviceList.parse("a")))
    other = make_port("b")
    inventory.update([other])
    assert "selects no port" in inventory.explain(())
    inventory.update([make_port("a"), other])
    inventory.record_loss(inventory.selected[0])
    assert inventory.explain(()).startswith("a/1 disappeared")
    for _ in range(2):
        inventory.update([other])
        assert inventory.explain(()) == "a/1 disappeared from this host"


@pytest.mark.parametrize(("max_bytes", "cause"), [(0, "no ACK arrived"), (1024, "not one of 4096 bytes")])
def test_route_that_drops_only_large_packets_is_distinguished_from_a_dead_one(monkeypatch, max_bytes, cause):
    def write(_queue, _seconds, page, _place):
        return WorkStatus.SUCCESS if page[1] <= max_bytes else WorkStatus.RETRY_EXC_ERR

    monkeypatch.setattr(survey, "try_pair", write)
    end = MagicMock()
    end.way.adapter.mtu = 4096
    assert cause in survey._write(end, MagicMock(queue=SimpleNamespace(mtu=4096)))


def test_recent_rdma_reachability_results_are_shared_by_connections_to_the_same_peer():
    clock = ManualClock()
    ours = list_addresses(1)
    theirs = list_addresses(2)
    adapters = SimpleNamespace(peers=KnownPeers(), ports=(), list_addresses=lambda _: ours, explain=str)
    old, new = (RouteSearch(None, adapters, ENDPOINT, address(pool), clock, is_probe=False) for pool in ("d", "d.store0"))
    old.record_addresses(theirs)
    old.record_rail(ours[1].key, theirs[1].key)
    assert not new.is_hopeless()
    table = adapters.peers.get(ENDPOINT).table
    table.start_search(clock.now())
    for _ in range(3):
        for source, destination in zip(ours, theirs, strict=True):
            table.record_trial((source.key, destination.key), "no ACK", clock.now())
    assert new.is_hopeless()
    assert "such as mlx5_1/1" in new.explain(), "the route that used to work is the best example"
    clock.advance(11)
    assert not new.is_hopeless()
