"""Remembers which of a peer's RDMA ports each local port reaches, to tell a failed link from one that never existed.

Pure (no I/O).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high

from kvferry.common.bounded import BoundedDict
from kvferry.common.protocol.links import Probe

_MAX_PEERS = 4096
_MIN_RATES = 2
_MAX_RATES = 15
# Stop probing an RDMA port that has been down or missing for this long, and assume that it was removed on purpose.
_REMOVED_SECONDS = 600.0
# How long to stop probing from a local RDMA port that seems not to be wired to the peer, after its first, second and later
# failures. A busy host can fail a probe of a good port, so the first pauses are short. Each attempt blocks both sidecars' other
# probes for seconds.
_UNWIRED_SECONDS = (5.0, 20.0, 300.0)


@dataclass(slots=True)
class _Pairing:
    peer_port: str
    present_at: float
    rates: list[float] = field(default_factory=list)


@dataclass(slots=True)
class _Peer:
    incarnation: str = ""
    ports: Collection[str] = ()
    pairings: dict[str, _Pairing] = field(default_factory=dict)
    unwired_until: dict[str, float] = field(default_factory=dict)
    num_failures: dict[str, int] = field(default_factory=dict)


class Pairings:
    """Learns from probes and transfers which of a peer's RDMA ports each local port reaches. Ports are given by name."""

    def __init__(self) -> None:
        self._peers = BoundedDict[str, _Peer](_MAX_PEERS)

    def record(self, peer: str, port: str, peer_port: str, now: float, rate: float = 0.0) -> None:
        """Record that the local NIC ``port`` has exchanged data with the peer's ``peer_port``.

        ``rate`` is the bytes per second that a bandwidth probe measured, or 0 for other traffic.
        """
        known = self._peers.touch(peer, _Peer)
        pairing = known.pairings.get(port)
        if pairing is None or pairing.peer_port != peer_port:
            pairing = known.pairings[port] = _Pairing(peer_port, now)
        if rate:
            pairing.rates = [*pairing.rates[1 - _MAX_RATES :], rate]
        known.unwired_until.pop(port, None)
        known.num_failures.pop(port, None)

    def set_incarnation(self, peer: str, incarnation: str) -> None:
        """Record the random ID of a peer's process (incarnation). If it has changed, forget which ports reach that peer.

        A new ID means that the peer has restarted, possibly with other settings or on another host.
        """
        known = self._peers.touch(peer, _Peer)
        if known.incarnation not in ("", incarnation):
            known = self._peers[peer] = _Peer()
        known.incarnation = incarnation

    def get_peer_port(self, peer: str, port: str) -> str | None:
        """Return the peer's RDMA port that the local ``port`` last reached.

        The result is "" if the peer did not report that port's name, and None if ``port`` has never reached the peer.
        """
        pairing = self._peers.touch(peer, _Peer).pairings.get(port)
        return pairing.peer_port if pairing else None

    def get_usual_rate(self, peer: str, port: str) -> float:
        """Return the median bytes per second of the latest probes from ``port`` to ``peer``, or infinity if there are too few."""
        pairing = self._peers.touch(peer, _Peer).pairings.get(port)
        return median_high(pairing.rates) if pairing and len(pairing.rates) >= _MIN_RATES else math.inf

    def list_rails(self, peer: str, ports: Sequence[str], peer_ports: Collection[str] | None, now: float) -> list[str]:
        """Return the local RDMA ports from which to probe a peer.

        A port that used to reach the peer stays in the result for a while after it or the peer's port goes down, so that a probe
        reports the outage.

        ``peer_ports`` has the peer's RDMA ports, or is None if its release is too old to list them.
        """
        known = self._peers.touch(peer, _Peer)
        if set(peer_ports or ()) != set(known.ports):
            known.ports = peer_ports or ()
            known.unwired_until.clear()
            known.num_failures.clear()
        for port, pairing in list(known.pairings.items()):
            if port in ports and (peer_ports is None or pairing.peer_port in peer_ports):
                pairing.present_at = now
            elif now - pairing.present_at > _REMOVED_SECONDS:
                del known.pairings[port]
        candidates = ports if peer_ports is None or peer_ports else ()
        return list(dict.fromkeys([*known.pairings, *(port for port in candidates if known.unwired_until.get(port, now) <= now)]))

    def select_faults(self, peer: str, failures: Iterable[Probe], now: float) -> list[Probe]:
        """Return the failed probes that indicate a network fault, rather than a port that is not wired to ``peer``.

        All ``failures`` come from local RDMA ports that have never reached the peer. They are all faults if no other port reaches
        it either. A failure is also a fault if the peer has a port with the local port's name, and no local port reaches that
        one. The remaining ports are probably not wired to the peer, and are not probed for a while.
        """
        known = self._peers.touch(peer, _Peer)
        reached = {each.peer_port for each in known.pairings.values()}
        faults = []
        for probe in failures:
            if probe.rail in known.ports and probe.rail not in reached:
                faults.append(replace(probe, peer_rail=probe.rail))
            elif reached:
                num_earlier = known.num_failures.get(probe.rail, 0)
                known.num_failures[probe.rail] = num_earlier + 1
                known.unwired_until[probe.rail] = now + _UNWIRED_SECONDS[min(num_earlier, len(_UNWIRED_SECONDS) - 1)]
            else:
                faults.append(probe)
        return faults
