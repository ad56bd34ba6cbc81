"""Hand-offs over links that lose, repeat, reorder and delay batches, to peers that die: simulated, on one thread.

Whatever happens, each hand-off ends once, no later than its deadline; one that is done has its pages in place; and after its
end nothing of ours is read for it.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.errors import CancelledByCallerError, DeadlineExceededError, KvferryError, PeerUnavailableError, StaleGrantError
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.keys import NO_NAMESPACE, Fingerprint, Namespace
from kvferry.layout import DType, Layout
from kvferry.transfer.plan import Plans, extents
from kvferry.transfer.protocol.wire import HEAD_BYTES, Fail, decode, decode_head
from kvferry.transfer.send.credit import Credit
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.send.link import IDLE_SECONDS, Link
from kvferry.transfer.transport import TrafficClass
from kvferry.types import BlockId, Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path, RequestId
from tests.fakes.transport import FakePeer, FakeTransport, Faults

# One token of one layer is 512 KiB, so that eight fill a frame and a prompt is many frames.
LAYOUT = Layout(layers=3, tensors=1, heads=1, head_dim=128 << 10, dtype=DType.FLOAT32, block_tokens=2, blocks=8)
SMALL = Layout(layers=3, tensors=2, heads=1, head_dim=4, dtype=DType.FLOAT32, block_tokens=2, blocks=40)
SOURCE, TARGET = (NodeAddress(NodeId(name), Incarnation("0" * 16)) for name in ("p", "d"))
STEP = 0.01
MOST_BYTES = 24 << 20


@dataclass
class World:
    """One link from a source to a peer, with the hand-offs over it."""

    layout: Layout
    faults: Faults
    seed: int = 0
    random: Random = field(init=False)
    clock: ManualClock = field(default_factory=ManualClock)
    credit: Credit = field(default_factory=lambda: Credit(MOST_BYTES))
    ended: list[Link] = field(default_factory=list)
    weights: dict[Namespace, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.random = Random(self.seed)
        numbers = np.random.default_rng(self.seed)
        self.pool, self.theirs = (numbers.integers(0, 256, self.layout.pool_bytes, dtype=np.uint8) for _ in range(2))
        self.peer = FakePeer()
        self.peer.register(self.theirs)
        self.transport = FakeTransport({TARGET: self.peer}, self.clock, self.random, self.faults)
        self.transport.register(self.pool)
        carrier = self.transport.connect(DataEndpoint("", "", ""), TARGET, 1.0)
        self.link = Link(carrier, SOURCE, TARGET, Path.TCP, self.layout, self.clock, self.credit, self.ended.append, self.weights)

    def open(
        self,
        number: int,
        blocks: list[int],
        tokens: int,
        seconds: float,
        traffic: TrafficClass = TrafficClass.HANDOFF,
        namespace: Namespace = NO_NAMESPACE,
    ) -> tuple[Handoff, Ticket]:
        """A hand-off of blocks to those of the same numbers there."""
        table = tuple(BlockId(block) for block in blocks)
        grant = Grant(GrantId(number), Epoch(1), RequestId(f"r{number}"), table, tokens, 0)
        ticket = Ticket(grant, TARGET, DataEndpoint("", "", ""), self.layout, Fingerprint("m", "r", "f"))
        owed = extents(self.layout, table, PagesReady(0, self.layout.layers, 0, tokens))
        self.peer.open_window(grant.grant, grant.epoch, 0, owed.offsets, owed.lengths)
        plans = Plans(self.layout, table, self.layout, table)
        return self.link.open(ticket, plans, self.clock.now() + seconds, traffic, namespace), ticket

    def pages(self, memory: npt.NDArray[np.uint8], ticket: Ticket) -> bytes:
        whole = PagesReady(0, self.layout.layers, 0, ticket.grant.tokens)
        found = extents(self.layout, ticket.grant.blocks, whole)
        rows = zip(found.offsets.tolist(), found.lengths.tolist(), strict=True)
        return b"".join(memory[at : at + length].tobytes() for at, length in rows)

    def step(self) -> None:
        self.clock.advance(STEP)
        self.link.turn(0.0)
        assert self.credit.used <= MOST_BYTES + (4 << 20)


def announce(handoff: Handoff, spans: list[PagesReady]) -> KvferryError | None:
    """As many of ``spans`` as there is room for, which are removed; what the hand-off failed with."""
    try:
        while spans and handoff.ready(spans[0]):
            del spans[0]
        if not spans:
            handoff.finish()
    except KvferryError as error:
        return error
    return None


def number_in(note: bytes) -> int:
    """The grant that a note gives up."""
    frame = decode(decode_head(note[:HEAD_BYTES])[0], note[HEAD_BYTES:])
    assert isinstance(frame, Fail)
    return frame.grant


chances = st.sampled_from([0.0, 0.0, 0.02, 0.2, 1.0])
all_faults = st.builds(
    Faults,
    drop=chances, duplicate=chances, reorder=chances, delay=chances, partial_accept=st.sampled_from([0.0, 0.3, 0.9]),
    peer_death=st.sampled_from([0.0, 0.0, 0.0, 0.05]),
)  # fmt: skip


@given(faults=all_faults, seed=st.integers(0, 2**32), data=st.data())
@settings(max_examples=150)
def test_each_handoff_completes_or_fails_exactly_once_by_its_deadline_under_random_link_faults(
    faults: Faults, seed: int, data: st.DataObject
) -> None:
    world = World(SMALL, faults, seed)
    random = world.random
    blocks = list(range(SMALL.blocks))
    random.shuffle(blocks)
    live = []
    for number in range(1, data.draw(st.integers(1, 5), label="hand-offs") + 1):
        tokens = random.randint(1, 12)
        taken = [blocks.pop() for _ in range(SMALL.blocks_for(tokens))]
        handoff, ticket = world.open(number, taken, tokens, random.choice([0.05, 0.3, 2.0]))
        spans = [PagesReady(layer, 1, token, 1) for layer in range(SMALL.layers) for token in range(tokens)]
        random.shuffle(spans)
        live.append((handoff, ticket, spans))
    everyone = list(live)
    ended_with: dict[GrantId, bytes] = {}
    steps = 0
    while live:
        steps += 1
        for each in list(live):
            handoff, ticket, spans = each
            error = announce(handoff, spans)
            if error is None and random.random() < 0.01:
                world.link.fail(handoff, CancelledByCallerError("the client left"))  # abort would wait, on this one thread
            if handoff.future.done():
                live.remove(each)
                if handoff.future.exception() is None:
                    assert world.pages(world.theirs, ticket) == world.pages(world.pool, ticket)
                # Our blocks are used for something else from now on, and nobody may notice.
                before = world.pages(world.theirs, ticket)
                for block in ticket.grant.blocks:
                    for layer in range(SMALL.layers):
                        for tensor in range(SMALL.tensors):
                            at = SMALL.page_offset(layer, tensor, block)
                            world.pool[at : at + SMALL.page_bytes] ^= 0xFF
                ended_with[ticket.grant.grant] = before
            else:
                assert world.clock.now() < handoff.deadline + 2 * STEP, "it outlived its deadline"
        world.step()
        assert steps < 1000
    for _ in range(1000):  # notes may be refused again and again
        world.step()
    for handoff, ticket, _ in everyone:
        assert world.pages(world.theirs, ticket) == ended_with.pop(ticket.grant.grant)
        outcome = handoff.future.exception()
        told = [note for note in world.peer.notes if number_in(note) == ticket.grant.grant]
        assert len(told) == (outcome is not None) if world.peer.alive else len(told) <= (outcome is not None)
        assert outcome is None or isinstance(outcome, (DeadlineExceededError, CancelledByCallerError, PeerUnavailableError))
        handoff.session.check_invariants()
    assert world.credit.used == 0


def test_bytes_in_flight_are_bounded_across_all_links() -> None:
    """Three links share what may be on its way; each gets on when another has room to give."""
    world = World(LAYOUT, Faults())
    credit = Credit(8 << 20)
    links = []
    for number in range(3):
        carrier = world.transport.connect(DataEndpoint("", "", ""), TARGET, 1.0)
        link = Link(carrier, SOURCE, TARGET, Path.TCP, LAYOUT, world.clock, credit, world.ended.append)
        world.link = link
        handoff, _ = world.open(number + 1, [2 * number, 2 * number + 1], 4, 60.0)
        links.append((link, handoff))
    for _, handoff in links:
        for layer in range(LAYOUT.layers):
            assert handoff.ready(PagesReady(layer, 1, 0, 4))
        handoff.finish()
        assert credit.used < (8 << 20) + (4 << 20)
    assert [len(handoff.session.on_way) for _, handoff in links] == [3, 1, 1], "2 MiB each, and each link may send one"
    while not all(handoff.future.done() for _, handoff in links):
        for link, _ in links:
            link.turn(0.0)
        assert credit.used < (8 << 20) + (4 << 20)
    assert all(handoff.future.exception() is None for _, handoff in links)
    assert credit.used == 0


def test_stalled_peers_do_not_block_hand_offs_to_others() -> None:
    """Four links have all that may be on its way, and none of it ever lands."""
    world = World(LAYOUT, Faults(drop=1.0), credit=Credit(8 << 20))
    for number in range(1, 6):
        if number == 5:
            assert world.credit.used >= 8 << 20
            world.transport.faults = Faults()
        carrier = world.transport.connect(DataEndpoint("", "", ""), TARGET, 1.0)
        world.link = Link(carrier, SOURCE, TARGET, Path.TCP, LAYOUT, world.clock, world.credit, world.ended.append)
        handoff, _ = world.open(number, [0, 1], 4, 60.0)
        for layer in reversed(range(LAYOUT.layers)):  # no two of them join
            assert handoff.ready(PagesReady(layer, 1, 0, 4))
        handoff.finish()
        for _ in range(LAYOUT.layers):
            world.link.turn(0.0)
        assert handoff.future.done() is (number == 5)


def test_handoffs_queued_on_one_link_take_turns_sending_frames() -> None:
    world = World(replace(LAYOUT, layers=8, blocks=6), Faults(delay=1.0, delay_seconds=0.05))
    handoffs = [world.open(number, [2 * number, 2 * number + 1], 4, 60.0) for number in range(3)]
    for handoff, _ in handoffs:
        for layer in reversed(range(8)):  # no two of them join
            assert handoff.ready(PagesReady(layer, 1, 0, 4))
        handoff.finish()
    while not all(handoff.future.done() for handoff, _ in handoffs):
        world.step()
    order = [arrival.scope.grant for arrival in world.peer.arrivals]
    # Eight frames, 2 MiB each, fit on the way at once: those of the first, when nobody else had any.
    assert order == [0] * 8 + [1, 2] * 8


@pytest.mark.parametrize("traffic", [TrafficClass.HANDOFF, TrafficClass.BACKGROUND])
def test_namespaces_share_a_saturated_link_by_weight(traffic: TrafficClass) -> None:
    """However many hand-offs each has, and though one of them was there first."""
    acme = Namespace("acme")
    other = Namespace("other")
    world = World(replace(LAYOUT, layers=24, blocks=10), Faults(delay=1.0, delay_seconds=0.05), weights={acme: 3.0})
    handoffs = []
    for number, namespace in enumerate([other, other, other, other, acme]):
        handoff, _ = world.open(number, [2 * number, 2 * number + 1], 4, 60.0, traffic, namespace)
        for layer in reversed(range(24)):  # no two of them join
            assert handoff.ready(PagesReady(layer, 1, 0, 4))
        handoff.finish()
        handoffs.append(handoff)
    while not handoffs[-1].future.done():
        world.step()
    order = [arrival.scope.grant == 4 for arrival in world.peer.arrivals]
    begun = order.index(True)  # what was on its way before does not count
    shared = order[begun : begun + 4 * (sum(order) // 4)]
    assert abs(sum(shared) - 3 * len(shared) / 4) <= 1, shared


@given(steps=st.integers(0, 60), most_bytes=st.sampled_from([1 << 20, MOST_BYTES]))
@settings(max_examples=12)
def test_handoff_waits_for_at_most_one_frame_of_block_migration_traffic(steps: int, most_bytes: int) -> None:
    """Frames land in the order in which they were sent, which is the worst that a carrier may do."""
    layout = replace(LAYOUT, layers=8, blocks=4)
    world = World(layout, Faults(delay=1.0, delay_seconds=0.05), credit=Credit(most_bytes))
    migration, moved = world.open(1, [0, 1], 4, 60.0, TrafficClass.BACKGROUND)
    assert announce(migration, [PagesReady(0, 8, 0, 4)]) is None
    for _ in range(steps):
        world.step()
    before = len(world.peer.arrivals)
    handoff, _ = world.open(2, [2, 3], 4, 60.0)
    for layer in reversed(range(8)):  # no two of them join
        assert handoff.ready(PagesReady(layer, 1, 0, 4))
    handoff.finish()
    while not handoff.future.done():
        world.step()
    order = [arrival.scope.grant for arrival in world.peer.arrivals[before:]]
    assert order.index(GrantId(2)) <= 1
    assert order.count(GrantId(1)) <= 2, "one that was on its way, and one of sixteen turns"
    while not migration.future.done():
        world.step()
    assert world.pages(world.theirs, moved) == world.pages(world.pool, moved)


def test_handoffs_have_priority_over_store_reads_and_store_reads_over_migrations() -> None:
    world = World(replace(LAYOUT, layers=16, blocks=6), Faults(delay=1.0, delay_seconds=0.05))
    running = list[Handoff]()
    ended = list[TrafficClass]()
    for number, traffic in enumerate(reversed(TrafficClass)):
        handoff, _ = world.open(number, [2 * number, 2 * number + 1], 4, 60.0, traffic)
        assert announce(handoff, [PagesReady(layer, 1, 0, 4) for layer in reversed(range(16))]) is None
        running.append(handoff)
    while running:
        world.step()
        ended += [handoff.traffic for handoff in running if handoff.future.done()]
        running = [handoff for handoff in running if not handoff.future.done()]
    assert ended == list(TrafficClass)


def test_background_block_migration_is_not_starved_by_continuous_handoffs() -> None:
    """Though what may be on its way over all links is as little as one frame, and hand-offs always wait for it."""
    world = World(replace(LAYOUT, layers=2, blocks=4), Faults(), credit=Credit(1))
    migration, _ = world.open(1, [0, 1], 4, 1e9, TrafficClass.BACKGROUND)
    assert announce(migration, [PagesReady(0, 2, 0, 4)]) is None
    running: list[Handoff] = []
    number = 1
    while not migration.future.done():
        number += 1
        assert number < 200
        while len(running) < 2:
            handoff, _ = world.open(1000 * number + len(running), [2, 3], 4, 1e9)
            assert announce(handoff, [PagesReady(0, 2, 0, 4)]) is None
            running.append(handoff)
        world.step()
        running = [handoff for handoff in running if not handoff.future.done()]


def test_hand_off_ends_at_its_deadline_if_every_frame_is_lost() -> None:
    world = World(SMALL, Faults(drop=1.0))
    handoff, _ = world.open(1, [0, 1], 4, 0.5)
    assert announce(handoff, [PagesReady(0, 3, 0, 4)]) is None
    while not handoff.future.done():
        world.step()
    assert 0.5 <= world.clock.now() < 0.5 + 3 * STEP
    assert isinstance(handoff.future.exception(), DeadlineExceededError)
    assert len(world.peer.notes) == 1
    assert world.peer.arrivals == []


def test_handoff_fails_without_waiting_for_its_other_frames_when_the_receiver_refuses_one() -> None:
    world = World(SMALL, Faults(delay=1.0, delay_seconds=1.0))
    handoff, ticket = world.open(1, [0, 1], 4, 60.0)
    world.peer.close_window(ticket.grant.grant)
    world.transport.faults = Faults()
    assert handoff.ready(PagesReady(2, 1, 0, 4))
    world.transport.faults = Faults(delay=1.0, delay_seconds=1.0)
    assert handoff.ready(PagesReady(0, 1, 0, 4))
    assert len(handoff.session.on_way) == 2
    world.step()
    world.step()
    assert isinstance(handoff.future.exception(0), StaleGrantError)
    with pytest.raises(StaleGrantError):
        handoff.ready(PagesReady(1, 1, 0, 4))


def test_idle_link_is_closed() -> None:
    world = World(SMALL, Faults())
    handoff, _ = world.open(1, [0], 2, seconds=IDLE_SECONDS * 3)
    world.clock.advance(IDLE_SECONDS * 2)
    world.link.turn(0.0)
    assert world.link.idle_since is None
    assert announce(handoff, [PagesReady(0, SMALL.layers, 0, 2)]) is None
    world.step()
    assert handoff.future.done()
    world.clock.advance(IDLE_SECONDS - 1)
    world.link.turn(0.0)
    assert not world.ended
    world.clock.advance(1)
    world.link.turn(0.0)
    assert world.ended == [world.link]
