"""What a target can do to a link of ours that writes to it: fail its batches, each within its deadline."""

from __future__ import annotations

import contextlib
import math
import socket
import time
from collections.abc import Iterator
from ipaddress import ip_address

import numpy as np
import pytest

from kvferry.native.status import Status, Verb
from kvferry.transfer import native
from kvferry.transfer.native.verbs import connect_verbs
from kvferry.transfer.verbs.connection import SEND_DEPTH, Adapter, Queue
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.gid import choose_gid
from tests.rdma.raw_peer import ANSWER, RANGE
from tests.transfer.devices import ADDRESS
from tests.transfer.hand_made import COMMAND, MAGIC
from tests.transfer.native.native_rig import sealed, with_digest
from tests.transfer.transports.target_rig import PATIENCE

ACK = 1
SCOPE = 3
CLOSED = 4
LANDED = 5
SIZE = 4096


class FalseTarget:
    """The far end of an honest link's only rail, whose device answers as it should."""

    def __init__(self, port: Port) -> None:
        self.memory = np.zeros(SIZE, np.uint8)
        self.endpoint = native.Endpoint()
        self.endpoint.register(self.memory)
        gid = choose_gid(port, ip_address(ADDRESS))
        self.adapter = Adapter(port)
        self.registered = self.adapter.register(self.memory.ctypes.data, SIZE, readable=False)
        self.near = Queue(self.adapter, SEND_DEPTH, 1)
        self.far = Queue(self.adapter, 1, 1)
        self.near.connect(self.far.address(gid), gid)
        self.far.connect(self.near.address(gid), gid)
        sock, self.sock = socket.socketpair()
        self.link = connect_verbs(self.endpoint)
        with sock:
            self.link.add_rail(sock.fileno(), self.near.qp, [self.registered.lkey], (0, 0, 1))

    def submit(self, window: int, seconds: float = math.inf, batch: int | None = None) -> None:
        place = np.zeros(1, np.int64)
        deadline = time.monotonic() + seconds
        taken = self.link.submit(batch or window, Verb.WRITE, 0, window, 1, bytes(16), 0, 0, place, place, place + 8, deadline)
        assert taken is Status.OK

    def asked(self) -> int:
        """For the keys of which window."""
        return int(COMMAND.unpack(self.sock.recv(COMMAND.size, socket.MSG_WAITALL))[7])

    def say(self, kind: int, window: int, *ranges: tuple[int, int, int, int, int]) -> None:
        body = np.array(list(ranges), RANGE).tobytes()
        head = sealed(ANSWER.pack(MAGIC, kind, 0, 0, window, 1, 0, len(body)))
        self.sock.sendall(head + with_digest(body) if body else head)

    def ended(self) -> Status:
        """How the oldest batch did."""
        until = time.monotonic() + PATIENCE
        while time.monotonic() < until:
            for _, status, _, _ in self.link.poll(1.0):
                return Status(status)
        raise AssertionError("a batch did not end")

    def close(self) -> None:
        self.link.end()
        self.endpoint.close()
        self.sock.close()
        self.adapter.close()


@pytest.fixture
def target(port: Port) -> Iterator[FalseTarget]:
    with contextlib.closing(FalseTarget(port)) as made:
        yield made


FAR = 2**64 - 1


@pytest.mark.parametrize(
    ("ranges", "status"),
    [
        ([], Status.OUTSIDE_WINDOW),
        ([(8, 8, 0, 0, 0), (4, 2, 0, 0, 0), (1, FAR, FAR, 0, 0)], Status.OUTSIDE_WINDOW),
        ([(0, FAR, FAR, 7, 0)] * 256, Status.STALE_WINDOW),
    ],
    ids=["none", "out of order", "huge, and all the same"],
)
def test_invalid_rkeys_from_the_target_fail_the_write_batch(
    target: FalseTarget, ranges: list[tuple[int, int, int, int, int]], status: Status
) -> None:
    target.submit(5)
    target.say(SCOPE, target.asked(), *ranges)
    assert target.ended() is status


def test_batch_fails_at_its_deadline_if_the_target_never_responds(target: FalseTarget) -> None:
    target.submit(5, 0.1)
    target.sock.sendall(sealed(ANSWER.pack(MAGIC, SCOPE, 0, 0, 5, 1, 0, 32)))  # and not its body
    assert target.ended() is Status.DEADLINE
    assert target.link.rails == 1


def test_rkeys_are_requested_once_although_a_batch_was_aborted_before_they_arrived(target: FalseTarget) -> None:
    """Asking twice would cost the link."""
    for _ in range(2):
        target.submit(5)
        target.link.cancel(5)
        assert target.ended() is Status.CANCELLED
    target.submit(5)
    assert target.asked() == 5
    with pytest.raises(BlockingIOError):
        target.sock.recv(1, socket.MSG_DONTWAIT)


def test_write_that_the_peer_already_received_succeeds_and_the_next_write_requests_its_own_rkeys(
    target: FalseTarget,
) -> None:
    target.submit(5)
    target.submit(5, batch=6)
    target.say(LANDED, target.asked())
    assert target.ended() is Status.OK
    target.say(SCOPE, target.asked())
    assert target.ended() is Status.OUTSIDE_WINDOW
    assert target.link.rails == 1


@pytest.mark.parametrize("kind", [ACK, SCOPE, LANDED, 99])
def test_unsolicited_response_closes_the_rdma_connection(target: FalseTarget, kind: int) -> None:
    target.say(CLOSED, 5)  # harmless: it may have crossed a question
    target.link.poll(0.0)
    assert target.link.rails == 1
    target.say(kind, 5)
    target.link.poll(1.0)
    assert target.link.rails == 0


def test_target_that_sends_too_many_rkeys_gets_its_connection_closed(target: FalseTarget) -> None:
    target.submit(5)
    target.say(SCOPE, target.asked(), *[(0, 1, 0, 0, 0)] * 2049)
    target.link.poll(1.0)
    assert target.link.rails == 0


def test_sender_closes_its_queue_pair_if_the_receiver_leaves_too_many_write_permissions_open(target: FalseTarget) -> None:
    for window in range(1, 4097):
        target.submit(window)
        target.say(SCOPE, target.asked())
        assert target.ended() is Status.OUTSIDE_WINDOW
    assert target.link.rails == 1
    target.submit(4097)
    target.link.poll(1.0)
    assert target.link.rails == 0
