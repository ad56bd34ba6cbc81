"""Frames follow the link's rate, within bounds, without changing priorities or aborts."""

from collections import deque
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.errors import CancelledByCallerError
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import CROSS_LAYER, FUSED, DType, Layout
from kvferry.transfer.native import Status
from kvferry.transfer.plan import Plans
from kvferry.transfer.send.credit import Credit
from kvferry.transfer.send.link import Link
from kvferry.transfer.send.session import FRAME_BYTES, Session
from kvferry.transfer.transport import Completion, TrafficClass
from kvferry.types import NodeAddress, Path
from tests.transfer.layouts import cells

MIB = 1 << 20
LAYOUT = Layout(80, 2, 1, 128, DType.BFLOAT16, block_tokens=256, blocks=1024, order=FUSED)
NODE = NodeAddress("node", "0")


class Wire:
    """A link over a transport that completes one batch per poll, at ``rate`` bytes per second."""

    detail = ""
    ended = False

    def __init__(self, rate):
        self.rate = rate
        self.clock = ManualClock()
        self.credit = Credit(64 * MIB)
        self.queued = deque()
        self.cancelled = set()
        self.submitted_at = {}
        self.link = Link(self, NODE, NODE, Path.RDMA, LAYOUT, self.clock, self.credit, lambda link: None)

    def send(self, traffic=TrafficClass.HANDOFF, namespace="", *, is_whole=False):
        grant = Grant(1, 1, "r", tuple(range(1024)), 1024 * 256, 0)
        ticket = Ticket(grant, NODE, DataEndpoint("", "", ""), LAYOUT, Fingerprint("m", "r", "f"))
        handoff = self.link.open(ticket, Plans(LAYOUT, grant.blocks, LAYOUT, grant.blocks), 1e6, traffic, namespace)
        handoff.send_all() if is_whole else handoff.ready(PagesReady(0, 80, 0, grant.tokens))
        return handoff

    def run(self):
        """Complete 16 frames, and return the sizes in MiB of those in flight."""
        for _ in range(16):
            self.link.turn(0)
        return [nbytes // MIB for _, nbytes in self.queued]

    def submit(self, batch):
        self.queued.append((batch, int(batch.lengths.sum()) * len(batch.local_steps)))
        self.submitted_at[batch.id] = self.clock.now()
        return 1

    def poll(self, seconds):
        batch, nbytes = self.queued.popleft()
        status, nbytes = (Status.CANCELLED, 0) if batch.id in self.cancelled else (Status.OK, nbytes)
        self.clock.advance(nbytes / self.rate)
        return [Completion(batch.id, status, nbytes, self.clock.now() - self.submitted_at[batch.id])]

    def cancel(self, batch):
        self.cancelled.add(batch)

    def note(self, data):
        return True

    def wake(self):
        pass


def test_handoff_with_all_pages_ready_uses_the_largest_frames_on_an_uncontended_link():
    wire = Wire(1e9)
    wire.send(is_whole=True)
    assert wire.run() == [512]


def test_the_largest_frame_does_not_keep_another_tenant_waiting():
    wire = Wire(1e9)
    wire.send(namespace="a", is_whole=True)
    late = wire.send(namespace="b", is_whole=True)
    assert len(late.session.on_way) == 4
    assert wire.run() == [4] * 4


@pytest.mark.parametrize(("rate", "in_flight"), [(1e9, [4] * 4), (9e9, [32] * 2), (34e9, [128] * 2), (100e9, [256] * 2)])
def test_frame_size_follows_the_links_throughput(rate, in_flight):
    wire = Wire(rate)
    wire.send()
    wire.run()
    assert wire.run() == in_flight
    wire.rate = 1e9
    assert wire.run() == [4] * 4


def test_handoff_does_not_wait_for_large_frames_of_lower_traffic_classes():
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


def test_abort_cancels_large_queued_writes_and_frees_their_in_flight_byte_budget():
    wire = Wire(34e9)
    handoff = wire.send()
    wire.run()
    future = handoff.abort(CancelledByCallerError("aborted"))
    assert wire.cancelled == {batch.id for batch, _ in wire.queued}
    wire.rate = 1e9
    while wire.queued:
        wire.link.turn(0)
    assert (future.done(), wire.credit.used) == (True, 0)


@pytest.mark.parametrize(("seconds", "in_flight"), [(0.001, [256] * 2), (5, [4] * 4)])
def test_aborting_a_handoff_reduces_the_frame_size_only_if_its_frames_had_stalled(seconds, in_flight):
    wire = Wire(100e9)
    handoff = wire.send()
    wire.run()
    wire.run()
    wire.clock.advance(seconds)
    handoff.abort(CancelledByCallerError("aborted"))
    while wire.queued:
        wire.link.turn(0)
    wire.send()
    assert [nbytes // MIB for _, nbytes in wire.queued] == in_flight


def test_slow_frames_that_complete_together_do_not_inflate_the_rate_estimate():
    wire = Wire(100e9)
    wire.send()
    wire.send()
    wire.run()
    wire.run()
    wire.clock.advance(5)  # The transport interleaves the slices of both hand-offs, so their frames end 3 ms apart.
    wire.link.turn(0)
    wire.link.turn(0)
    assert [nbytes // MIB for _, nbytes in wire.queued] == [4] * 4


@pytest.mark.parametrize("num_layers", [1, 3, 80])
def test_merged_frames_stay_within_the_size_limit_with_sliding_windows(num_layers):
    layout = replace(LAYOUT, windows=(16, 0) * 40)
    grant = Grant(1, 1, "r", tuple(range(16)), 16 * 256, 0)
    ticket = Ticket(grant, NODE, DataEndpoint("", "", ""), layout, Fingerprint("m", "r", "f"))
    session = Session(layout, ticket, NODE, Path.TCP)
    for first in range(0, 80, num_layers):
        assert session.ready(PagesReady(first, min(num_layers, 80 - first), 0, grant.tokens), 0)
    while session.has_frames:
        assert session.next_bytes <= FRAME_BYTES
        session.take(len(session.on_way), 0)
        session.check_invariants()


def take_frames(layout, grant, frame_bytes):
    """Announce a whole grant, and return the frames into which a session cuts it."""
    ticket = Ticket(grant, NODE, DataEndpoint("", "", ""), layout, Fingerprint("m", "r", "f"))
    session = Session(layout, ticket, NODE, Path.TCP, frame_bytes=frame_bytes)
    frames = []
    session.ready(PagesReady(0, layout.layers, grant.cached_tokens, grant.tokens - grant.cached_tokens), 0)
    while session.has_frames:
        assert session.next_bytes <= frame_bytes
        frames.append(session.take(len(frames), 0))
        session.check_invariants()
    return frames


def test_frames_between_block_major_pools_are_contiguous_ranges_of_whole_blocks():
    layout = replace(LAYOUT, block_tokens=32, order=CROSS_LAYER)  # 1.25 MiB per block
    grant = Grant(1, 1, "r", tuple(range(9)), 9 * 32, 32)
    frames = take_frames(layout, grant, FRAME_BYTES)
    assert frames == [PagesReady(0, 80, 32, 96), PagesReady(0, 80, 128, 96), PagesReady(0, 80, 224, 64)]
    plans = Plans(layout, grant.blocks, layout, grant.blocks)
    assert [len(plans.of(frame).one_by_one().lengths) for frame in frames] == [1, 1, 1]


@given(frame_bytes=st.integers(2, 80), cached=st.integers(0, 9), num_tokens=st.integers(1, 11))
def test_splitting_block_major_kv_into_writes_covers_each_layer_and_token_exactly_once(frame_bytes, cached, num_tokens):
    layout = Layout(3, 2, 1, 1, DType.UINT8, block_tokens=4, blocks=5, order=CROSS_LAYER)
    frames = take_frames(layout, Grant(1, 1, "r", tuple(range(5)), cached + num_tokens, cached), frame_bytes)
    assert sorted(cell for frame in frames for cell in cells(frame)) == sorted(cells(PagesReady(0, 3, cached, num_tokens)))
