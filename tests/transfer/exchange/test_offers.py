"""When the prefill sidecar ends a hand-off, and what it keeps from its rank. tests/sim/handoff covers the orders of events."""

import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.daemon.rpc.connector import Outcomes
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.offers import OfferTable
from kvferry.transfer.exchange.sends import Cancelled, PushEnded, Requested, Respond, Tick
from kvferry.transfer.exchange.serving.completion import find_share
from kvferry.transfer.exchange.turns import Turns
from kvferry.transfer.exchange.unfinished import Unfinished
from kvferry.types import DevicePath
from tests.fakes.transfer_engine import LAYOUT, REPORT, TICKET, make_ticket


def open_table(key, **terms):
    table = OfferTable(TICKET.target, LAYOUT, 0)
    table.handle(m.Offer(key, "prompt", (1,), **terms), 0)
    table.handle(m.Pages(key, 0, 1, m.PageState.READY, (0,)), 0)
    return table


@pytest.mark.parametrize("num_readers", [1, 6, 7, 10])
def test_kv_is_released_with_its_last_reader(num_readers):
    table = open_table(key=1)
    for reader in range(num_readers):
        assert table.has_offer("prompt")
        request = m.Finish("prompt", reader=reader, num_readers=num_readers)
        commands = table.handle(Requested(reader, request), 0)
    assert commands[-1] == m.Released(1)
    assert table.is_empty


def test_lost_receiver_ends_only_the_offer_that_it_has_asked_for():
    table = open_table(key=1)
    watch = m.Watch("prompt", num_blocks=1)
    table.handle(Requested(1, watch), 0)
    table.handle(m.Offer(2, "prompt", (1,)), 0)
    table.handle(m.Pages(2, 0, 1, m.PageState.READY, (0,)), 0)
    table.handle(Requested(2, watch), 0)
    assert table.handle(Cancelled(1, "prompt"), 0) == []
    [released] = table.handle(Cancelled(2, "prompt"), 0)
    assert released.key == 2
    assert "the receiver of prompt" in str(released.error)


def test_watch_does_not_wait_for_blocks_that_its_receiver_has_cached():
    table = OfferTable(TICKET.target, LAYOUT, 0)
    table.handle(m.Offer(1, "prompt", (2, 2)), 0)
    table.handle(Requested(1, m.Watch("prompt", num_blocks=4, num_cached=2, num_missing=(1, 1))), 0)
    [first] = table.handle(m.Pages(1, 1, 1, m.PageState.DOWNLOADING), 0)
    assert first.answer.promised == (1, 0)
    [last] = table.handle(m.Pages(1, 3, 1, m.PageState.DOWNLOADING), 0)
    assert (last.answer.promised, last.answer.error) == (None, None)


@pytest.mark.parametrize("last", [m.Send("prompt"), m.Send("prompt", number=1, num_segments=2, reader=1), m.Finish("prompt")])
def test_receiver_that_has_sent_its_last_request_may_leave_before_the_other_readers(last):
    unfinished = Unfinished()
    unfinished.note(m.Watch("prompt"), "watch")
    unfinished.note(m.Return("prompt", returned=m.Returned(1)), "return")
    assert unfinished.list_values() == ["watch"]
    unfinished.note(last, "last")
    assert unfinished.list_values() == []


def test_the_smallest_missing_share_keeps_a_handoff_open():
    num_readers = 1000
    request = m.Send("prompt", num_blocks=m.MAX_BLOCKS)
    served = find_share(request, m.MAX_BLOCKS - 1, num_readers)
    for reader in range(1, num_readers):
        served += find_share(m.Send("prompt", num_blocks=reader), reader, num_readers)
    assert not served.is_whole
    assert (served + find_share(request, 1, num_readers)).is_whole


