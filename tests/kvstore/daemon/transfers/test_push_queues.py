"""What is announced against a slow book-keeper: each push gets its own, in order, and nonsense hurts its own push only."""

from __future__ import annotations

import dataclasses

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvferry.errors import ProtocolError
from kvferry.handoff import Grant, PagesReady
from kvferry.kvstore.daemon.transfers import push_queues as announced_module
from kvferry.kvstore.daemon.transfers.push_queues import EARLY_SECONDS, MAX_EARLY, PushQueues
from kvferry.transfer.send.doorbell import Announcement, Kind
from kvferry.types import Epoch, GrantId, RequestId

LAYERS = 4
GRANT = Grant(GrantId(1), Epoch(1), RequestId("r"), (), tokens=10, cached_tokens=4)


def pages(push: int, layer: int = 0, layers: int = 1, token: int = 4, tokens: int = 6) -> Announcement:
    return Announcement(push, layer, layers, token, tokens, Kind.PAGES, 0)


def last(push: int) -> Announcement:
    return Announcement(push, 0, 0, 0, 0, Kind.LAST, 0)


def spans(announced: PushQueues, push: int) -> list[PagesReady]:
    """All that waits, taken."""
    found = []
    while (span := announced.first(push)) is not None:
        found.append(span)
        announced.taken(push)
    return found


@dataclasses.dataclass
class Expected:
    """One push as the reference sees it."""

    open: bool
    spans: list[PagesReady]
    whole: bool = False
    ended: bool = False


class Books(RuleBasedStateMachine):
    """Correct workers, several pushes, every order of opening, announcing and ending."""

    def __init__(self) -> None:
        super().__init__()
        self.announced = PushQueues(LAYERS)
        self.pushes: dict[int, Expected] = {}

    @rule(push=st.integers(0, 4), layer=st.integers(0, LAYERS - 1), first=st.integers(0, 9), tokens=st.integers(1, 12))
    def announce(self, push: int, layer: int, first: int, tokens: int) -> None:
        expected = self.pushes.setdefault(push, Expected(False, []))
        if expected.whole or expected.ended:
            return
        self.announced.take([pages(push, layer, 1, first, tokens)], 0.0)
        owed = [token for token in range(first, first + tokens) if GRANT.cached_tokens <= token < GRANT.tokens]
        if owed:
            expected.spans.append(PagesReady(layer, 1, owed[0], len(owed)))

    @rule(push=st.integers(0, 4))
    def announce_last(self, push: int) -> None:
        expected = self.pushes.setdefault(push, Expected(False, []))
        if not expected.whole and not expected.ended:
            self.announced.take([last(push)], 0.0)
            expected.whole = True

    @rule(push=st.integers(0, 4))
    def open(self, push: int) -> None:
        expected = self.pushes.setdefault(push, Expected(False, []))
        if expected.open or expected.ended:
            with pytest.raises(ProtocolError, match="already used"):
                self.announced.expect(push, GRANT)
        else:
            self.announced.expect(push, GRANT)
            expected.open = True

    @rule(push=st.integers(0, 4))
    def take(self, push: int) -> None:
        expected = self.pushes.get(push)
        span = self.announced.first(push)
        if expected is None or not expected.open or not expected.spans:
            assert span is None
        else:
            assert span == expected.spans.pop(0)
            self.announced.taken(push)

    @rule(push=st.integers(0, 4))
    def end(self, push: int) -> None:
        expected = self.pushes.get(push)
        self.announced.forget(push)
        if expected is not None and expected.open:
            expected.open = False
            expected.ended = True

    @invariant()
    def agrees(self) -> None:
        self.announced.check_invariants()
        for push, expected in self.pushes.items():
            assert self.announced.is_whole(push) == (expected.open and expected.whole and not expected.spans)


TestBooks = Books.TestCase


ANY_RECORD = st.builds(Announcement, *[st.integers(0, 2**32 - 1) | st.integers(0, 5)] * 7)
NEARLY_VALID = st.builds(pages, st.just(1), st.integers(0, 4), st.integers(0, 3), st.integers(3, 8), st.integers(0, 4))


