"""Serves LinkService, through which routers monitor this sidecar's network links.

It runs the probes that routers request, keeps KV off the ports that they report as degraded, and keeps recent results for all
routers to read.
"""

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
from kvferry.common.supervisor import report_failure, restarting
from kvferry.common.values import name_list
from kvferry.common.waiting import wait_for_event
from kvferry.config import DaemonConfig
from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError
from kvferry.handoff import HandoffReport
from kvferry.kvstore.daemon.identity import find_sidecar
from kvferry.kvstore.daemon.links.pairings import Pairings
from kvferry.kvstore.daemon.links.prober import Prober, describe_error
from kvferry.kvstore.daemon.links.schedule import SEVERE_RATIO, ProbeSchedule
from kvferry.kvstore.daemon.links.traffic import SAMPLE_SECONDS, Totals, TrafficWatch
from kvferry.kvstore.daemon.pools.memory import PoolMemory
from kvferry.proto.codec import links, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.transfer.transport import TrafficClass
from kvferry.transfer.transports.tcp_rails import TcpRails
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.selection import rank_route
from kvferry.types import Path

log = logging.getLogger(__name__)

T = TypeVar("T", Probe, SentTransfer)

_MAX_PROBES = 256
_MAX_TRANSFERS = 32
_MAX_AGE_SECONDS = 300.0
_MAX_LEASE_SECONDS = 600.0
_IDLE_CHANNEL_SECONDS = 120.0
_CHECK_SECONDS = 1.0
_NETWORK_ERRORS = (PeerUnavailableError, DeadlineExceededError)