@pytest.mark.parametrize("key", [-1, 0, 1])
@pytest.mark.parametrize("error", [None, PeerUnavailableError("the link is down")])
def test_a_probe_is_hidden_from_the_rank_and_leaves_its_offers_alone(key, error):
    table = open_table(key)
    table.handle(m.Exposed(token=7, paths=(DevicePath.RDMA,), spare=3), 0)
    request = m.Send("probe", block_tokens=LAYOUT.block_tokens, num_blocks=1, path=DevicePath.RDMA, is_probe=True)

    [push] = table.handle(Requested(1, request, make_ticket("probe")), 0)
    assert push.is_probe
    assert push.blocks == [3]
    [released] = table.handle(m.Withdraw(key), 0)
    assert released.key == key
    [response] = table.handle(PushEnded(1, REPORT, error), 0)
    assert isinstance(response, Respond)
    assert response.answer.error is error
    assert table.is_empty


def test_the_response_that_completes_a_handoff_waits_for_its_metadata():
    table = open_table(key=1, awaits_metadata=True)
    for reader in range(3):
        request = m.Send("prompt", block_tokens=LAYOUT.block_tokens, num_blocks=1, reader=reader, num_readers=3)
        table.handle(Requested(reader, request, make_ticket("prompt")), 0)
    assert [len(table.handle(PushEnded(reader, REPORT, None), 0)) for reader in range(3)] == [1, 1, 0]

    response, *_ = table.handle(m.Pages(1, 0, 1, m.PageState.READY, (0,), metadata=b"token"), 0)
    assert response.answer.metadata == b"token"
    assert table.is_empty


async def test_request_starts_out_of_turn_before_it_could_time_out_and_the_router_learns_of_both_waits(monkeypatch):
    monkeypatch.setattr(Turns, "choose_part_bytes", lambda *_: 1)
    monkeypatch.setattr("kvferry.transfer.exchange.turns._MIN_PART_BYTES", 1)
    table = OfferTable(TICKET.target, LAYOUT, 0)
    for key, name in enumerate("abc"):
        table.handle(m.Offer(key, name, (1,)), 0)
        table.handle(m.Pages(key, 0, 1, m.PageState.READY, (0,)), 0)
        request = m.Send(name, block_tokens=LAYOUT.block_tokens, num_blocks=1, num_readers=1, seconds=30, queue_seconds=80)
        table.handle(Requested(key, request, make_ticket(name)), 0)
    assert [[push.call for push in table.handle(Tick(), now)] for now in (1, 9, 11)] == [[1], [], [2]]

    response, *_ = table.handle(PushEnded(2, REPORT, None), 12)
    outcomes = Outcomes()
    outcomes.track(0, request, make_ticket("c"), lambda _: None)(response.answer)
    report = await outcomes.get_handoff("c", None)
    assert (report.queue_seconds, report.transfer_seconds) == (91, REPORT.transfer_seconds)


@pytest.mark.parametrize(
    ("part_blocks", "load_tokens", "names", "expected"),
    [(4, 0, "a", ""), (3, 0, "a", "a"), (4, 1000, "a", "a"), (4, 0, "ab", "b")],
    ids=["brief", "too long", "has a turn at its receiver", "not alone"],
)
def test_lone_brief_request_takes_no_turn(monkeypatch, part_blocks, load_tokens, names, expected):
    with_turns = []
    monkeypatch.setattr(Turns, "choose_part_bytes", lambda *_: part_blocks * LAYOUT.block_bytes)
    monkeypatch.setattr(Turns, "begin_part", lambda _, turn, *__: with_turns.append(turn.name))
    monkeypatch.setattr("kvferry.transfer.exchange.turns._MIN_PART_BYTES", 1)
    table = OfferTable(TICKET.target, LAYOUT, 0)
    for key, name in enumerate(names):
        table.handle(m.Offer(key, name, (1,)), 0)
        table.handle(m.Pages(key, 0, 1, m.PageState.READY, (0,)), 0)
        request = m.Send(name, block_tokens=LAYOUT.block_tokens, num_blocks=1, load_tokens=load_tokens)
        [push] = table.handle(Requested(key, request, make_ticket(name)), 0)
        assert push.call == key
    assert with_turns == list(expected)
