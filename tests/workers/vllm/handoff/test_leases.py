"""Leases on prefilled KV."""

import pytest

from kvferry.transfer.exchange.messages import Offer, Pages, PageState, Renew
from kvferry.transfer.exchange.offers import OfferTable
from kvferry.transfer.exchange.sends import Requested, Tick
from kvferry.workers.vllm.messages.params import Renewals
from tests.fakes.transfer_engine import TICKET


@pytest.mark.parametrize(("queued_seconds", "expiry"), [(0, 60), (200, 255), (10_000, 600)])
def test_lease_on_prefilled_kv_is_renewed_while_its_decode_request_is_queued(queued_seconds, expiry):
    table = OfferTable(TICKET.target, TICKET.layout, 0)
    renewals = Renewals(60)
    expired = {}
    for key, name in enumerate(names := ("queued", "abandoned")):
        table.handle(Offer(key, name, (1,), keep_seconds=60), key)
        table.handle(Pages(key, 0, 1, PageState.READY, (0,)), key)
    renewals.add("decode", "queued", 0)
    for now in range(1, 700):
        if now > queued_seconds:
            renewals.discard("decode")
        for name in renewals.take_due(now):
            table.handle(Requested(now, Renew(name)), now)
        expired |= {names[released.key]: now for released in table.handle(Tick(), now)}
    assert expired == {"abandoned": 61, "queued": expiry}
