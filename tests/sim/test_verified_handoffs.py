"""Hand-offs over a link that changes bytes, to a real grant table that asks for checksums: simulated, on one thread.

A prompt that completes is as it was sent, and one that arrived changed ends with the error that says so.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.errors import ChecksumMismatchError, KvferryError, ProtocolError, Stage, Where
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import HND, DType, Layout
from kvferry.transfer import native
from kvferry.transfer.grants import (
    CheckPages,
    CloseWindow,
    Command,
    Completed,
    Failed,
    FreeBlocks,
    GrantTable,
    OpenWindow,
    writable,
)
from kvferry.transfer.integrity.checksummer import ChecksumCallback
from kvferry.transfer.integrity.checksums import checksummed
from kvferry.transfer.plan import Plans, plan
from kvferry.transfer.protocol.wire import HEAD_BYTES, Checksums, Fail, decode, decode_head
from kvferry.transfer.send.credit import Credit
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.send.link import Link
from kvferry.types import BlockId, Epoch, GrantId, Incarnation, NodeAddress, NodeId, OwnerId, Path, RequestId
from tests.fakes.transport import FakePeer, FakeTransport, Faults

OURS = Layout(layers=3, tensors=2, heads=2, head_dim=4, dtype=DType.FLOAT32, block_tokens=2, blocks=20)
THEIRS = Layout(layers=3, tensors=2, heads=2, head_dim=4, dtype=DType.FLOAT32, block_tokens=3, blocks=20, order=HND)
SOURCE, TARGET = (NodeAddress(NodeId(name), Incarnation("0" * 16)) for name in ("p", "d"))
STEP = 0.01
SECONDS = 1.0


class World:
    """A link, and at its end a table of grants that hears of what lands and of what is told."""

    def __init__(self, faults: Faults, seed: int) -> None:
        self.random = Random(seed)
        self.clock = ManualClock()
        numbers = np.random.default_rng(seed)
        self.ours, self.theirs = (numbers.integers(0, 256, each.pool_bytes, dtype=np.uint8) for each in (OURS, THEIRS))
        self.peer = FakePeer()
        self.peer.register(self.theirs)
        transport = FakeTransport({TARGET: self.peer}, self.clock, self.random, faults)
        transport.register(self.ours)
        carrier = transport.connect(DataEndpoint("", "", ""), TARGET, 1.0)
        self.link = Link(carrier, SOURCE, TARGET, Path.TCP, OURS, self.clock, Credit(1 << 20), lambda _: None)
        self.table = GrantTable(THEIRS)
        self.complete: set[GrantId] = set()
        self.failed: dict[GrantId, KvferryError] = {}
        self._telling: deque[Callable[[], None]] = deque()

    def send(self, number: int, ours: list[int], theirs: list[int], tokens: int, every: int) -> tuple[Handoff, Grant]:
        there = tuple(BlockId(block) for block in theirs)
        grant = Grant(GrantId(number), Epoch(1), RequestId(f"r{number}"), there, tokens, 0, every)
        self.do(self.table.open(grant, OwnerId(f"o{number}"), self.clock.now() + SECONDS))
        ticket = Ticket(grant, TARGET, DataEndpoint("", "", ""), THEIRS, Fingerprint("m", "r", "f"))
        plans = Plans(OURS, np.array(ours), THEIRS, np.array(theirs))
        summing = partial(self._sum, ours, grant)
        handoff = self.link.open(ticket, plans, self.clock.now() + SECONDS, summing=summing)
        spans = [PagesReady(layer, 1, token, 1) for layer in range(OURS.layers) for token in range(tokens)]
        self.random.shuffle(spans)
        for span in spans:
            assert handoff.ready(span)
        handoff.finish()
        return handoff, grant

    def _sum(self, ours: list[int], grant: Grant, told: ChecksumCallback) -> None:
        """As a thread would: told at the next step."""
        found = native.checksums(self.ours, *checksummed(OURS, np.array(ours), THEIRS, grant))
        self._telling.append(partial(told, found))

    def step(self) -> None:
        self.clock.advance(STEP)
        self.link.turn(0.0)
        while self._telling:
            self._telling.popleft()()
        arrivals = self.peer.arrivals
        self.peer.arrivals = []
        for (grant, epoch), tag, nbytes in arrivals:
            span = PagesReady(*np.frombuffer(tag, dtype="<u4").tolist())
            self.do(self.table.arrived(grant, epoch, span, nbytes, self.clock.now()))
        notes = self.peer.notes
        self.peer.notes = []
        for note in notes:
            match decode(decode_head(note[:HEAD_BYTES])[0], note[HEAD_BYTES:]):
                case Checksums(grant, epoch, values):
                    where = Where(Stage.HANDOFF, str(SOURCE), Path.TCP)
                    self.do(self.table.vouched(grant, epoch, values, where, self.clock.now()))
                case Fail(grant, epoch, error):
                    self.do(self.table.peer_failed(grant, epoch, error))
                case other:
                    raise AssertionError(f"{other} within a link")
        self.do(self.table.expire(self.clock.now()))
        self.table.check_invariants()

    def do(self, commands: tuple[Command, ...]) -> None:
        for command in commands:
            match command:
                case OpenWindow(grant):
                    owed = writable(THEIRS, grant)
                    self.peer.open_window(grant.grant, grant.epoch, 0, owed.offsets, owed.lengths)
                case CloseWindow(grant):
                    self.peer.close_window(grant.grant)
                    self.do(self.table.quiet(grant.grant, grant.epoch))
                case CheckPages(grant):
                    found = native.checksums(self.theirs, *checksummed(THEIRS, grant.blocks, THEIRS, grant))
                    self.do(self.table.checked(grant.grant, grant.epoch, found))
                case Completed(grant):
                    self.complete.add(grant.grant)
                case Failed(grant, error):
                    self.failed[grant.grant] = error
                case FreeBlocks():
                    pass

    def is_as_sent(self, ours: list[int], grant: Grant) -> bool:
        moved = plan(OURS, np.array(ours), THEIRS, grant.blocks, tokens=grant.tokens)
        rows = zip(moved.src_offsets.tolist(), moved.dst_offsets.tolist(), moved.lengths.tolist(), strict=True)
        return all(np.array_equal(self.ours[here : here + n], self.theirs[there : there + n]) for here, there, n in rows)


def sent_and_ended(world: World, every: int) -> list[tuple[Handoff, Grant, list[int]]]:
    """Four prompts of any length, each with its source blocks."""
    here, there = (world.random.sample(range(20), 20) for _ in range(2))
    sent = []
    for number in range(1, 5):
        tokens = world.random.randint(1, 10)
        ours = [here.pop() for _ in range(OURS.blocks_for(tokens))]
        handoff, grant = world.send(number, ours, [there.pop() for _ in range(THEIRS.blocks_for(tokens))], tokens, every)
        sent.append((handoff, grant, ours))
    while len(world.complete | world.failed.keys()) < len(sent):
        world.step()
    return sent


@given(
    corrupt=st.sampled_from([0.0, 0.02, 0.2]),
    partial_accept=st.sampled_from([0.0, 0.5]),
    delay=st.sampled_from([0.0, 0.3]),
    every=st.integers(0, 3),
    seed=st.integers(0, 2**32),
)
@settings(max_examples=100)
def test_no_corrupted_prompt_completes_under_full_verification(
    corrupt: float, partial_accept: float, delay: float, every: int, seed: int
) -> None:
    world = World(Faults(corrupt=corrupt, partial_accept=partial_accept, delay=delay, delay_seconds=0.02), seed)
    sent = sent_and_ended(world, every)
    for handoff, grant, ours in sent:
        assert handoff.future.done()
        handoff.session.check_invariants()
        right = world.is_as_sent(ours, grant)
        ended = world.failed.get(grant.grant)
        assert ended is None or isinstance(ended, ChecksumMismatchError)
        assert (ended is None) == (grant.grant in world.complete)
        if right:
            assert ended is None
        if every == 1:
            assert right == (ended is None)
    if not corrupt:
        assert not world.failed


@given(duplicate=st.sampled_from([0.02, 0.2, 1.0]), every=st.integers(0, 1), seed=st.integers(0, 2**32))
@settings(max_examples=50)
def test_pages_delivered_twice_either_fail_the_handoff_or_leave_its_kv_correct(duplicate: float, every: int, seed: int) -> None:
    world = World(Faults(duplicate=duplicate, delay_seconds=0.1), seed)
    for _, grant, ours in sent_and_ended(world, every):
        assert (grant.grant in world.complete) != isinstance(world.failed.get(grant.grant), ProtocolError)
        assert grant.grant in world.failed or world.is_as_sent(ours, grant)
    world.theirs ^= 0xFF  # the blocks are others' by now
    before = world.theirs.copy()
    for _ in range(20):
        world.step()
    assert np.array_equal(world.theirs, before)
