"""Sets up RDMA queue pairs for the kvferry contender as daemons do, but without the identity handshake."""

from __future__ import annotations

import os
import socket
from ipaddress import ip_address
from multiprocessing.connection import Connection

from kvferry.bench.transfer.contenders.base import Setup
from kvferry.bench.transfer.devices import RdmaPort
from kvferry.bench.transfer.memory import Region
from kvferry.transfer.native import Endpoint
from kvferry.transfer.native.verbs import VerbsLink, serve_verbs
from kvferry.transfer.protocol.wire import RailInfo
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.connection import Queue, sending_queue
from kvferry.transfer.verbs.served import ServedRail


class Rails:
    """One side's RDMA rails, with ``memory`` registered on the port ``end``. The queue pairs live as long as this object."""

    def __init__(self, end: RdmaPort, memory: Region) -> None:
        self._adapters = Adapters([end.port])
        self._adapters.register(0, memory.array)
        self._resources: list[Queue | ServedRail] = []

    @staticmethod
    def of(setup: Setup) -> Rails | None:
        """Create the rails for ``setup``, or return None if its path is not rdma."""
        return None if setup.end is None else Rails(setup.end, setup.mine)

    def connect(self, link: VerbsLink, number: int, stream: socket.socket) -> int:
        """Add a rail to ``link`` and return the target's ID for the link. ``number`` is that ID, or 0 for the first rail."""
        channel = Connection(os.dup(stream.fileno()))
        with self._adapters.toward(ip_address(stream.getpeername()[0])) as route:
            queue = sending_queue(route.adapter)
            self._resources.append(queue)
            channel.send((number, queue.address(route.gid)))
            info: RailInfo
            number, info = channel.recv()
            queue.connect(info.queue, route.gid)
            link.set_limits(route.adapter.port.settings.max_rail_bytes, route.adapter.port.settings.chain_length)
            link.add_rail(stream.fileno(), queue.qp, [region.mr.lkey for region in route.regions if region], info.mailbox)
        return int(number)

    def serve(self, endpoint: Endpoint, stream: socket.socket) -> None:
        """Accept a rail from an initiator that is calling :meth:`connect`."""
        channel = Connection(os.dup(stream.fileno()))
        number: int
        queue: QueueAddress
        number, queue = channel.recv()
        with self._adapters.toward(ip_address(stream.getpeername()[0])) as route:
            rail = ServedRail(route, queue)
        self._resources.append(rail)
        number, _ = serve_verbs(endpoint, number, stream.fileno(), rail.pair, rail.regions, rail.mailbox, rail.key_policy)
        channel.send((number, rail.info()))  # The initiator sends nothing until it receives this.
