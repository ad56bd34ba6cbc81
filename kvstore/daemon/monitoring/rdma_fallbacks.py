"""Notices that a sidecar does not use RDMA although it should, and sends over the much slower TCP or not at all."""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvferry.clock import Clock
from kvferry.common.bounded import BoundedDict
from kvferry.config import PathPolicy
from kvferry.handoff import HandoffReport
from kvferry.node import RDMA_REQUIRED
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.efa import EFA_ADVICE, EFA_CAUSE
from kvferry.types import Path

_REMEMBER_SECONDS = 600.0
_MAX_PEERS = 1024
_ADVICE = "Test the link with `kvferry doctor --listen 0.0.0.0:7900` there and `kvferry doctor --peer HOST:7900` here."


class RdmaFallbacks:
    """Tracks why KV goes over TCP instead of RDMA.

    ``expected`` are the RDMA ports that were active at start-up. Nothing is reported unless ``policy`` prefers RDMA to TCP,
    or allows no TCP.
    """

    def __init__(self, policy: PathPolicy, expected: Sequence[Port], clock: Clock) -> None:
        network_paths = [path for path in policy.paths if path in (Path.RDMA, Path.TCP)]
        self._is_enabled = network_paths == [Path.RDMA, Path.TCP]
        self._is_required = network_paths == [Path.RDMA]
        self._is_awaited = policy.paths == (Path.RDMA,)
        self._port = expected[0] if expected else None
        self._is_expected = bool(expected) or policy.paths[0] is Path.RDMA
        self._clock = clock
        # The peers' pools to which the latest transfer fell back to TCP, each with the time and the cause, oldest first.
        self._peers = BoundedDict[str, tuple[float, str]](_MAX_PEERS)
        self._tcp_handoff_at = -math.inf

    def observe(self, report: HandoffReport, *, is_handoff: bool = True) -> None:
        """Record whether a completed transfer fell back to TCP. One that did not clears the warning about its peer."""
        if is_handoff and report.path is Path.TCP:
            self._tcp_handoff_at = self._clock.now()
        elif report.path is Path.NIXL:
            self._tcp_handoff_at = -math.inf
        self._peers.pop(report.target.node, None)
        if self._is_enabled and report.path is Path.TCP:
            self._peers[report.target.node] = self._clock.now(), report.detail

    def is_waiting(self, *, has_ports: bool) -> bool:
        """Return whether --path allows only RDMA and no RDMA port has come up yet, in which case the sidecar is not ready."""
        self._is_awaited &= not has_ports
        return self._is_awaited

    def explain(self, *, has_ports: bool, cause: str = "") -> str:
        """Return why KV is not sent over RDMA, or "" if nothing is wrong.

        Args:
            has_ports: Whether every pool of the sidecar has an RDMA port in use.
            cause: Why a pool has no RDMA port, if the host has ever had one.
        """
        self._is_expected |= has_ports
        if self._is_required and self._is_expected and not has_ports:
            advice = f"Allow tcp in --path. {EFA_ADVICE}" if cause == EFA_CAUSE else "Run `kvferry doctor` for details."
            return f"{RDMA_REQUIRED}{cause or 'this host has no RDMA device'}. {advice}"
        if not self._is_enabled:
            return ""
        since = self._clock.now() - _REMEMBER_SECONDS
        peer = min((peer for peer, (at, _) in self._peers.items() if at > since), default="")
        if has_ports:
            if not peer:
                return ""
            detail = self._peers[peer][1].removeprefix("RDMA unavailable: ").rstrip(".")
            return f"{peer} was not reachable over RDMA{detail and ': '}{detail}. {_ADVICE}"
        # Only hand-offs can take NIXL, so a warning about the store's transfers could never be cleared.
        if cause == EFA_CAUSE:
            return f"{cause}. {EFA_ADVICE}" if self._is_expected or self._tcp_handoff_at > since else ""
        # Many hosts have an RDMA port without a cable. Report that only if RDMA was expected, or KV has recently gone over TCP.
        if cause:
            return f"{cause}. Run `kvferry doctor` for details." if self._is_expected or peer else ""
        if self._port is not None:
            return f"{self._port} is active, but RDMA could not be set up. The sidecar's log and `kvferry doctor` say why."
        return "this host has no RDMA device. Run `kvferry doctor` for details." if self._is_expected else ""