class LinkService:
    """Probes this sidecar's network links for the routers, and keeps KV off the ports that they report as degraded.

    Routers send these instructions with each poll. The instructions expire, so the work stops if no router polls any more. Use
    this class only on the event loop's thread.
    """

    def __init__(self, config: DaemonConfig) -> None:
        self.tcp_rails = TcpRails(name_list(config.data_from))
        self.memories: list[PoolMemory] = []
        self._schedule = ProbeSchedule(config.node)
        self._traffic = TrafficWatch()
        self._port_names: set[str] = set()
        self._has_work = asyncio.Event()
        self._has_orders = asyncio.Event()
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
        """Return the RDMA ports to probe, which are those that transfers prefer.

        A slower management port is left out, because its probes would look like a fault.
        """
        ports = self.memories[0].ports
        tiers = {port: min(rank_route(port, gid, None, ()) for gid in port.gids) for port in ports if port.gids}
        return tuple(port for port, tier in tiers.items() if tier == min(tiers.values()))

    def observe(self, traffic: TrafficClass, report: HandoffReport, error: KvferryError | None) -> None:
        """Record a transfer's speed or network failure for the routers.

        The speed of a background copy is left out: it yields to all other traffic, and so says nothing about the link.
        """
        failed = isinstance(error, _NETWORK_ERRORS)
        if failed or not (error or traffic is TrafficClass.BACKGROUND):
            sent = SentTransfer(report.target.node, report.path.value, report.bytes, report.transfer_seconds, failed)
            self._append(self._transfers, sent)
        if failed and self._schedule.trigger(find_sidecar(report.target.node), "", 0.0):
            self._has_work.set()

    async def run(self, prober: Prober) -> None:
        """Run the link probes that routers request or slow transfers trigger, one at a time, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            _ = tasks.create_task(self._watch_traffic(prober.pairings))
            await self._run_orders(prober)

    @restarting("traffic sampling")
    async def _watch_traffic(self, pairings: Pairings) -> None:
        while True:
            await self._has_orders.wait()
            self._sample_traffic(pairings)
            await asyncio.sleep(SAMPLE_SECONDS)
            if not self._schedule:
                self._has_orders.clear()
                self._traffic = TrafficWatch()

    def _sample_traffic(self, pairings: Pairings) -> None:
        """Schedule probes of the RDMA ports that have gone down, or whose transfers have failed or slowed down."""
        now = time.monotonic()
        uses = [memory.adapters.uses for memory in self.memories]
        slow = self._traffic.sample([Totals(each.traffic(), each.failures()) for each in uses], now)
        for route in self._traffic.list_recent():
            if pairings.get_peer_port(route.peer, route.rail) is None:
                pairings.record(route.peer, route.rail, route.peer_rail, now)
        port_names = set(map(str, self.memories[0].ports))
        for port in self._port_names - port_names:
            slow |= {(peer, port, ""): 0.0 for peer in self._schedule.list_peers()}
        self._port_names = port_names
        for (peer, rail, _), ratio in slow.items():
            if self._schedule.trigger(peer, rail, ratio):
                self._has_work.set()
            # Transfers to this peer have failed or nearly stopped, so the link may need a probe. Routers assign probes, because
            # only they know how many sidecars already probe a peer, and none has assigned this one. Alert them by reporting a
            # failed transfer.
            elif ratio < SEVERE_RATIO:
                self._append(self._transfers, SentTransfer(peer, Path.RDMA.value, 0, 0.0, failed=True))

    @restarting("link probes")
    async def _run_orders(self, prober: Prober) -> None:
        channels = Channels(SystemClock(), _IDLE_CHANNEL_SECONDS)
        try:
            while True:
                self._has_work.clear()
                self._steer()
                await channels.close_idle(())
                if order := self._schedule.take_next(time.monotonic()):
                    await self._carry_out(order, prober, channels)
                    continue
                await wait_for_event(self._has_work, _CHECK_SECONDS if self._schedule or self._leases else _IDLE_CHANNEL_SECONDS)
        finally:
            await channels.close()

    async def _carry_out(self, order: ProbeOrder, prober: Prober, channels: Channels) -> None:
        with prober.meter.watch() as read_starvation:
            try:
                async for probe in prober.probe(order, channels.to(order.control)):
                    self._append(self._probes, probe)
            except KvferryError as error:
                probe = Probe(order.peer, "", error=describe_error(error), unreachable=isinstance(error, _NETWORK_ERRORS))
                self._append(self._probes, replace(probe, cpu_wait_fraction=read_starvation().total))
            except Exception as error:  # noqa: BLE001 - The order must still be marked as done.
                report_failure("link probes", error)
        self._schedule.mark_done(order, time.monotonic())
        await asyncio.sleep(_CHECK_SECONDS / 20)  # Pause, so that a probe that fails at once cannot cause a busy loop.

    async def _report(self, request: ReportLinks, _: rpc.Call) -> LinkReport:
        now = time.monotonic()
        self._schedule.add(
            (replace(each, lease_seconds=min(each.lease_seconds, _MAX_LEASE_SECONDS)) for each in request.orders), now
        )
        for rail in request.avoided_rails:
            if rail in self._leases or len(self._leases) < 2 * MAX_ORDERS:
                self._leases[rail] = now + min(request.avoid_seconds, _MAX_LEASE_SECONDS)
        if request.orders or request.avoided_rails:
            self._has_work.set()
            self._has_orders.set()
        probes = _list_after(self._probes, request.after, now)
        transfers = _list_after(self._transfers, request.after, now)
        traffic = () if request.skips_traffic else self._traffic.list_recent()
        return LinkReport(self._cursor, probes, transfers, self._schedule.count_pending(now), traffic)

    def _append(self, entries: deque[tuple[int, float, T]], observation: T) -> None:
        self._cursor += 1
        entries.append((self._cursor, time.monotonic(), observation))

    def _steer(self) -> None:
        """Steer KV off the RDMA ports and TCP source addresses that routers have asked to avoid.

        It is called repeatedly, so that pools that were opened since a router's request also avoid them.
        """
        self._leases = {rail: until for rail, until in self._leases.items() if until > time.monotonic()}
        before = self._avoided
        self._avoided = set(self._leases)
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
