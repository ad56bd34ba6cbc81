"""An initiator made by hand: after its greeting it owns a connected queue pair, the connection, and a mailbox to write to."""

from __future__ import annotations

import socket
import struct
from ipaddress import ip_address
from typing import Any

import numpy as np

from kvferry.handoff import Grant
from kvferry.transfer.native.verbs import VerbsLink, connect_verbs
from kvferry.transfer.protocol.sockets import receive_into
from kvferry.transfer.protocol.wire import Welcome
from kvferry.transfer.verbs import constants
from kvferry.transfer.verbs.connection import SEND_DEPTH, Adapter, Queue
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.faults import WorkStatus
from kvferry.transfer.verbs.gid import choose_gid
from kvferry.types import Path
from tests.rdma.posting import end_of, move
from tests.transfer.devices import ADDRESS
from tests.transfer.hand_made import COMMAND, MAGIC, Writer
from tests.transfer.native.native_rig import sealed
from tests.transfer.transports.target_rig import PATIENCE, Target

# commands
WRITE = 1
SCOPE = 6
CLOSED = 4  # an answer
SLOT_BYTES = 128
ANSWER = struct.Struct("<IBBHQIIQ")
RANGE = np.dtype([("offset", "<u8"), ("length", "<u8"), ("address", "<u8"), ("key", "<u4"), ("readable", "<u4")])


class RawPeer(Writer):
    """Say and write anything, or use ``link``, which does it right. ``beside``: whose link this is one more rail of."""

    def __init__(self, target: Target, port: Port, beside: RawPeer | None = None) -> None:
        super().__init__(target, Path.TCP)
        self.token = beside.token if beside else self.token
        gid = choose_gid(port, ip_address(ADDRESS))
        self.adapter = Adapter(port)
        self.queue = Queue(self.adapter, SEND_DEPTH, 1)
        self.base = self.arena.bytes.ctypes.data
        self.memory = self.adapter.register(self.base, self.arena.bytes.nbytes, readable=False)
        self.say(self.hello(path=Path.RDMA, stream=int(beside is not None), queue=self.queue.address(gid)))
        welcome = self.answer()
        assert isinstance(welcome, Welcome)
        assert welcome.rail is not None
        self.rail = welcome.rail
        self.queue.connect(self.rail.queue, gid)

    @property
    def link(self) -> VerbsLink:
        if not isinstance(self._link, VerbsLink):
            self._link = connect_verbs(self.regions.endpoint)
            self.join(self._link)
        return self._link

    def join(self, link: VerbsLink) -> None:
        """Be a rail of ``link``."""
        link.add_rail(self.sock.fileno(), self.queue.qp, [self.memory.lkey], self.rail.mailbox)

    def ask(self, window: int, epoch: int, region: int = 0, op: int = 0) -> None:
        """For the keys of a window."""
        self.sock.sendall(sealed(COMMAND.pack(MAGIC, SCOPE, 0, 0, op, 0, 0, window, epoch, region, bytes(16), 0, 0, 0)))

    def heard(self) -> tuple[int, Any]:
        """Status and ranges of the next answer."""
        head = bytearray(ANSWER.size)
        receive_into(self.sock, [memoryview(head)], PATIENCE)
        _, kind, status, _, _, _, _, nbytes = ANSWER.unpack(head)
        if kind == CLOSED:
            return self.heard()
        body = bytearray(nbytes)
        digest = bytearray(8)
        receive_into(self.sock, [memoryview(body), memoryview(digest)] if nbytes else [], PATIENCE)
        return status, np.frombuffer(body, RANGE)

    def keys(self, grant: Grant) -> Any:
        self.ask(grant.grant, grant.epoch)
        status, ranges = self.heard()
        assert status == 0
        return ranges

    def put_at(self, address: int, key: int, size: int = 8) -> WorkStatus:
        """Write the first bytes of our arena anywhere."""
        return move(self.queue, "RDMA_WRITE", self.base, size, self.memory, address, key)

    def tell(self, slot: int, command: bytes) -> WorkStatus:
        """Write ``command`` into a slot of our mailbox, and say that ``slot`` has one."""
        verbs = self.adapter.verbs
        address, key, slots = self.rail.mailbox
        place = self.arena.bytes[-len(command) :]
        place[:] = np.frombuffer(command, np.uint8)
        with (
            verbs.SGE(place.ctypes.data, len(command), self.memory.lkey) as extent,
            verbs.SendWR(
                opcode=constants.IBV_WR_RDMA_WRITE_WITH_IMM, num_sge=1, imm_data=socket.htonl(slot), sg=[extent]
            ) as request,
        ):
            request.set_wr_rdma(key, address + slot % slots * SLOT_BYTES)
            return end_of(self.queue, request)

    def is_cut_off(self) -> bool:
        try:
            return not self.sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except ConnectionError:
            return True

    def close(self) -> None:
        super().close()
        self.adapter.close()
