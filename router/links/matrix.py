"""The sparse matrix of probed links, and the choice of which to sample. Pure."""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from statistics import median_high

from kvferry.common.protocol.links import Probe
from kvferry.router.links.busy_ports import RecentTraffic
from kvferry.router.links.polish import MIN_PEERS, End
from kvferry.router.links.series import LinkSeries

_MAX_LINKS = 100_000
_MAX_LINKS_PER_SENDER = 512
_MAX_PEERS = 32
_MAX_SKIPPED_PEERS = 32
# A restarted directory lists nothing at first, so the links of an unlisted sidecar are kept for a while.
_UNLISTED_SECONDS = 60.0

_Kind = tuple[str, float, int | None]
"""What makes links comparable: the data path, the nominal rate, and the rail's position on its host or None for any."""


def order_ring(names: Iterable[str]) -> list[str]:
    """Order sidecars in a way that all routers agree on, and that mixes roles and racks."""
    return sorted(names, key=lambda name: hashlib.blake2b(name.encode(), digest_size=8).digest())


def sample_peers(hosts: Mapping[str, str], num_peers: int) -> dict[str, list[str]]:
    """Return each sidecar's successors on the ring, except those on its own host. ``hosts`` maps sidecars to their hosts."""
    ring = order_ring(hosts)
    peers = dict[str, list[str]]()
    for index, name in enumerate(ring):
        chosen = peers[name] = []
        for step in range(1, min(len(ring), num_peers + _MAX_SKIPPED_PEERS)):
            if hosts[peer := ring[(index + step) % len(ring)]] != hosts[name]:
                chosen.append(peer)
            if len(chosen) == num_peers:
                break
    return peers


def _get_line_rate(probe: Probe) -> float:
    return min(load.line_bytes_per_second if load else 0.0 for load in (probe.sender_load, probe.receiver_load))


def _corroborate(links: Collection[LinkSeries]) -> None:
    """Declare a port's links degraded if all have just failed or been far too slow, and a repeat has confirmed that."""
    pairs = {(link.sender.sidecar, link.receiver.sidecar) for link in links}
    counts = [link.num_severe for link in links]
    min_repeats = 2 if any(link.is_doubtful for link in links) else 1
    if len(pairs) >= MIN_PEERS and all(counts) and sum(counts) >= len(links) + min_repeats:
        for link in links:
            link.is_degraded = True


