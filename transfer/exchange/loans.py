"""Adapts NIXL transfers, in which the receiver pulls KV, to the hand-off state machines, which expect the sender to push.

A *loan* is the period in which a decode rank may read a prefill rank's blocks. It starts when the prefill sidecar sends the list
of blocks, and ends when the decode rank reports that it has stopped reading. An abort need not wait for the read, because the
decode rank uses the KV only if the prefill sidecar confirms it afterwards.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import count

from kvferry.common.protocol.formats import has_token_rows
from kvferry.control import Receive
from kvferry.errors import KvferryError
from kvferry.handoff import Grant, HandoffReport, Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange.direct import make_path_error, read_layout
from kvferry.transfer.exchange.messages import Answer, Exposed, Loan, Reply, Returned
from kvferry.transfer.exchange.sends import StartPush
from kvferry.transfer.plan import require_compatible, require_same_fingerprint
from kvferry.types import DevicePath, Epoch, GrantId, Path, RequestId

NO_GRANT = Grant(GrantId(0), Epoch(0), RequestId(""), (), 0, 0)

_OnEnd = Callable[[HandoffReport | None, KvferryError | None], None]


class _Lending:
    def __init__(self, end: Callable[[Returned | None, KvferryError | None], None]) -> None:
        self.end = end

    def feed(self, num_layers: int) -> None:
        """Ignore a report that prefill has computed more layers. NIXL reads a block only once all its layers are complete."""

    def abort(self, error: KvferryError) -> None:
        self.end(None, error)


class Loans:
    """Tracks the blocks that decode ranks are reading from this rank by NIXL.

    ``pool`` supplies the address, layout and model fingerprint of this rank's pool. Call the methods under the lock of the rank's
    ``Exchange``.
    """

    def __init__(self, pool: Ticket, exposed: Mapping[int, Exposed], now: Callable[[], float]) -> None:
        self._pool = pool
        self._exposed = exposed
        self._now = now
        # Start the IDs of NIXL reads at a random number, so that a late message from before a restart or reconnect cannot be
        # mistaken for one about a new read.
        self._numbers = count(secrets.randbits(62))
        self._open: dict[int, _Lending] = {}
        self._compatible: Ticket | None = None

    def describe_blocks(self, wanted: Receive, view: int) -> Ticket:
        """Return a ticket for the blocks into which this rank will read. It lets no peer write them."""
        grant = Grant(NO_GRANT.grant, NO_GRANT.epoch, wanted.request, wanted.blocks, wanted.tokens, wanted.cached_tokens)
        return replace(self._pool, grant=grant, layout=_find_layout(self._pool, self._exposed.get(view)))

    def lend(self, order: StartPush, reply: Reply, on_end: _OnEnd) -> _Lending:
        pool = self._pool
        exposed = self._exposed[order.view]  # Other ranks refuse the request.
        ticket = order.ticket
        started_at = self._now()
        key = next(self._numbers)
        grant = ticket.grant

        def end(returned: Returned | None, error: KvferryError | None) -> None:
            if self._open.pop(key, None) is not None:
                done = returned or Returned(0)
                seconds = self._now() - started_at
                sizes = grant.tokens, done.num_bytes, done.num_pages
                on_end(HandoffReport(grant.request, pool.target, ticket.target, Path.NIXL, *sizes, seconds, seconds), error)

        lending = self._open[key] = _Lending(end)
        try:
            self._require_compatible(pool, layout := _find_layout(pool, exposed), ticket)
        except KvferryError as error:
            lending.abort(error)
        else:
            description = exposed.description if order.is_probe else b""
            is_by_token = layout.block_tokens != ticket.layout.block_tokens and has_token_rows(ticket.fingerprint)
            blocks = tuple(order.blocks)
            loan = Loan(key, exposed.token, blocks, grant.cached_tokens, grant.tokens, description, is_by_token=is_by_token)
            reply(Answer(promised=(), loan=loan))
        return lending

    def end(self, returned: Returned | None) -> None:
        """Handle a decode rank's report that its NIXL read is over: end that transfer, unless it has already been aborted."""
        if returned and (lending := self._open.get(returned.number)):
            lending.end(returned, make_path_error(DevicePath.NIXL, returned.failure) if returned.failure else None)

    def _require_compatible(self, ours: Ticket, layout: Layout, theirs: Ticket) -> None:
        known = self._compatible
        if known is None or known.layout is not theirs.layout or known.fingerprint is not theirs.fingerprint:
            require_same_fingerprint(ours.fingerprint, theirs.fingerprint, str(theirs.target))
            require_compatible(layout, theirs.layout, str(theirs.target))
            self._compatible = theirs


def _find_layout(pool: Ticket, exposed: Exposed | None) -> Layout:
    return read_layout(exposed.layout) if exposed and exposed.view else pool.layout
