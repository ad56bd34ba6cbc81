"""The graph that the sidecars' choices of neighbors make, at sizes that no simulation reaches."""

from collections import defaultdict
from random import Random

import pytest

from kvferry.kvstore.order.neighbors import Health, Rings


def list_addresses(num_hosts):
    return [f"10.0.0.{host}:{7000 + gpu}" for host in range(num_hosts) for gpu in range(8)]


def link(addresses, dead=()):
    """Return each living sidecar's living neighbors, in both directions."""
    rings = Rings()
    for address in addresses:
        rings.add(address)
    links = defaultdict(set)
    for own in set(addresses) - set(dead):
        rings.remove(own)
        for other in set(rings.choose(own, lambda each: Health.FAILING if each in dead else Health.WORKING)) - set(dead):
            links[own].add(other)
            links[other].add(own)
        rings.add(own)
    return links


def count_hops(links, first):
    """Return the number of hops after which every sidecar has a record of ``first``."""
    reached = {first}
    frontier = {first}
    num_hops = 0
    while frontier := set().union(*map(links.get, frontier)) - reached:
        reached |= frontier
        num_hops += 1
    assert reached == set(links)
    return num_hops


@pytest.mark.parametrize("dead_share", [0.0, 0.5])
def test_800_sidecars_have_four_neighbors_each_and_are_at_most_ten_hops_apart(dead_share):
    addresses = list_addresses(100)
    links = link(addresses, set(Random(0).sample(addresses, int(800 * dead_share))))
    assert max(map(len, links.values())) == 4
    assert max(count_hops(links, first) for first in sorted(links)[::40]) <= 10


def test_joining_sidecar_changes_only_the_links_of_its_own_neighbors():
    addresses = list_addresses(12)
    before = link(addresses)
    after = link([*addresses, "10.0.0.5:7100"])
    assert {each for each in addresses if before[each] != after[each]} == after["10.0.0.5:7100"]


def test_sidecar_finds_the_only_peer_that_it_can_reach_in_a_logarithmic_number_of_timeouts():
    own, *others = list_addresses(100)
    rings = Rings()
    for address in others:
        rings.add(address)
    health = dict.fromkeys(others, Health.UNKNOWN)
    for _ in range(10):
        for tried in rings.choose(own, health.get):
            health[tried] = Health.WORKING if tried == max(others) else Health.FAILING
    assert health[max(others)] is Health.WORKING
