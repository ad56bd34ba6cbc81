"""The grant table: every step of its transition table, and a machine that runs it against an obvious model."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvferry.errors import (
    CancelledByCallerError,
    ChecksumMismatchError,
    DeadlineExceededError,
    InternalError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    StaleGrantError,
    Where,
)
from kvferry.handoff import Grant, PagesReady
from kvferry.layout import DType, Layout
from kvferry.transfer.grants import (
    TRANSITIONS,
    CheckPages,
    CloseWindow,
    Command,
    Completed,
    Failed,
    FreeBlocks,
    GrantEvent,
    GrantState,
    GrantTable,
    OpenWindow,
    writable,
)
from kvferry.transfer.integrity.checksums import PlacedChecksums
from kvferry.transfer.plan import extents, span_bytes
from kvferry.types import BlockId, Epoch, GrantId, OwnerId, Path, RequestId
from tests.transfer.layouts import Side, byte_offsets, cells, sides, spans

LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4, blocks=12)
OWNER = OwnerId("r/decode")
EPOCH = Epoch(3)
WHOLE = PagesReady(0, 2, 4, 6)
CANCELLED = CancelledByCallerError("given up")
LOST = PeerUnavailableError("lost")
WRITER = Where(Stage.HANDOFF, "p@1", Path.TCP)


def grant_of(
    number: int = 1, tokens: int = 10, cached: int = 4, blocks: tuple[int, ...] = (5, 2, 7), checksum_every: int = 0
) -> Grant:
    table = tuple(BlockId(block) for block in blocks)
    return Grant(GrantId(number), EPOCH, RequestId("r"), table, tokens, cached, checksum_every)


class Opened:
    """A table with one grant, checked after each call; ``commands`` are all it gave so far."""

    def __init__(self, grant: Grant | None = None, deadline: float = 100.0) -> None:
        self.grant = grant or grant_of()
        self.table = GrantTable(LAYOUT)
        self.commands: list[Command] = list(self.table.open(self.grant, OWNER, deadline))

    def arrive(self, span: PagesReady, nbytes: int | None = None, now: float = 0.0) -> None:
        size = span_bytes(LAYOUT, span) if nbytes is None else nbytes
        self._did(self.table.arrived(self.grant.grant, self.grant.epoch, span, size, now))

    def vouch(self, *checksums: int, now: float = 0.0) -> None:
        self._did(self.table.vouched(self.grant.grant, self.grant.epoch, checksums, WRITER, now))

    def check(self, *checksums: int) -> None:
        self._did(self.table.checked(self.grant.grant, self.grant.epoch, checksums))

    def quiet(self) -> None:
        self._did(self.table.quiet(self.grant.grant, self.grant.epoch))

    def revoke(self) -> None:
        self._did(self.table.revoke(self.grant.grant, self.grant.epoch, CANCELLED))

    def peer_failed(self) -> None:
        self._did(self.table.peer_failed(self.grant.grant, self.grant.epoch, LOST))

    def expire(self, now: float) -> None:
        self._did(self.table.expire(now))

    def state(self) -> GrantState:
        try:
            return self.table.state(self.grant.grant, self.grant.epoch)
        except StaleGrantError:
            return GrantState.GONE

    @property
    def kinds(self) -> list[type]:
        return [type(command) for command in self.commands]

    def _did(self, commands: tuple[Command, ...]) -> None:
        self.commands += commands
        self.table.check_invariants()


ENDINGS = pytest.mark.parametrize(
    "ending",
    [Opened.revoke, Opened.peer_failed, lambda it: it.expire(100.0), lambda it: it.arrive(WHOLE, nbytes=1)],
    ids=["revoked", "peer failed", "expired", "broken"],
)


def test_incoming_transfer_completes_once_all_pages_have_arrived_and_no_write_is_in_flight() -> None:
    it = Opened()
    assert it.commands == [OpenWindow(it.grant)]
    it.arrive(replace(WHOLE, first_layer=1, layers=1), now=40.0)
    assert it.state() is GrantState.GRANTED
    it.arrive(replace(WHOLE, layers=1), now=99.9)
    assert it.state() is GrantState.COMPLETING
    assert it.commands == [OpenWindow(it.grant), CloseWindow(it.grant)]
    with pytest.raises(InternalError, match="ADOPTED in state COMPLETING"):
        it.table.adopt(it.grant.grant, EPOCH)
    it.quiet()
    assert it.commands[2:] == [Completed(it.grant)]
    assert it.table.adopt(it.grant.grant, EPOCH) == (it.grant, OWNER)
    assert it.state() is GrantState.GONE
    assert len(it.table) == 0
    it.expire(1000.0)
    assert len(it.commands) == 3


def test_transfer_of_a_fully_cached_prompt_completes_at_once_and_gives_the_sender_no_write_access() -> None:
    it = Opened(grant_of(tokens=12, cached=12))
    assert it.commands == [Completed(it.grant)]
    assert it.state() is GrantState.COMPLETE
    with pytest.raises(ProtocolError):
        writable(LAYOUT, it.grant)


@ENDINGS
def test_blocks_of_an_aborted_receive_are_freed_only_after_in_flight_writes_end(ending: Callable[[Opened], None]) -> None:
    it = Opened()
    it.arrive(replace(WHOLE, layers=1))
    ending(it)
    assert it.state() is GrantState.REVOKING
    assert it.kinds == [OpenWindow, Failed, CloseWindow]
    with pytest.raises(StaleGrantError):
        it.table.adopt(it.grant.grant, EPOCH)
    it.arrive(replace(WHOLE, first_layer=1, layers=1))  # its last slice was landing when the window closed
    it.revoke()
    it.peer_failed()
    it.expire(1e9)
    assert it.state() is GrantState.REVOKING
    it.quiet()
    assert it.kinds == [OpenWindow, Failed, CloseWindow, FreeBlocks]
    assert it.commands[3] == FreeBlocks(OWNER)
    assert it.state() is GrantState.GONE


@ENDINGS
def test_senders_write_access_is_revoked_only_once_if_the_transfer_ends_during_revocation(
    ending: Callable[[Opened], None],
) -> None:
    it = Opened()
    it.arrive(WHOLE)
    if ending is Opened.peer_failed:
        ending(it)
        assert it.state() is GrantState.COMPLETING  # its pages are in
        it.quiet()
        assert it.kinds == [OpenWindow, CloseWindow, Completed]
        return
    ending(it)
    assert it.state() is GrantState.REVOKING
    it.quiet()
    assert it.kinds == [OpenWindow, CloseWindow, Failed, FreeBlocks]


def test_incoming_transfer_fails_if_a_write_arrives_after_its_deadline() -> None:
    it = Opened()
    it.arrive(WHOLE, now=100.0)
    assert it.kinds == [OpenWindow, Failed, CloseWindow]
    assert isinstance(it.commands[1], Failed)
    assert isinstance(it.commands[1].error, DeadlineExceededError)


def test_fully_received_transfer_survives_the_loss_of_its_sender_but_still_expires_at_its_deadline() -> None:
    it = Opened()
    it.arrive(WHOLE)
    it.quiet()
    it.peer_failed()
    assert it.state() is GrantState.COMPLETE
    it.expire(99.9)
    assert it.state() is GrantState.COMPLETE
    it.expire(100.0)
    assert it.kinds == [OpenWindow, CloseWindow, Completed, Failed, FreeBlocks]
    assert it.state() is GrantState.GONE


def test_completed_transfer_fails_if_a_duplicate_page_write_is_reported_afterwards() -> None:
    """News of an arrival may wait behind that which completed the grant."""
    it = Opened()
    it.arrive(WHOLE)
    it.quiet()
    it.arrive(replace(WHOLE, layers=1))
    assert it.kinds == [OpenWindow, CloseWindow, Completed, Failed, FreeBlocks]


def verified() -> Opened:
    """Of its three blocks, the last two are owed, and their checksums."""
    return Opened(grant_of(checksum_every=1))


@pytest.mark.parametrize("first", ["pages", "checksums"])
def test_checksums_of_received_pages_are_verified_only_once_the_sender_can_no_longer_write(first: str) -> None:
    it = verified()
    if first == "pages":
        it.arrive(WHOLE)
    it.vouch(11)
    it.vouch(12)
    if first == "checksums":
        it.arrive(WHOLE)
    assert it.commands == [OpenWindow(it.grant), CloseWindow(it.grant)]
    it.quiet()
    assert it.state() is GrantState.CHECKING
    it.peer_failed()  # it has done its part
    with pytest.raises(InternalError, match="ADOPTED in state CHECKING"):
        it.table.adopt(it.grant.grant, EPOCH)
    it.check(11, 12)
    assert it.commands[2:] == [CheckPages(it.grant), Completed(it.grant)]
    it.table.adopt(it.grant.grant, EPOCH)


def test_checksum_mismatch_fails_the_incoming_transfer_and_frees_its_blocks() -> None:
    it = verified()
    it.arrive(WHOLE)
    it.vouch(11, 12)
    it.quiet()
    it.check(11, 13)
    assert it.kinds == [OpenWindow, CloseWindow, CheckPages, Failed, FreeBlocks]
    assert isinstance(it.commands[3], Failed)
    error = it.commands[3].error
    assert isinstance(error, ChecksumMismatchError)
    assert error.where == WRITER
    assert "starting at block 7" in error.why
    assert it.state() is GrantState.GONE


@pytest.mark.parametrize("end", [Opened.revoke, lambda it: it.expire(100.0)])
def test_incoming_transfer_aborted_during_checksum_verification_frees_its_blocks_at_once(end: Callable[[Opened], None]) -> None:
    it = verified()
    it.arrive(WHOLE)
    it.vouch(11, 12)
    it.quiet()
    end(it)
    assert it.kinds == [OpenWindow, CloseWindow, CheckPages, Failed, FreeBlocks]
    it.check(11, 12)
    it.check(0, 0)
    assert len(it.commands) == 5


def test_incoming_transfer_completes_normally_if_the_sender_repeats_its_checksums() -> None:
    """The writer does so when a connection broke, since nobody tells it whether they had come."""
    it = verified()
    it.vouch(11, 12)
    it.vouch(11, 12)
    it.arrive(WHOLE)
    it.quiet()
    it.vouch(11, 12)
    it.check(11, 12)
    assert it.kinds == [OpenWindow, CloseWindow, CheckPages, Completed]


def test_incoming_transfer_fails_if_the_sender_is_lost_before_it_sends_checksums() -> None:
    it = verified()
    it.arrive(WHOLE)
    it.peer_failed()
    assert it.kinds == [OpenWindow, Failed, CloseWindow]


@pytest.mark.parametrize("checksums", [(), (1, 2, 3)])
def test_incoming_transfer_fails_if_the_sender_sends_the_wrong_number_of_checksums(checksums: tuple[int, ...]) -> None:
    it = verified()
    it.vouch(*checksums)
    assert it.kinds == [OpenWindow, Failed, CloseWindow]
    assert isinstance(it.commands[1], Failed)
    assert isinstance(it.commands[1].error, ProtocolError)


def test_repeated_batches_of_checksums_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.transfer.grants.arrivals.MAX_CHECKSUMS", 1)
    it = verified()
    it.arrive(WHOLE)
    for checksum in (11, 11, 12, 11, 12):
        it.vouch(checksum)
    it.quiet()
    it.check(11, 12)
    assert it.kinds == [OpenWindow, CloseWindow, CheckPages, Completed]


@pytest.mark.parametrize(("first_block", "checksums"), [(0, (1,)), (2, (1, 2)), (1 << 63, (1,))])
def test_incoming_transfer_fails_if_the_sender_sends_checksums_for_blocks_not_selected_for_verification(
    first_block: int, checksums: tuple[int, ...]
) -> None:
    it = verified()
    failed, _ = it.table.vouched(it.grant.grant, EPOCH, PlacedChecksums(checksums, first_block), WRITER, 0.0)
    assert isinstance(failed, Failed)
    assert isinstance(failed.error, ProtocolError)


def test_incoming_transfer_fails_if_its_checksums_arrive_after_its_deadline() -> None:
    it = verified()
    it.arrive(WHOLE)
    it.vouch(11, 12, now=100.0)
    assert isinstance(it.commands[1], Failed)
    assert isinstance(it.commands[1].error, DeadlineExceededError)


@pytest.mark.parametrize("told", [(), (11,)])
def test_receiver_stops_waiting_for_checksums_if_the_sender_does_not_support_them(told: tuple[int, ...]) -> None:
    it = verified()
    gpu_writer = Where(Stage.HANDOFF, "p@1", Path.RDMA)
    if told:
        it.vouch(*told)
    for _ in range(2):
        assert it.table.vouched(it.grant.grant, EPOCH, None, gpu_writer, 0.0) == ()
    it.arrive(WHOLE)
    assert it.table.vouched(it.grant.grant, EPOCH, None, gpu_writer, 0.0) == ()
    it.quiet()
    assert it.kinds == [OpenWindow, CloseWindow, Completed]


@pytest.mark.parametrize(("every", "state"), [(1, GrantState.GRANTED), (2, GrantState.COMPLETING)])
def test_tcp_writer_owes_checksums_only_if_every_block_is_compared(every: int, state: GrantState) -> None:
    it = Opened(grant_of(checksum_every=every))
    it.table.vouched(it.grant.grant, EPOCH, None, WRITER, 0.0)
    it.arrive(WHOLE)
    assert it.state() is state


@pytest.mark.parametrize("end", [Opened.revoke, lambda it: it.expire(1e6)])
def test_incoming_transfer_cannot_be_marked_quiescent_while_it_still_accepts_writes(end: Callable[[Opened], None]) -> None:
    it = Opened()
    with pytest.raises(InternalError, match="QUIESCED in state GRANTED"):
        it.quiet()
    with pytest.raises(StaleGrantError):
        it.table.quiet(it.grant.grant, Epoch(4))
    assert it.state() is GrantState.GRANTED
    end(it)
    it.quiet()
    with pytest.raises(StaleGrantError):
        it.quiet()


@pytest.mark.parametrize(
    ("span", "nbytes"),
    [
        (WHOLE, span_bytes(LAYOUT, WHOLE) - 1),
        (WHOLE, 0),
        (replace(WHOLE, first_token=3), None),
        (replace(WHOLE, tokens=7), None),
        (replace(WHOLE, first_layer=1), None),
        (replace(WHOLE, first_layer=-1), None),
        (replace(WHOLE, layers=0), None),
        (replace(WHOLE, tokens=0), None),
        (replace(WHOLE, first_layer=0, layers=1, tokens=1), None),
        (PagesReady(2**32 - 1, 2**32 - 1, 2**32 - 1, 2**32 - 1), None),
    ],
)
def test_incoming_transfer_fails_with_a_protocol_error_if_unexpected_pages_arrive(span: PagesReady, nbytes: int | None) -> None:
    it = Opened()
    it.arrive(PagesReady(0, 1, 4, 1))
    it.arrive(span, nbytes)
    assert it.kinds == [OpenWindow, Failed, CloseWindow]
    assert isinstance(it.commands[1], Failed)
    assert isinstance(it.commands[1].error, ProtocolError)


@pytest.mark.parametrize(("number", "epoch"), [(2, 3), (1, 2), (1, 4)])
def test_late_messages_about_an_ended_transfer_do_not_affect_the_current_one(number: int, epoch: int) -> None:
    it = Opened()
    named = (GrantId(number), Epoch(epoch))
    assert it.table.arrived(*named, WHOLE, span_bytes(LAYOUT, WHOLE), 0.0) == ()
    assert it.table.peer_failed(*named, LOST) == ()
    assert it.table.vouched(*named, (1,), WRITER, 0.0) == ()
    assert it.table.checked(*named, (1,)) == ()
    with pytest.raises(StaleGrantError):
        it.table.revoke(*named, LOST)
    with pytest.raises(StaleGrantError):
        it.table.adopt(*named)
    assert it.state() is GrantState.GRANTED
    it.arrive(WHOLE)
    assert it.state() is GrantState.COMPLETING


@given(made=sides(1), data=st.data())
def test_sender_may_write_exactly_the_bytes_of_the_tokens_that_the_receiver_has_not_cached(
    made: tuple[list[Side], PagesReady], data: st.DataObject
) -> None:
    side = made[0][0]
    tokens = data.draw(st.integers(1, len(side.blocks) * side.layout.block_tokens))
    cached = data.draw(st.integers(0, tokens - 1))
    table = side.blocks[: side.layout.blocks_for(tokens)]
    found = writable(side.layout, Grant(GrantId(1), EPOCH, RequestId("r"), table, tokens, cached))
    owed = PagesReady(0, side.layout.layers, cached, tokens - cached)
    assert [
        byte for start, length in zip(found.offsets.tolist(), found.lengths.tolist(), strict=True)
        for byte in range(start, start + length)
    ] == byte_offsets(side.layout, table, owed)  # fmt: skip


def test_transfer_to_a_middle_pipeline_stage_uses_model_wide_layer_numbers() -> None:
    layout = replace(LAYOUT, first_layer=5, layers_after=1)
    table = GrantTable(layout)
    grant = grant_of()
    table.open(grant, OWNER, 100.0)
    for layer, news in ((6, ()), (5, (CloseWindow(grant),))):
        span = replace(WHOLE, first_layer=layer, layers=1)
        assert table.arrived(grant.grant, EPOCH, span, span_bytes(LAYOUT, replace(span, first_layer=0)), 0.0) == news
        table.check_invariants()
    assert writable(layout, grant).bytes == writable(LAYOUT, grant).bytes
    other = grant_of(2, blocks=(1, 3, 4))
    table.open(other, OWNER, 100.0)
    assert Failed in [type(command) for command in table.arrived(other.grant, EPOCH, WHOLE, span_bytes(LAYOUT, WHOLE), 0.0)]


def test_sliding_window_layer_accepts_the_writes_of_each_prefill_chunk() -> None:
    layout = replace(LAYOUT, windows=(0, 2))
    grant = grant_of()
    found = writable(layout, grant)
    allowed = {byte for o, n in zip(found.offsets.tolist(), found.lengths.tolist(), strict=True) for byte in range(o, o + n)}
    table = GrantTable(layout)
    table.open(grant, OWNER, 100.0)
    news: tuple[Command, ...] = ()
    for first in (4, 7):  # two chunks, each with its own end
        chunk = PagesReady(0, 2, first, 3)
        places = extents(layout, grant.blocks, chunk)
        assert allowed >= {
            b for o, n in zip(places.offsets.tolist(), places.lengths.tolist(), strict=True) for b in range(o, o + n)
        }
        news = table.arrived(grant.grant, EPOCH, chunk, places.bytes, 0.0)
    assert news == (CloseWindow(grant),)


@pytest.mark.parametrize(
    "grant",
    [
        grant_of(1, blocks=(1, 3, 4)),
        grant_of(2, cached=11, blocks=(1, 3, 4)),
        grant_of(2, cached=-1, blocks=(1, 3, 4)),
        grant_of(2, blocks=(1, 3)),
        grant_of(2, blocks=(1, 3, 3)),
        grant_of(2, blocks=(1, 3, 12)),
        grant_of(2, blocks=(1, 3, -1)),
        grant_of(2, blocks=(1, 3, 7)),
    ],
    ids=["id in use", "cached too many", "cached negative", "few blocks", "twice", "too high", "negative", "another's"],
)
def test_incoming_transfer_with_a_duplicate_id_or_invalid_parameters_is_refused(grant: Grant) -> None:
    it = Opened()
    with pytest.raises(InternalError):
        it.table.open(grant, OwnerId("other"), 100.0)
    it.table.check_invariants()
    assert len(it.table) == 1


def test_two_incoming_transfers_may_share_cached_prefix_blocks() -> None:
    it = Opened()
    it.table.open(grant_of(2, blocks=(5, 3, 4)), OwnerId("other"), 50.0)
    it.table.check_invariants()
    assert it.table.next_deadline() == 50.0


def test_deadline_of_a_finished_receive_does_not_expire_other_receives() -> None:
    it = Opened(deadline=10.0)
    other = grant_of(2, blocks=(5, 3, 4))
    it.table.open(other, OwnerId("other"), 20.0)
    it.arrive(WHOLE)
    it.quiet()
    it.table.adopt(it.grant.grant, EPOCH)
    assert it.table.expire(19.9) == ()
    assert [type(command) for command in it.table.expire(20.0)] == [Failed, CloseWindow]
    # An id that is used again, with a later deadline, is not ended by what the first one left behind.
    it.table.open(replace(it.grant, epoch=Epoch(4)), OWNER, 30.0)
    assert it.table.expire(29.0) == ()
    assert len(it.table.expire(30.0)) == 2


def test_bookkeeping_for_ended_incoming_transfers_does_not_grow_without_bound() -> None:
    table = GrantTable(LAYOUT)
    for number in range(1000):
        table.open(grant_of(number), OWNER, 1e6)
        table.revoke(GrantId(number), EPOCH, CANCELLED)
        table.quiet(GrantId(number), EPOCH)
        table.check_invariants()


def test_transition_table_covers_every_state_and_event_of_an_incoming_transfer() -> None:
    assert {state for state, _ in TRANSITIONS} == set(GrantState) - {GrantState.GONE}
    assert {event for _, event in TRANSITIONS} == set(GrantEvent)
    assert set(TRANSITIONS.values()) == set(GrantState)


@dataclass
class Model:
    """What one grant should be. ``window``: True while it is open, False while it is closing, None when there is none."""

    grant: Grant
    owner: OwnerId
    deadline: float
    window: bool | None
    checksums: int
    """that are still owed"""
    over: bool = False
    arrived: set[tuple[int, int]] = field(default_factory=set)
    told: list[int] = field(default_factory=list)
    agreed: bool = False

    @property
    def owed(self) -> set[tuple[int, int]]:
        return {(layer, token) for layer in range(2) for token in range(self.grant.cached_tokens, self.grant.tokens)}

    @property
    def whole(self) -> bool:
        return not self.over and self.arrived == self.owed and not self.checksums

    @property
    def state(self) -> GrantState:
        if self.over:
            return GrantState.REVOKING
        if not self.whole:
            return GrantState.GRANTED
        if self.window is not None:
            return GrantState.COMPLETING
        return GrantState.COMPLETE if self.agreed or not self.told else GrantState.CHECKING


class GrantMachine(RuleBasedStateMachine):
    """Any order of events on a few grants: same states, same commands as the model, each end told exactly once."""

    def __init__(self) -> None:
        super().__init__()
        self.table = GrantTable(LAYOUT)
        self.now = 0.0
        self.numbers = 0
        self.live: dict[GrantId, Model] = {}
        self.free = set(range(LAYOUT.blocks))
        self.blocks: dict[OwnerId, set[int]] = {}
        self.told: dict[GrantId, list[type]] = {}

    def apply(self, commands: tuple[Command, ...], *expected: Command | type) -> None:
        """Carry out ``commands``, which are as expected: equal, or of that type."""
        assert len(commands) == len(expected)
        for command, wanted in zip(commands, expected, strict=True):
            assert command == wanted or type(command) is wanted
            match command:
                case Completed(grant) | Failed(grant):
                    self.told[grant.grant].append(type(command))
                case FreeBlocks(owner):
                    assert all(model.window is None for model in self.live.values() if model.owner == owner)
                    self.free |= self.blocks.pop(owner)
                case OpenWindow() | CloseWindow() | CheckPages():
                    pass

    def end(self, model: Model, commands: tuple[Command, ...]) -> None:
        """The grant is over, perhaps again."""
        if model.over:
            self.apply(commands)
            return
        model.over = True
        if model.window is None:
            del self.live[model.grant.grant]
            self.apply(commands, Failed, FreeBlocks(model.owner))
        elif model.window:
            model.window = False
            self.apply(commands, Failed, CloseWindow(model.grant))
        else:
            self.apply(commands, Failed)

    def any_of(self, data: st.DataObject) -> Model:
        return self.live[data.draw(st.sampled_from(sorted(self.live)))]

    @rule(tokens=st.integers(1, 10), cached=st.integers(0, 10), seconds=st.integers(1, 20), every=st.sampled_from([0, 1, 1, 2]))
    def open(self, tokens: int, cached: int, seconds: int, every: int) -> None:
        needed = LAYOUT.blocks_for(tokens)
        if len(self.free) < needed:
            return
        self.numbers += 1
        blocks = tuple(BlockId(self.free.pop()) for _ in range(needed))
        number = GrantId(self.numbers)
        owner = OwnerId(f"o{self.numbers}")
        grant = Grant(number, EPOCH, RequestId("r"), blocks, tokens, min(tokens, cached), every)
        self.blocks[owner] = set(blocks)
        self.told[number] = []
        nothing = tokens == grant.cached_tokens
        owing = {token // LAYOUT.block_tokens for token in range(grant.cached_tokens, tokens)}
        checksums = sum(every > 0 and (block - number) % every == 0 for block in owing)
        self.live[number] = Model(grant, owner, self.now + seconds, None if nothing else True, checksums)
        self.apply(self.table.open(grant, owner, self.now + seconds), Completed(grant) if nothing else OpenWindow(grant))

    @precondition(lambda self: self.live)
    @rule(data=st.data(), span=spans(2, 10), wrong=st.sampled_from([0, 0, 0, 0, 1]))
    def arrive(self, data: st.DataObject, span: PagesReady, wrong: int) -> None:
        self._arrive(self.any_of(data), span, wrong)

    @precondition(lambda self: any(not model.over and model.arrived < model.owed for model in self.live.values()))
    @rule(data=st.data())
    def arrive_as_owed(self, data: st.DataObject) -> None:
        """One layer's missing tokens up to the next that came: so that grants do complete."""
        keys = sorted(key for key, model in self.live.items() if not model.over and model.arrived < model.owed)
        model = self.live[data.draw(st.sampled_from(keys))]
        missing = model.owed - model.arrived
        layer, token = min(missing)
        count = 1
        while (layer, token + count) in missing:
            count += 1
        self._arrive(model, PagesReady(layer, 1, token, count), 0)

    def _arrive(self, model: Model, span: PagesReady, wrong: int) -> None:
        grant = model.grant
        commands = self.table.arrived(grant.grant, EPOCH, span, span_bytes(LAYOUT, span) + wrong, self.now)
        if model.over:
            self.apply(commands)
        elif self.now >= model.deadline or wrong or not cells(span) <= model.owed - model.arrived:
            self.end(model, commands)
        else:
            model.arrived |= cells(span)
            if model.whole:
                model.window = False
            self.apply(commands, *([CloseWindow(grant)] if model.whole else []))

    @precondition(lambda self: self.live)
    @rule(data=st.data(), checksums=st.lists(st.integers(0, 9), max_size=3))
    def vouch(self, data: st.DataObject, checksums: list[int]) -> None:
        self._vouch(self.any_of(data), checksums)

    @precondition(lambda self: any(not model.over and model.checksums for model in self.live.values()))
    @rule(data=st.data())
    def vouch_as_owed(self, data: st.DataObject) -> None:
        keys = sorted(key for key, model in self.live.items() if not model.over and model.checksums)
        model = self.live[data.draw(st.sampled_from(keys))]
        self._vouch(model, list(range(model.checksums)))

    def _vouch(self, model: Model, checksums: list[int]) -> None:
        commands = self.table.vouched(model.grant.grant, EPOCH, checksums, WRITER, self.now)
        if model.over or (self.now < model.deadline and not model.checksums):
            self.apply(commands)
        elif self.now >= model.deadline or not 0 < len(checksums) <= model.checksums:
            self.end(model, commands)
        else:
            model.told += checksums
            model.checksums -= len(checksums)
            if model.whole:
                model.window = False
            self.apply(commands, *([CloseWindow(model.grant)] if model.whole else []))

    @precondition(lambda self: any(model.state is GrantState.CHECKING for model in self.live.values()))
    @rule(data=st.data(), agrees=st.sampled_from([True, True, False]))
    def check(self, data: st.DataObject, agrees: bool) -> None:
        keys = sorted(key for key, model in self.live.items() if model.state is GrantState.CHECKING)
        model = self.live[data.draw(st.sampled_from(keys))]
        found = [model.told[0] + (not agrees), *model.told[1:]]
        commands = self.table.checked(model.grant.grant, EPOCH, found)
        if agrees:
            model.agreed = True
            self.apply(commands, Completed(model.grant))
        else:
            self.end(model, commands)

    @precondition(lambda self: any(model.window is False for model in self.live.values()))
    @rule(data=st.data())
    def quiet(self, data: st.DataObject) -> None:
        model = self.live[data.draw(st.sampled_from(sorted(k for k, model in self.live.items() if model.window is False)))]
        model.window = None
        commands = self.table.quiet(model.grant.grant, EPOCH)
        if model.over:
            del self.live[model.grant.grant]
            self.apply(commands, FreeBlocks(model.owner))
        else:
            self.apply(commands, CheckPages(model.grant) if model.told else Completed(model.grant))

    @precondition(lambda self: self.live)
    @rule(data=st.data(), by_peer=st.booleans())
    def give_up(self, data: st.DataObject, by_peer: bool) -> None:
        model = self.any_of(data)
        if not by_peer:
            self.end(model, self.table.revoke(model.grant.grant, EPOCH, CANCELLED))
        elif model.whole:
            self.apply(self.table.peer_failed(model.grant.grant, EPOCH, LOST))
        else:
            self.end(model, self.table.peer_failed(model.grant.grant, EPOCH, LOST))

    @precondition(lambda self: self.live)
    @rule(data=st.data())
    def adopt(self, data: st.DataObject) -> None:
        model = self.any_of(data)
        if model.state is not GrantState.COMPLETE:
            with pytest.raises(StaleGrantError if model.over else InternalError):
                self.table.adopt(model.grant.grant, EPOCH)
            return
        assert self.table.adopt(model.grant.grant, EPOCH) == (model.grant, model.owner)
        self.free |= self.blocks.pop(model.owner)
        del self.live[model.grant.grant]

    @rule(seconds=st.integers(0, 15), sweep=st.booleans())
    def pass_time(self, seconds: int, sweep: bool) -> None:
        self.now += seconds
        if not sweep:
            return
        commands = self.table.expire(self.now)
        due = {key for key, model in self.live.items() if not model.over and self.now >= model.deadline}
        assert {command.grant.grant for command in commands if isinstance(command, Failed)} == due
        for key in due:
            model = self.live[key]
            theirs = (Failed, CloseWindow, FreeBlocks)
            self.end(model, tuple(c for c in commands if isinstance(c, theirs) and _speaks_of(c, model)))

    @invariant()
    def books_agree(self) -> None:
        self.table.check_invariants()
        assert {key: self.table.state(key, EPOCH) for key in self.live} == {k: model.state for k, model in self.live.items()}
        assert len(self.table) == len(self.live)
        assert {model.owner for model in self.live.values()} == set(self.blocks)
        for ends in self.told.values():
            assert ends in ([], [Completed], [Failed], [Completed, Failed])


def _speaks_of(command: Failed | CloseWindow | FreeBlocks, model: Model) -> bool:
    return command.owner == model.owner if isinstance(command, FreeBlocks) else command.grant == model.grant


TestGrantMachine = GrantMachine.TestCase
TestGrantMachine.settings = settings(max_examples=80, stateful_step_count=40)


def test_grant_takes_the_same_memory_in_a_pool_of_any_size() -> None:
    layout = Layout(layers=1, tensors=2, heads=1, head_dim=4, dtype=DType.FLOAT32, block_tokens=16, blocks=4_000_000)
    blocks = tuple(map(BlockId, range(0, layout.blocks, layout.blocks // 16)))
    table = GrantTable(layout)
    tracemalloc.start()
    try:
        table.open(Grant(GrantId(1), Epoch(1), RequestId("r"), blocks, 16 * len(blocks), 0), OwnerId("r"), 1.0)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < layout.blocks // 16
