"""The order in which the prefill sidecar confirms a transfer, reports it and releases its offer."""

import asyncio
from unittest import mock

import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.driver import Exchange
from tests.fakes.transfer_engine import REPORT, TICKET, make_ticket


class Sidecar:
    """An exchange with one transfer in flight. ``events`` has what it has told the peer, the log and the rank."""

    def __init__(self, *, is_client=False):
        self.events = []
        self._plane = mock.Mock(record=lambda _: self.events.append("record"))
        rank = mock.Mock(send=self.events.extend, is_revoked=lambda _: False)
        self.exchange = Exchange(TICKET, 0, self._plane, rank)
        self.exchange.receive([m.Offer(1, "r", (1,), wants_reports=is_client), m.Pages(1, 0, 1, m.PageState.READY, (0,))])
        request = m.Send("r", local_rank=0 if is_client else None, num_blocks=1)
        self.exchange.submit(request, make_ticket("r"), self._reply)

    def end_transfer(self, error=None):
        _, on_end, _ = self._plane.start_push.call_args.args
        on_end(REPORT, error)

    def _reply(self, answer):
        self.was_open_at_reply = self.exchange.offers.has_offer("r")
        self.events.append("failure" if answer.error else "confirmation")


async def test_confirmation_precedes_the_bookkeeping_and_the_release_follows_on_a_timer():
    sidecar = Sidecar()
    sidecar.end_transfer()
    assert sidecar.was_open_at_reply
    assert sidecar.events == ["confirmation", "record"]
    async with asyncio.timeout(30):
        while len(sidecar.events) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    assert sidecar.events[2:] == [m.Released(1, is_direct=False)]


@pytest.mark.parametrize("reason", ["client", "failure", "earlier offer", "later offer"])
async def test_release_that_the_rank_may_wait_for_is_not_delayed(reason):
    sidecar = Sidecar(is_client=reason == "client")
    other = m.Offer(2, "other", (1,))
    if reason == "earlier offer":
        sidecar.exchange.receive([other])
    sidecar.end_transfer(PeerUnavailableError("it is gone") if reason == "failure" else None)
    if reason == "later offer":
        sidecar.exchange.receive([other])
    assert isinstance(sidecar.events[-1], m.Released)