@given(st.lists(ANY_RECORD | NEARLY_VALID, max_size=30))
@example([pages(1, 1, 2, 5, 3)])
def test_ready_pages_of_a_transfer_are_queued_despite_invalid_reports_for_other_transfers(records: list[Announcement]) -> None:
    announced = PushQueues(LAYERS)
    mine = 2**40
    announced.expect(1, GRANT)
    announced.expect(mine, GRANT)
    correct = [pages(mine, layer) for layer in range(LAYERS)]
    between = len(records) // LAYERS + 1
    mixed = [one for layer in range(LAYERS) for one in (correct[layer], *records[layer * between : (layer + 1) * between])]
    announced.take([*mixed, last(mine)], 0.0)
    announced.check_invariants()
    assert spans(announced, mine) == [PagesReady(0, LAYERS, 4, 6)], "adjacent layers are merged"
    assert announced.is_whole(mine)
    try:
        for span in spans(announced, 1):
            assert span.layers >= 1
            assert span.first_layer + span.layers <= LAYERS
            assert span.first_token >= GRANT.cached_tokens
            assert 1 <= span.tokens <= GRANT.tokens - span.first_token
    except ProtocolError:
        pass  # it was nonsense, and said so


@pytest.mark.parametrize(
    ("record", "why"),
    [
        (pages(1, LAYERS), "has only 4 layers"),
        (pages(1, 0, LAYERS + 1), "has only 4 layers"),
        (pages(1, layers=0), "covers no page"),
        (pages(1, tokens=0), "covers no page"),
        (pages(1)._replace(kind=0), "kind is unknown"),
        (pages(1)._replace(kind=3), "kind is unknown"),
        (pages(1)._replace(reserved=1), "reserved"),
    ],
)
def test_invalid_pages_ready_message_fails_the_outgoing_transfer_and_drops_its_queued_pages(
    record: Announcement, why: str
) -> None:
    announced = PushQueues(LAYERS)
    announced.expect(1, GRANT)
    announced.take([pages(1), record, pages(1, 1), last(1)], 0.0)
    with pytest.raises(ProtocolError, match=why):
        announced.first(1)
    assert not announced.is_whole(1)
    assert announced.dropped == 3


def test_reporting_more_ready_pages_after_a_handoffs_final_report_is_a_protocol_error() -> None:
    announced = PushQueues(LAYERS)
    announced.expect(1, GRANT)
    announced.take([last(1), pages(1)], 0.0)
    with pytest.raises(ProtocolError, match="follows the final record"):
        announced.first(1)


def test_outgoing_transfer_fails_if_too_many_reports_of_ready_pages_are_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(announced_module, "MAX_WAITING", 3)
    announced = PushQueues(LAYERS)
    announced.expect(1, GRANT)
    announced.take([pages(1)] * 3, 0.0)
    assert announced.first(1) is not None
    announced.take([pages(1)], 0.0)
    announced.check_invariants()
    with pytest.raises(ProtocolError, match="already queued"):
        announced.first(1)


def test_transfer_is_refused_if_it_starts_after_the_reports_of_its_ready_pages_have_expired() -> None:
    announced = PushQueues(LAYERS)
    announced.take([pages(1), pages(2)], 10.0)
    announced.expire(10.0 + EARLY_SECONDS - 0.1)
    announced.expect(1, GRANT)
    announced.expire(10.0 + EARLY_SECONDS)
    assert announced.dropped == 1
    with pytest.raises(ProtocolError, match="have expired"):
        announced.expect(2, GRANT)
    announced.take([pages(2)], 20.0)
    assert announced.dropped == 2
    announced.check_invariants()
    assert len(spans(announced, 1)) == 1


def test_oldest_transfer_is_dropped_if_too_many_pages_are_reported_ready_before_their_transfers_start() -> None:
    announced = PushQueues(LAYERS)
    announced.take([pages(1)] * 10, 0.0)
    announced.take([pages(2)] * (MAX_EARLY - 10 + 1), 0.0)
    announced.check_invariants()
    assert announced.dropped == 10
    announced.expect(2, GRANT)
    with pytest.raises(ProtocolError):
        announced.expect(1, GRANT)
    for push in range(10, 20_000):
        announced.take([pages(push)], 0.0)
    announced.check_invariants()


def test_page_ready_messages_are_dropped_if_too_many_arrive_before_their_transfer_starts() -> None:
    announced = PushQueues(LAYERS)
    announced.take([pages(1)] * (MAX_EARLY + 5), 0.0)
    announced.check_invariants()
    assert announced.dropped == MAX_EARLY + 5
    announced.take([pages(2)], 0.0)
    announced.expect(2, GRANT)
    assert len(spans(announced, 2)) == 1
