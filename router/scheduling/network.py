"""Estimates the capacity and use of NICs, NVLink and rack uplinks from hand-off reports. Pure.

There is one link per direction of each instance and rack, and no state per pair. Hand-offs within an NVLink domain have
links of their own. Their rate is learned like any other, because such a pair may still be unable to use NVLink.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import chain

from kvferry.router.estimates.fits import EXPIRY_SECONDS, Ratio
from kvferry.router.fleet.instances import Instance
from kvferry.router.links.health import LinkHealth

_INITIAL_BYTES_PER_SECOND = 10e9
# Hand-offs within a domain are assumed to be this many times as fast as others. Slower ones probably go through the NICs.
_NVLINK_SPEEDUP = 2.0
_QUANTILE = 0.75
# A link is avoided for a minute once it counts as slow, so one sample must not decide that.
_MIN_SAMPLES = 2
_NUM_SAMPLES = 16
# A link explains a transfer's rate if the transfer reached this fraction of its share of that link.
_EXPLAINED = 0.7


@dataclass(slots=True, eq=False)
class Transfer:
    """A transfer and the time during which it is expected to run, or did run."""

    links: tuple[_Link, ...]
    health: float
    start: float
    end: float


class _Capacity:
    """An upper quantile of rate times concurrency. Unseen traffic and other bottlenecks only ever lower a sample."""

    __slots__ = ("_samples", "expires_at", "sampled_at", "value")

    def __init__(self) -> None:
        self.value = _INITIAL_BYTES_PER_SECOND
        self.expires_at = -math.inf
        self.sampled_at = -math.inf
        self._samples: deque[float] = deque(maxlen=_NUM_SAMPLES)

    def restart(self, value: float) -> None:
        self.value = value
        self._samples.clear()

    def add(self, sample: float, now: float) -> None:
        self.sampled_at = now
        self._samples.append(sample)
        self.value = sorted(self._samples)[int(_QUANTILE * len(self._samples))]
        if now > self.expires_at:
            self.value = max(self.value, sample)  # The link may have recovered.
        if len(self._samples) >= _MIN_SAMPLES:
            self.expires_at = now + EXPIRY_SECONDS


class _Link:
    __slots__ = ("finished", "open", "own", "typical")

    def __init__(self, typical: _Capacity) -> None:
        self.own = _Capacity()
        self.typical = typical
        self.open: dict[Transfer, None] = {}
        self.finished: deque[Transfer] = deque(maxlen=_NUM_SAMPLES)

    def get_capacity(self, now: float) -> float:
        return self.own.value if now < self.own.expires_at else self.typical.value

    def measure_concurrency(self, start: float, end: float, only_finished: bool) -> float:
        """Return the mean number of transfers in a past period, plus one."""
        known = self.finished if only_finished else chain(self.open, self.finished)
        others = (each for each in known if each.start < end and each.end > start)
        return 1 + sum(min(end, each.end) - max(start, each.start) for each in others) / (end - start)


class _Links(dict[str, tuple[_Link, _Link]]):
    """The outgoing and the incoming link of each instance or rack, created on first use."""

    def __init__(self) -> None:
        self.typical = _Capacity()

    def __missing__(self, name: str) -> tuple[_Link, _Link]:
        return self.setdefault(name, (_Link(self.typical), _Link(self.typical)))

    def retain(self, names: Iterable[str]) -> None:
        for name in self.keys() - names:
            del self[name]


class Network:
    """The links between instances.

    Attributes:
        health: The degraded links that monitoring has found.
    """

    def __init__(self) -> None:
        self.health = LinkHealth()
        self._nics = _Links()
        self._uplinks = _Links()
        self._nvlinks = _Links()
        self._nvlinks.typical.value *= _NVLINK_SPEEDUP
        self._nvlink_share = Ratio(0.0)
        self._mean_bytes = Ratio(0.0)
        self._min_seconds = math.inf

    def get_health(self, sender: Instance, receiver: Instance, *, is_fetch: bool = False) -> float:
        """Return the fraction of its usual bandwidth that a path has left. A fetch is between stores, so it never uses NVLink."""
        health = self.health
        if not (health.senders or health.receivers or health.paths):
            return 1.0
        is_nvlink_fast = self._nvlinks.typical.value >= _NVLINK_SPEEDUP * self._nics.typical.value
        if is_nvlink_fast and not is_fetch and sender.shares_nvlink(receiver):
            return 1.0
        return health.get_factor(sender.label, receiver.label)

    def predict_seconds(
        self, sender: Instance, receiver: Instance, num_bytes: float, start: float, now: float, *, is_fetch: bool = False
    ) -> float:
        """Return how long a transfer that begins at ``start`` takes at its share of the tightest link."""
        seconds = 0.0
        for link in self._find_route(sender, receiver, is_fetch=is_fetch):
            alone = num_bytes / link.get_capacity(now)
            shared = alone
            end = start + alone
            for other in link.open:
                if other.end > start and other.start < end:
                    rest = other.end - other.start if other.start > start else other.end - start
                    shared += rest if rest < alone else alone  # noqa: FURB136 - min() would double the time of this loop
            if shared > seconds:
                seconds = shared
        return seconds / self.get_health(sender, receiver, is_fetch=is_fetch)

    def predict_typical_seconds(self, num_bytes: float) -> float:
        """Return how long a transfer takes that has typical links to itself."""
        nvlink_bytes = num_bytes * self._nvlink_share.value
        return nvlink_bytes / self._nvlinks.typical.value + (num_bytes - nvlink_bytes) / self._nics.typical.value

    def guess_seconds(self, sender: Instance, receiver: Instance, lone_seconds: float, start: float, now: float) -> float:
        """Predict a transfer of unknown size, which would take ``lone_seconds`` between two idle, healthy NICs."""
        return self.predict_seconds(sender, receiver, lone_seconds * self._nics.typical.value, start, now)

    def fade(self, retention: float, now: float) -> None:
        """Let links that were too slow to be used approach their first estimate again, so that they get another try."""
        for typical in (self._nics.typical, self._uplinks.typical):
            if now > typical.sampled_at + EXPIRY_SECONDS and typical.value < _INITIAL_BYTES_PER_SECOND:
                typical.restart(typical.value**retention * _INITIAL_BYTES_PER_SECOND ** (1 - retention))

    def open(self, sender: Instance, receiver: Instance, start: float, end: float, *, is_fetch: bool = False) -> Transfer:
        """Count a planned transfer on its links until :meth:`close`."""
        route = self._find_route(sender, receiver, is_fetch=is_fetch)
        transfer = Transfer(route, self.get_health(sender, receiver, is_fetch=is_fetch), start, end)
        for link in transfer.links:
            link.open[transfer] = None
        return transfer

    def close(self, transfer: Transfer) -> None:
        for link in transfer.links:
            link.open.pop(transfer, None)

    def learn(self, transfer: Transfer, num_bytes: int, seconds: float, end: float, *, has_queued: bool = False) -> None:
        """Update the capacities of a closed transfer's links. A link is not blamed for a rate that another one explains.

        If the transfer has queued, the hand-offs on its links take turns, so those that are still open took nothing from it.
        """
        transfer.start = end - seconds
        transfer.end = end
        self._mean_bytes.add(num_bytes)
        self._min_seconds = min(self._min_seconds, seconds)
        # A small transfer that is among the shortest may have measured only latency.
        is_short = seconds < 2 * self._min_seconds and 2 * num_bytes < self._mean_bytes.value
        if transfer.start < end and not is_short:
            rate = num_bytes / seconds / transfer.health
            samples = {link: rate * link.measure_concurrency(transfer.start, end, has_queued) for link in transfer.links}
            saturated = [link for link, sample in samples.items() if sample >= _EXPLAINED * link.get_capacity(end)]
            for link in saturated or transfer.links:
                link.typical.add(samples[link], end)
                link.own.add(samples[link], end)
        for link in transfer.links:
            link.finished.append(transfer)
        nvlink = self._nvlinks.typical
        is_in_domain = any(link.typical is nvlink for link in transfer.links)
        self._nvlink_share.add(is_in_domain)
        if not is_in_domain and end > nvlink.expires_at:
            nvlink.value = _NVLINK_SPEEDUP * self._nics.typical.value

    def retain(self, instances: Collection[Instance]) -> None:
        """Forget the links of all other instances and racks."""
        self._nics.retain(each.name for each in instances)
        self._nvlinks.retain(each.name for each in instances)
        self._uplinks.retain(each.rack for each in instances)

    def _find_route(self, sender: Instance, receiver: Instance, *, is_fetch: bool) -> tuple[_Link, ...]:
        if not is_fetch and sender.shares_nvlink(receiver):
            return self._nvlinks[sender.name][0], self._nvlinks[receiver.name][1]
        outgoing = self._nics[sender.name][0]
        incoming = self._nics[receiver.name][1]
        if sender.rack != receiver.rack and sender.rack and receiver.rack:
            return outgoing, incoming, self._uplinks[sender.rack][0], self._uplinks[receiver.rack][1]
        return outgoing, incoming
