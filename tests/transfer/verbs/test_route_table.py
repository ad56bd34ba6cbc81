"""Which RDMA routes are tested, and when. tests/sim/rails runs the whole search."""

from collections import Counter
from dataclasses import replace
from ipaddress import ip_address

import pytest

from kvferry.errors import ProtocolError
from kvferry.transfer.protocol import wire
from kvferry.transfer.verbs.address import MAX_ADDRESSES, MAX_TRIALS, PortAddress, PortGid, QueueAddress
from kvferry.transfer.verbs.routes.table import RouteTable, list_routes
from kvferry.types import Path
from tests.transfer.transports.target_rig import FINGERPRINT, LAYOUT, address

IDENTITY = wire.Identity(address("p"), LAYOUT, FINGERPRINT)


def list_addresses(host):
    """Return eight ports with three addresses each, all in subnets of their own."""
    gids = [ip_address(f"::ffff:10.0.{number}.{host}").packed.hex(":", 2) for number in range(24)]
    return [PortAddress(f"mlx5_{number // 3}/1", gid, False, 4096) for number, gid in enumerate(gids)]


ROUTES = list_routes(list_addresses(1), list_addresses(2))
ALIGNED = {(ours.key, theirs.key) for ours, theirs in zip(list_addresses(1), list_addresses(2), strict=True)}


def survey(table, working, times):
    """Run a survey at each time, and return how often each route was tested."""
    tested = Counter()
    for now in times:
        for route in table.plan_survey(ROUTES, now):
            table.record_trial(route, "" if route in working else "timeout", now)
            tested[route] += 1
    return tested


@pytest.fixture
def table():
    failed = RouteTable()
    failed.record_rail_failure(ROUTES[0][0], None, "refused", 0)
    return failed


def test_rdma_paths_are_not_probed_until_a_connection_fails():
    assert not survey(RouteTable(), ALIGNED, [1])


def test_rdma_probing_finds_all_matching_port_pairs_in_its_first_round_and_later_stops(table):
    assert survey(table, ALIGNED, [1]).keys() >= ALIGNED
    assert max(survey(table, ALIGNED, range(2, 10)).values()) == 1
    assert not survey(table, ALIGNED, range(10, 500, 50))


def test_every_rdma_address_pair_is_probed_within_six_rounds_while_none_works(table):
    for start in (1, 19, 37):
        assert len(survey(table, (), range(start, start + 18, 3))) == 576


def test_only_the_ports_of_a_dead_rail_are_tested_again(table):
    working = {route for route in ALIGNED if route[0].port != "mlx5_5/1"}
    survey(table, working, range(1, 20))
    tested = survey(table, working, range(20, 28))
    assert tested.keys() == {route for route in ROUTES if "mlx5_5/1" in (route[0].port, route[1].port)}


def send(frame):
    data = wire.encode(frame)
    kind, _ = wire.decode_head(data[: wire.HEAD_BYTES])
    return wire.decode(kind, data[wire.HEAD_BYTES :])


def test_handshake_accepts_the_maximum_number_of_rdma_probe_requests_and_rejects_extra_or_malformed_ones():
    listed = list_addresses(1)[0]._replace(port="x" * 64 + "/255")
    queue = QueueAddress(0xFFFFFF, 0xFFFFFF, listed.gid, 0xFFFF, 4096, 16)
    request = wire.TrialRequest(queue, listed.key)
    hello = wire.Hello(IDENTITY, Path.RDMA, "0" * 16, 0, (), survey=(request,) * MAX_TRIALS)
    assert send(hello) == hello
    for target in wire.TrialTarget(queue, (1 << 63) - 1, 1 << 31), "x" * 160:
        welcome = wire.Welcome(IDENTITY, addresses=(listed,) * MAX_ADDRESSES, survey=(target,) * MAX_TRIALS)
        assert send(welcome) == welcome
    for bad in (*hello.survey, request), (replace(request, destination=PortGid("a/1", "10.0.0.1")),):
        with pytest.raises(ProtocolError, match="malformed HELLO"):
            send(replace(hello, survey=bad))


def test_suspect_rdma_address_pair_is_probed_first_and_the_others_only_if_it_fails():
    table = RouteTable()
    route = ROUTES[0]
    table.record_rail(*route, 0.0)
    for now, expected in ((9.0, []), (10.0, [route])):
        table.request_test(route, now)
        assert table.plan_survey(ROUTES, now) == expected
    table.record_trial(route, "", 10.0)
    assert table.plan_survey(ROUTES, 60.0) == []
    table.request_test(route, 60.0)
    table.record_trial(route, "no ACK", 60.0)
    assert len(table.plan_survey(ROUTES, 61.0)) == MAX_TRIALS
