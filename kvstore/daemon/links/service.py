"""LinkService: runs the routers' probe orders, applies their steering, and keeps recent observations for all of them to read."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from typing import TypeVar

from kvferry.clock import SystemClock
from kvferry.common import logs
from kvferry.common.protocol.links import MAX_ORDERS, AvoidedRail, LinkReport, Probe, ProbeOrder, ReportLinks, SentTransfer
from kvferry.common.values import name_list
from kvferry.common.waiting import wait_for_event
from kvferry.config import DaemonConfig
from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError
from kvferry.handoff import HandoffReport
from kvferry.kvstore.daemon.links.prober import Prober, describe_error
from kvferry.kvstore.daemon.links.schedule import ProbeSchedule
from kvferry.kvstore.daemon.pools.memory import PoolMemory
from kvferry.proto.codec import links, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.transfer.transport import TrafficClass
from kvferry.transfer.transports.tcp_rails import TcpRails
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.selection import rank_route
from kvferry.types import is_probe

__all__ = ["LinkService"]

log = logging.getLogger(__name__)

T = TypeVar("T", Probe, SentTransfer)

_MAX_PROBES, _MAX_TRANSFERS = 256, 32
_MAX_AGE_SECONDS = 300.0
_MAX_LEASE_SECONDS = 600.0
_IDLE_CHANNEL_SECONDS = 120.0
_CHECK_SECONDS = 1.0
_NETWORK_ERRORS = (PeerUnavailableError, DeadlineExceededError)


class LinkService:
    """Does nothing until a router polls it, and stops when the leases of the last poll expire. Event loop only."""

    def __init__(self, config: DaemonConfig) -> None:
        self.tcp_rails = TcpRails(name_list(config.data_from))
        self.memories: list[PoolMemory] = []
        self._schedule = ProbeSchedule(config.node)
        self._polled = asyncio.Event()
        self._cursor = 0
        self._probes: deque[tuple[int, float, Probe]] = deque(maxlen=_MAX_PROBES)
        self._transfers: deque[tuple[int, float, SentTransfer]] = deque(maxlen=_MAX_TRANSFERS)
        self._leases: dict[AvoidedRail, float] = {}
        self._avoided: set[AvoidedRail] = set()

    def build_handlers(self, prober: Prober) -> rpc.Handlers:
        return [
            (links.REPORT_LINKS, self._report),
            (links.OPEN_PROBE, prober.open_probe),
            (links.CLOSE_PROBE, prober.close_probe),
        ]

    def list_ports(self) -> tuple[Port, ...]:
        """Return the RDMA ports that transfers prefer. A slower management port would look like a fault."""
        ports = self.memories[0].ports
        tiers = {port: min(rank_route(port, gid, None, ()) for gid in port.gids) for port in ports if port.gids}
        return tuple(port for port, tier in tiers.items() if tier == min(tiers.values()))

    def observe(self, traffic: TrafficClass, report: HandoffReport, error: KvferryError | None) -> None:
        """Keep a transfer's outcome, unless it is a background copy, which waits for all other traffic."""
        failed = isinstance(error, _NETWORK_ERRORS)
        if failed or not (error or traffic is TrafficClass.BACKGROUND or is_probe(report.request)):
            sent = SentTransfer(report.target.node, report.path.value, report.bytes, report.transfer_seconds, failed)
            self._append(self._transfers, sent)

    async def run(self, prober: Prober) -> None:
        """Probe one rail at a time until cancelled."""
        channels = Channels(SystemClock(), _IDLE_CHANNEL_SECONDS)
        try:
            while True:
                self._polled.clear()
                self._steer()
                await channels.close_idle(())
                if due := self._schedule.list_due(time.monotonic()):
                    await self._carry_out(due[0], prober, channels)
                    continue
                await wait_for_event(self._polled, _CHECK_SECONDS if self._schedule or self._leases else _IDLE_CHANNEL_SECONDS)
        finally:
            await channels.close()

    async def _carry_out(self, order: ProbeOrder, prober: Prober, channels: Channels) -> None:
        try:
            async for probe in prober.probe(order, channels.to(order.control)):
                self._append(self._probes, probe)
        except KvferryError as error:
            probe = Probe(order.peer, "", error=describe_error(error), unreachable=isinstance(error, _NETWORK_ERRORS))
            self._append(self._probes, probe)
        except Exception:  # Monitoring must not end the sidecar.
            log.exception("internal error in a link probe: %s", logs.shown(peer=order.peer))
        self._schedule.mark_done(order, time.monotonic())
        await asyncio.sleep(_CHECK_SECONDS / 20)  # An order that fails at once must not spin.

    async def _report(self, request: ReportLinks, _: rpc.Call) -> LinkReport:
        now = time.monotonic()
        self._schedule.add(
            (replace(each, lease_seconds=min(each.lease_seconds, _MAX_LEASE_SECONDS)) for each in request.orders), now
        )
        for rail in request.avoided_rails:
            if rail in self._leases or len(self._leases) < 2 * MAX_ORDERS:
                self._leases[rail] = now + min(request.avoid_seconds, _MAX_LEASE_SECONDS)
        if request.orders or request.avoided_rails:
            self._polled.set()
        probes, transfers = _list_after(self._probes, request.after, now), _list_after(self._transfers, request.after, now)
        return LinkReport(self._cursor, probes, transfers, self._schedule.count_pending(now))

    def _append(self, entries: deque[tuple[int, float, T]], observation: T) -> None:
        self._cursor += 1
        entries.append((self._cursor, time.monotonic(), observation))

    def _steer(self) -> None:
        """Apply the current leases. This repeats while there are any, so that it also reaches new pools."""
        self._leases = {rail: until for rail, until in self._leases.items() if until > time.monotonic()}
        before, self._avoided = self._avoided, set(self._leases)
        for each in self._avoided - before:
            log.warning("avoiding a degraded rail: %s", logs.shown(rail=each.rail, peer=each.peer or None))
        for each in before - self._avoided:
            log.info("readmitting a rail: %s", logs.shown(rail=each.rail, peer=each.peer or None))
        self.tcp_rails.avoid(self._avoided)
        for peer in {each.peer for each in before | self._avoided}:
            for adapters in (memory.adapters for memory in self.memories if memory.ports):
                adapters.avoid([each.rail for each in self._avoided if each.peer == peer], peer)


def _list_after(entries: Iterable[tuple[int, float, T]], after: int, now: float) -> tuple[T, ...]:
    return tuple(
        replace(each, age_seconds=now - at) for cursor, at, each in entries if cursor > after and now - at < _MAX_AGE_SECONDS
    )