class LinkMatrix:
    """All probed links, indexed by both ends.

    Attributes:
        unsettled: The links that are suspect or degraded, as an ordered set.
        to_repeat: The links whose last probe should be repeated, as an ordered set.
        num_links: Links by data path.
    """

    def __init__(self) -> None:
        self.unsettled: dict[LinkSeries, None] = {}
        self.to_repeat: dict[LinkSeries, None] = {}
        self.num_links: Counter[str] = Counter()
        self.traffic = RecentTraffic()
        self._from: dict[str, dict[tuple[str, str, str], LinkSeries]] = {}
        self._to: dict[str, dict[LinkSeries, None]] = {}
        self._line_rates: dict[LinkSeries, float] = {}
        self._fleet_rates: dict[_Kind, float] = {}

    def __iter__(self) -> Iterator[LinkSeries]:
        return (link for links in self._from.values() for link in links.values())

    def list_from(self, sidecar: str) -> Collection[LinkSeries]:
        return self._from.get(sidecar, {}).values()

    def list_to(self, sidecar: str) -> Collection[LinkSeries]:
        return self._to.get(sidecar, {}).keys()

    def list_row(self, sender: End) -> list[LinkSeries]:
        return [link for link in self.list_from(sender.sidecar) if link.sender == sender]

    def list_column(self, receiver: End) -> list[LinkSeries]:
        return [link for link in self.list_to(receiver.sidecar) if link.receiver == receiver]

    def list_adjacent(self, link: LinkSeries) -> list[LinkSeries]:
        """Return the other links that use one of this link's two ports in the same direction."""
        return [each for each in (*self.list_row(link.sender), *self.list_column(link.receiver)) if each is not link]

    def has_room(self, sender: str, receiver: str) -> bool:
        """Return whether a pair may be probed in addition to the sample. One slow receiver must not draw the whole fleet."""
        receivers = {link.receiver.sidecar for link in self.list_from(sender)}
        num_peers = max(len(receivers), len({link.sender.sidecar for link in self.list_to(receiver)}))
        return receiver in receivers or (num_peers < _MAX_PEERS and self.num_links.total() < 0.9 * _MAX_LINKS)

    def add(self, sender: str, probe: Probe, now: float) -> None:
        """Record a probe. It is dropped if its link is new and the matrix is full."""
        key = (probe.peer, probe.path, probe.rail)
        receiver = End(probe.peer, probe.path, probe.peer_rail)
        link = self._from.get(sender, {}).get(key)
        if probe.bytes_per_second and not (link and link.usual_rate):
            self._drop_unwired(sender, probe)
        if link and link.receiver != receiver and 0 < _get_line_rate(probe) != self._line_rates.get(link):
            self._remove(link)  # It now leads to a port of another speed.
            link = None
        if link is None:
            if len(self.list_from(sender)) >= _MAX_LINKS_PER_SENDER or self.num_links.total() >= _MAX_LINKS:
                return
            link = self._from.setdefault(sender, {})[key] = LinkSeries(End(sender, probe.path, probe.rail), receiver, probe)
            self._to.setdefault(probe.peer, {})[link] = None
            self.num_links[probe.path] += 1
        elif probe.peer_rail:  # A probe that cannot connect does not learn the peer's port.
            link.receiver = receiver
        if line_rate := _get_line_rate(probe):
            self._line_rates[link] = line_rate
        at = now - probe.age_seconds
        fleet_rate = 0.0 if link.has_baseline else self._find_fleet_rate(link)
        link.add(probe, at, fleet_rate, self.traffic.describe(link.sender, link.receiver, at) if probe.sender_load else None)
        if link.num_severe:
            _corroborate(self.list_row(link.sender))
            _corroborate(self.list_column(link.receiver))
        for links, belongs in ((self.unsettled, link.is_unsettled), (self.to_repeat, link.needs_repeat)):
            if belongs:
                links[link] = None
            else:
                links.pop(link, None)

    def sweep(self, sidecars: Collection[str], max_age_seconds: float, now: float) -> None:
        """Forget links that are no longer probed, and update the fleet's median rates. This visits every link."""
        for link in list(self):
            is_listed = link.sender.sidecar in sidecars and link.receiver.sidecar in sidecars
            if now - link.probed_at > (max_age_seconds if is_listed else _UNLISTED_SECONDS):
                self._remove(link)
        self._fleet_rates = self._compute_fleet_rates()

    def _drop_unwired(self, sender: str, probe: Probe) -> None:
        """Forget the rails of a pair that have never reached the peer, if ``probe`` is the first that has.

        While none works, the sidecar reports them all as faults. From now on, it leaves out those that lead nowhere.
        """
        links = [link for link in self.list_from(sender) if link.receiver[:2] == (probe.peer, probe.path)]
        if probe.path == "rdma" and not any(link.usual_rate for link in links):
            for link in links:
                if link.sender.rail != probe.rail and not link.receiver.rail:
                    self._remove(link)

    def _compute_fleet_rates(self) -> dict[_Kind, float]:
        rates = defaultdict(list)
        senders = defaultdict(set)
        for sender, links in self._from.items():
            ends = self._list_ends(sender)
            for link in links.values():
                if rate := link.usual_rate:
                    for kind in self._list_kinds(link, ends):
                        rates[kind].append(rate)
                        senders[kind].add(sender)
        # A rail that is slow on most hosts is built that way, but that takes several hosts to tell.
        return {
            kind: median_high(each)
            for kind, each in rates.items()
            if len(each if kind[-1] is None else senders[kind]) >= MIN_PEERS
        }

    def _find_fleet_rate(self, link: LinkSeries) -> float:
        same_rail, any_rail = self._list_kinds(link, self._list_ends(link.sender.sidecar))
        return self._fleet_rates.get(same_rail) or self._fleet_rates.get(any_rail, 0.0)

    def _list_ends(self, sidecar: str) -> list[End]:
        return sorted({link.sender for link in self.list_from(sidecar)})

    def _list_kinds(self, link: LinkSeries, ends: list[End]) -> tuple[_Kind, _Kind]:
        line_rate = self._line_rates.get(link, 0.0)
        return (link.sender.path, line_rate, ends.index(link.sender)), (link.sender.path, line_rate, None)

    def _remove(self, link: LinkSeries) -> None:
        (sender, path, rail) = link.sender
        receiver = link.receiver.sidecar
        del self._from[sender][receiver, path, rail], self._to[receiver][link]
        if not self._from[sender]:
            del self._from[sender]
        if not self._to[receiver]:
            del self._to[receiver]
        self._line_rates.pop(link, None)
        self.unsettled.pop(link, None)
        self.to_repeat.pop(link, None)
        self.num_links[path] -= 1
