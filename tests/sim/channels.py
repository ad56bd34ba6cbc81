"""The hand-off channels between simulated sidecars, for simulations in which hosts can be cut off from each other."""

from __future__ import annotations

import asyncio

from kvferry.kvstore.daemon.handoff import callers, peers
from tests.sim.control_net import TICK
from tests.sim.handoff.sockets import Socket
from tests.sim.loop import Life, current

_RETRANSMIT_SECONDS = 0.2
_MAX_RETRANSMISSIONS = 50


class TcpSocket(Socket):
    """Retransmits what the network loses, which delays all later data, and resets the connection if that never succeeds."""

    def __init__(self, net, process):
        super().__init__(net, process, is_local=False)
        self._process = process
        self._unsent = []

    def pair(self, process):
        self.peer = TcpSocket(self._net, process)
        self.peer.peer = self
        return self.peer

    def _transmit(self, data):
        self._unsent.append(data)
        if len(self._unsent) == 1:
            self._flush(0)

    def _flush(self, num_tries):
        net = self._net
        if not net.loses(self._process, self.peer._process):
            for data in self._unsent:
                self._last_arrival = max(self._last_arrival + TICK, net.loop.time() + net.latency())
                net.at(self._last_arrival, None, self.peer._arrive, data)
            self._unsent.clear()
        elif num_tries < _MAX_RETRANSMISSIONS:
            net.at(net.loop.time() + _RETRANSMIT_SECONDS, None, self._flush, num_tries + 1)
        else:
            self._arrive(b"")
            self.peer._arrive(b"")


class ChannelNet:
    """Connects sidecars to each other's data ports. It needs a ``SocketLoop``."""

    def __init__(self, net):
        self._net = net
        self._ports = {}

    def listen(self, process, port):
        """Accept connections for the ``services`` of ``port`` at its ``advertised`` address."""
        self._ports[port.advertised] = process, port

    def list_patches(self):
        return [(peers, "_open_socket", self._connect), (callers.Callers, "_shake_hands", _skip_handshake)]

    def _connect(self, located):
        target, _, address = located.partition("@")
        process, port = self._ports[address]
        serve = port.services.get(target)
        if serve is None or process.life is Life.DEAD:
            raise ConnectionRefusedError
        sock = TcpSocket(self._net, current())
        self._net.later(process, serve, sock.pair(process), lambda _: None)
        return sock, None


async def _skip_handshake(*_):
    await asyncio.sleep(0)
