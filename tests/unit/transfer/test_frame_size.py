"""Frames follow the link's rate, within bounds, without changing priorities or aborts."""

from collections import deque

import pytest

from kvferry.clock import ManualClock
from kvferry.errors import CancelledByCallerError
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import FUSED, DType, Layout
from kvferry.transfer.credit import Credit
from kvferry.transfer.link import Link
from kvferry.transfer.native import Status
from kvferry.transfer.plan import Plans
from kvferry.transfer.transport import Completion, TrafficClass
from kvferry.types import NodeAddress, Path

MIB = 1 << 20
LAYOUT = Layout(80, 2, 1, 128, DType.BFLOAT16, block_tokens=256, blocks=1024, order=FUSED)
NODE = NodeAddress("node", "0")


class Wire:
    """A link over a transport that completes one batch per poll, at ``rate`` bytes per second."""

    detail, ended = "", False

    def __init__(self, rate):
        self.rate, self.clock, self.credit = rate, ManualClock(), Credit(64 * MIB)
        self.queued, self.cancelled = deque(), set()
        self.link = Link(self, NODE, NODE, Path.RDMA, LAYOUT, self.clock, self.credit, lambda link: None)

    def send(self, traffic=TrafficClass.HANDOFF):
        grant = Grant(1, 1, "r", tuple(range(1024)), 1024 * 256, 0)
        ticket = Ticket(grant, NODE, DataEndpoint("", "", ""), LAYOUT, Fingerprint("m", "r", "f"))
        handoff = self.link.open(ticket, Plans(LAYOUT, grant.blocks, LAYOUT, grant.blocks), 1e6, traffic)
        handoff.ready(PagesReady(0, 80, 0, grant.tokens))
        return handoff

    def run(self):
        """Complete 16 frames, and return the sizes in MiB of those in flight."""
        for _ in range(16):
            self.link.turn(0)
        return [nbytes // MIB for _, nbytes in self.queued]

    def submit(self, batch):
        self.queued.append((batch, int(batch.lengths.sum()) * len(batch.local_steps)))
        return 1

    def poll(self, seconds):
        batch, nbytes = self.queued.popleft()
        self.clock.advance(nbytes / self.rate)
        return [Completion(batch.id, Status.OK, nbytes, 0.0)]

    def cancel(self, batch):
        self.cancelled.add(batch)

    def note(self, data):
        return True

    def wake(self):
        pass


@pytest.mark.parametrize(("rate", "in_flight"), [(1e9, [4] * 4), (9e9, [32] * 2), (34e9, [128] * 2), (100e9, [256] * 2)])
def test_frames_grow_and_shrink_with_the_rate(rate, in_flight):
    wire = Wire(rate)
    wire.send()
    wire.run()
    assert wire.run() == in_flight
    wire.rate = 1e9
    assert wire.run() == [4] * 4


def test_handoff_does_not_wait_for_large_frames_of_lower_classes():
    wire = Wire(34e9)
    wire.send(TrafficClass.STORE)
    wire.run()
    wire.send(TrafficClass.BACKGROUND)
    wire.send()
    assert [(batch.traffic.name, nbytes // MIB) for batch, nbytes in wire.queued] == [
        *[("STORE", 128)] * 2,
        ("BACKGROUND", 1),
        *[("HANDOFF", 128)] * 2,
    ]


def test_abort_cancels_large_frames_and_returns_their_credit():
    wire = Wire(34e9)
    handoff = wire.send()
    wire.run()
    future = handoff.abort(CancelledByCallerError("aborted"))
    assert wire.cancelled == {batch.id for batch, _ in wire.queued}
    wire.rate = 1e9
    while wire.queued:
        wire.link.turn(0)
    assert (future.done(), wire.credit.used) == (True, 0)
