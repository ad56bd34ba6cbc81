"""Runs both ends of a network test (link probe) between two sidecars.

As the sender, it measures each RDMA port or TCP connection (rail) to a peer. As the receiver, it provides a scratch buffer for
the peer's test writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial

import grpc.aio

from kvferry.common.protocol.links import CloseProbe, PortActivity, Probe, ProbeGrant, ProbeOrder
from kvferry.common.refusals import Refusals
from kvferry.common.values import name_list
from kvferry.common.waiting import shield
from kvferry.config import DaemonConfig
from kvferry.control import Empty
from kvferry.errors import ConfigError, KvferryError, OverloadedError, StaleGrantError
from kvferry.handoff import DataEndpoint
from kvferry.kvstore.daemon.fabric import FabricMonitor
from kvferry.kvstore.daemon.handoff.data_port import DataPort
from kvferry.kvstore.daemon.links.measurement import Measurement, Scratch, measure
from kvferry.kvstore.daemon.links.pairings import Pairings
from kvferry.kvstore.daemon.links.port_activity import RECENT_SECONDS, ActivityReader, Carriers, find_interface
from kvferry.kvstore.daemon.links.starvation import Starvation, StarvationMeter
from kvferry.kvstore.daemon.threads import OwnThreads, in_own_thread
from kvferry.proto.codec import links, rpc
from kvferry.transfer.fabric.diagnosis import Signal
from kvferry.transfer.fabric.stalls import StallWatch
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.watcher import WATCHER
from kvferry.types import NodeAddress, Path

_RPC_SECONDS = 2.0
_GRANT_SECONDS = 6.0
# A peer that wants to probe this sidecar waits up to this long for another peer's probe to end. Two probes at once would each
# measure half of the port's bandwidth.
_TURN_SECONDS = 1.0
_MAX_TURNS = 4
_PAUSE_SECONDS = 0.05
_MAX_ERROR_CHARS = 200


def describe_error(error: KvferryError) -> str:
    return f"{error.what}: {error.why}".removesuffix(": ")[:_MAX_ERROR_CHARS]


@dataclass(frozen=True, slots=True)
class _Inbound:
    window: int
    read_starvation: Callable[[], Starvation]
    cleanup: contextlib.ExitStack


@dataclass(eq=False)
class Prober:
    """Sends and receives probes, the test transfers that measure the link between two sidecars.

    Probes never touch KV. They use a scratch buffer, which is allocated on first use. ``address``, ``endpoint`` and
    ``refusals`` are those of the sidecar's first pool.
    """

    config: DaemonConfig
    data_port: DataPort
    fabric: FabricMonitor
    list_ports: Callable[[], Sequence[Port]]
    _: KW_ONLY
    address: NodeAddress
    endpoint: DataEndpoint
    refusals: Refusals
    stalls: StallWatch

    def __post_init__(self) -> None:
        self.meter = StarvationMeter()
        self.pairings = Pairings()
        self._open_scratch = partial(Scratch, self.address, self.endpoint, refusals=self.refusals)
        self._threads = OwnThreads()
        self._allocation: asyncio.Future[Scratch] | None = None
        self._turn = asyncio.Lock()
        self._inbound: _Inbound | None = None
        self._inbound_activity = ActivityReader(is_sender=False)
        self._outbound_activity = ActivityReader(is_sender=True)
        self._carriers = Carriers()
        # The local IP addresses that earlier incoming and outgoing probes used. A probe that cannot connect has no address of its
        # own, so these tell which network interface to report on.
        self._inbound_address = ""
        self._outbound_addresses: dict[str, str] = {}

    async def probe(self, order: ProbeOrder, channel: grpc.aio.Channel) -> AsyncIterator[Probe]:
        """Probe a peer over the transport that hand-offs would use, and yield a result for each local port or address.

        Raises KvferryError if the peer does not accept the probe.
        """
        scratch = await self._get_scratch()
        grant = await self._request_grant(order, channel)
        is_used = False
        self.pairings.set_incarnation(order.peer, grant.target.incarnation)
        for path, rails in self._list_routes(scratch, grant, order):
            has_worked = False
            unpaired = []
            for rail in rails:
                if is_used:
                    grant = await self._request_grant(order, channel)
                with self.meter.watch():
                    probe, nbytes = await self._probe_rail(scratch, order.peer, channel, grant, (path, rail))
                is_used = True
                has_worked |= not probe.error
                if path is Path.RDMA and self.pairings.get_peer_port(order.peer, rail) is None:
                    unpaired.append(probe)
                # A failed shared-memory probe is not reported, because pods on one host usually cannot share memory.
                elif path is not Path.SHM or not probe.error:
                    yield probe
                max_rate = self.config.max_send_rate
                await asyncio.sleep(max(_PAUSE_SECONDS, nbytes / max_rate if max_rate else 0))
            for probe in self.pairings.select_faults(order.peer, unpaired, time.monotonic()):
                yield probe
            if has_worked:
                return
        if not is_used:
            await rpc.call(channel, links.CLOSE_PROBE, CloseProbe(grant.window, "", "", 0), _RPC_SECONDS, order.peer)
            raise ConfigError("--path allows no such rail to this peer")

    async def open_probe(self, _: Empty, __: rpc.Call) -> ProbeGrant:
        scratch = await self._get_scratch()
        try:
            async with asyncio.timeout(_TURN_SECONDS):
                await self._turn.acquire()
        except TimeoutError:
            raise OverloadedError("another peer is probing this sidecar", hint="Retry.") from None
        ports = scratch.regions.adapters.ports
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self._turn.release)
            await in_own_thread(partial(self._inbound_activity.start, ports))
            read_starvation = cleanup.enter_context(self.meter.watch())
            window = scratch.open_window()
            cleanup.callback(scratch.regions.endpoint.close_window, window)
            expiry = asyncio.get_running_loop().call_later(_GRANT_SECONDS, self._end_inbound)
            cleanup.callback(expiry.cancel)
            self._inbound = _Inbound(window, read_starvation, cleanup.pop_all())
        return ProbeGrant(scratch.identity.address, scratch.endpoint, window, bool(ports), tuple(map(str, ports)))

    async def close_probe(self, request: CloseProbe, _: rpc.Call) -> PortActivity:
        if (inbound := self._inbound) is None or inbound.window != request.window:
            raise StaleGrantError("the probe is unknown or has expired")
        self._inbound = None
        with inbound.cleanup:
            starvation = inbound.read_starvation()
            port = find_interface(self._inbound_address) if request.path == Path.TCP.value else request.rail
            activity = await in_own_thread(partial(self._inbound_activity.finish, port, received=request.bytes))
        counters = self._read_counters(request.path, port) | Counter(activity.counters)
        return replace(
            activity, counters=dict(counters), cpu_wait_fraction=starvation.total if request.bytes else starvation.stalled
        )

    async def close(self) -> None:
        """Free the scratch buffer. Stop the RPC server and cancel :meth:`probe` first."""
        if self._allocation is not None:
            await asyncio.to_thread(self._threads.is_quiet, _GRANT_SECONDS)
            await asyncio.wait([self._allocation])
            if self._allocation.exception() is None:
                self._end_inbound()
                await asyncio.to_thread(self._allocation.result().close)

    async def _get_scratch(self) -> Scratch:
        if self._allocation is None or (self._allocation.done() and self._allocation.exception()):
            self._allocation = in_own_thread(partial(self._create_scratch, self.list_ports()))
        scratch = await shield(self._allocation)
        self.data_port.services[scratch.identity.address.node] = partial(self._serve, scratch)
        return scratch

    def _create_scratch(self, ports: Sequence[Port]) -> Scratch:
        scratch = self._open_scratch(ports)
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(scratch.close)
            if Path.RDMA in self.config.path.paths:
                WATCHER.follow(scratch.regions.adapters, self.config.rdma)
            cleanup.pop_all()
        return scratch

    def _serve(self, scratch: Scratch, sock: socket.socket, _: object) -> None:
        """Serve a connection that a peer has opened to this sidecar's data port to test the network path.

        The last argument is a callback for counting refused connections. It is unused, because ``scratch.receiver`` counts them
        itself.
        """
        self._inbound_address = sock.getsockname()[0]
        scratch.receiver.serve(sock)

    def _end_inbound(self) -> None:
        if (inbound := self._inbound) is not None:
            self._inbound = None
            inbound.cleanup.close()

    async def _request_grant(self, order: ProbeOrder, channel: grpc.aio.Channel) -> ProbeGrant:
        request = partial(rpc.call, channel, links.OPEN_PROBE, Empty(), _TURN_SECONDS + _RPC_SECONDS, order.peer)
        for _ in range(_MAX_TURNS - 1):
            with suppress(OverloadedError):
                return await request()
        return await request()

    def _list_routes(self, scratch: Scratch, peer: ProbeGrant, order: ProbeOrder) -> list[tuple[Path, list[str]]]:
        ports = [str(port) for port in self.list_ports() if _select_port(scratch, str(port))]
        ports += [rail for rail in map(str, scratch.regions.adapters.ports) if self.pairings.get_peer_port(order.peer, rail)]
        peer_ports = None if peer.has_rdma and not peer.ports else peer.ports
        rails = {
            Path.SHM: [""] if peer.endpoint.host == scratch.endpoint.host else [],
            Path.RDMA: self.pairings.list_rails(order.peer, ports, peer_ports, time.monotonic()),
            Path.TCP: list(name_list(self.config.data_from)) or [""],
        }
        return [(path, [rail for rail in rails[path] if order.rail in ("", rail)]) for path in self.config.path.paths]

    async def _probe_rail(
        self, scratch: Scratch, peer: str, channel: grpc.aio.Channel, grant: ProbeGrant, route: tuple[Path, str]
    ) -> tuple[Probe, int]:
        """Probe a peer from one RDMA port or source address, and return the result and the number of bytes sent."""
        path, rail = route
        usual_rate = self.pairings.get_usual_rate(peer, rail)

        def run() -> tuple[Measurement, str, PortActivity]:
            ports = _select_port(scratch, rail)
            self._outbound_activity.start(ports)
            if path is Path.RDMA and not ports:
                result = Measurement(error=ConfigError(f"{rail} is down or has been removed"))
            elif path is Path.RDMA and not grant.has_rdma:
                result = Measurement(error=ConfigError("the peer's RDMA ports are down or have been removed"))
            else:
                result = measure(scratch, grant, path, rail, self.meter, usual_rate)
            address = self._outbound_addresses[rail] = result.local_address or self._outbound_addresses.get(rail, rail)
            port = find_interface(address) if path is Path.TCP else rail
            return result, port, self._outbound_activity.finish(port, sent=result.bytes, timed_rates=result.port_rates)

        result, port, local = await asyncio.get_running_loop().run_in_executor(self._threads, run)
        if path is Path.RDMA and (result.peer_rail or not result.error):
            self.pairings.record(peer, rail, result.peer_rail, time.monotonic(), result.bytes_per_second)
        elif path is Path.RDMA:
            result.peer_rail = self.pairings.get_peer_port(peer, rail) or ""
        elif path is Path.TCP and result.error:
            self.stalls.suspect(grant.endpoint.tcp)
        closing = CloseProbe(grant.window, path.value, result.peer_rail, result.bytes)
        remote = await rpc.call(channel, links.CLOSE_PROBE, closing, _RPC_SECONDS, peer)
        # A probe that failed because its port is down is a real fault, even if the host was also short of CPU.
        is_port_down = isinstance(result.error, ConfigError)
        counters = self._read_counters(path.value, port) | Counter(local.counters)
        counters += Counter(remote.counters)
        counters += {signal.value: count for signal, count in result.counters.items()}
        probe = Probe(
            peer,
            path.value,
            rail,
            result.peer_rail,
            result.bytes_per_second,
            result.latency_seconds,
            max(local.cross_bytes_per_second, remote.cross_bytes_per_second),
            dict(counters),
            describe_error(result.error) if result.error else "",
            cpu_wait_fraction=0.0 if is_port_down else max(result.cpu_wait_fraction, remote.cpu_wait_fraction),
            sender_load=local.load,
            receiver_load=remote.load,
        )
        return probe, result.bytes

    def _read_counters(self, path: str, port: str) -> Counter[str]:
        if path == Path.TCP.value:
            return +Counter({Signal.CARRIER_CHANGES.value: self._carriers.count_changes(port, time.monotonic())})
        deltas = self.fabric.get_deltas(RECENT_SECONDS, port=port) if port else {}
        return Counter({signal.value: count for signal, count in deltas.items() if signal is not Signal.THROTTLED_MICROSECONDS})


def _select_port(scratch: Scratch, name: str) -> list[Port]:
    return [port for port in scratch.regions.adapters.ports if str(port) == name]
