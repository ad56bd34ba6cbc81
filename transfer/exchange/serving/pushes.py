"""Starts the transfer of a request's current part, the tokens from its ``cursor`` to its ``end``."""

from __future__ import annotations

from typing import Any

from kvferry.handoff import Grant, Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import PageState
from kvferry.transfer.exchange.sends import (
    SendEvent,
    StartPush,
)
from kvferry.transfer.exchange.serving.records import OfferRecord, Outbox, SendRecord
from kvferry.transfer.exchange.serving.requests import OpenRequests
from kvferry.transfer.exchange.tally import Tally
from kvferry.types import DevicePath


class Pushes:
    """Turns a part whose source blocks are known into a ``StartPush`` command."""

    def __init__(self, layout: Layout, outbox: Outbox, requests: OpenRequests) -> None:
        self._layout = layout
        self._outbox = outbox
        self._requests = requests

    def start(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, blocks: list[int] | tuple[int, ...]) -> None:
        request = send.request
        now = self._outbox.now
        self._requests.apply(send, SendEvent.READABLE)
        send.tally = offer.tallies.setdefault(ticket.target, Tally(now, request.trace, request.detail))
        send.tally.begin(now)

        is_direct = request.path is not DevicePath.STAGED
        offer.is_direct = is_direct and offer.is_direct is not False
        if is_direct:
            send.push_deadline = now + request.transfer_seconds
        if send.cursor != ticket.grant.cached_tokens or send.end != ticket.grant.tokens:
            ticket = _narrow(ticket, send.cursor, send.end)
        block_tokens = ticket.layout.block_tokens if request.view else self._layout.block_tokens
        table: list[Any] = [0] * (send.cursor // block_tokens)  # The blocks before the part are not read.
        table += blocks
        push = StartPush(
            call=send.call,
            key=offer.terms.key,
            ticket=ticket,
            blocks=table,
            num_layers=offer.num_layers if send.source is PageState.COMPUTING else self._layout.layers,
            namespace=offer.terms.namespace,
            seconds=send.deadline - now,
            from_device=send.source is PageState.ON_DEVICE,
            path=request.path,
            view=request.view,
            is_probe=offer.is_probe,
        )
        self._outbox.commands.append(push)


def _narrow(ticket: Ticket, first: int, end: int) -> Ticket:
    """Return a ticket for the tokens from ``first`` to ``end`` of a grant."""
    whole = ticket.grant
    blocks = whole.blocks[: -(-end // ticket.layout.block_tokens)]
    grant = Grant(
        whole.grant, whole.epoch, whole.request, blocks, tokens=end, cached_tokens=first, checksum_every=whole.checksum_every
    )
    return Ticket(grant, ticket.target, ticket.endpoint, ticket.layout, ticket.fingerprint)
