"""The requests that a prefill rank serves, with one type per action. Pure (no I/O).

On the wire they are all a :class:`~.messages.Request`. The field ``call`` is the ID by which responses are matched with
their request.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from kvferry.handoff import Ticket
from kvferry.transfer.exchange.messages import Action, Kind, Request, Returned
from kvferry.transfer.exchange.reading import make_refusal
from kvferry.types import RequestId


class Send(Struct, frozen=True):
    """A decode rank's request that the prefill side send it KV. ``ticket`` has its address and destination blocks."""

    call: int
    request: Request
    ticket: Ticket


class Watch(Struct, frozen=True):
    """A request that is answered whenever the prefill rank can supply more of the blocks that the decode rank lacks."""

    call: int
    request: Request


class Finish(Struct, frozen=True):
    """A request by which a decode rank reports that it needs no more of a prompt's KV.

    Once the prefill rank can supply all blocks, its sidecar responds with the prompt's metadata and stops keeping the KV for this
    decode rank.
    """

    call: int
    request: Request


class AwaitStart(Struct, frozen=True):
    """A router's call to a prefill sidecar that returns once the prefill of a given prompt has started."""

    call: int
    request: Request


class Notify(Struct, frozen=True):
    """A request that delivers ``note``, opaque bytes from a decode rank, to a prefill rank from which it needs no KV."""

    call: int
    kind: Kind
    name: RequestId
    note: bytes


class Decline(Struct, frozen=True):
    """A decode rank's request to cancel a hand-off, even if the prefill rank has not announced that prompt's KV yet."""

    call: int
    kind: Kind
    name: RequestId


class Renew(Struct, frozen=True):
    """A request that the prefill rank keep a computed prompt's KV for another ``Offer.keep_seconds``."""

    call: int
    name: RequestId


class Return(Struct, frozen=True):
    """A report that a decode rank has finished reading blocks by NIXL."""

    call: int
    returned: Returned | None


Wait: TypeAlias = Send | Watch | Finish | AwaitStart
"""The requests that a sidecar cannot answer until its prefill rank has announced the prompt's hand-off.

All other requests are answered at once.
"""


def read_action(call: int, request: Request, ticket: Ticket | None) -> Wait | Notify | Decline | Renew | Return:
    """Convert a decode rank's generic ``Request`` message to the specific class that its ``action`` field selects.

    ``ticket`` names the destination blocks, which only a request to send KV needs. Raises ProtocolError if such a request lacks a
    ticket, or if a request that only waits for the prefill has one.
    """
    match request.action:
        case Action.SEND if ticket is not None:
            return Send(call, request, ticket)
        case Action.WATCH if ticket is None:
            return Watch(call, request)
        case Action.FINISH if ticket is None:
            return Finish(call, request)
        case Action.AWAIT_START if ticket is None:
            return AwaitStart(call, request)
        case Action.NOTIFY:
            return Notify(call, request.kind, request.name, request.note)
        case Action.DECLINE:
            return Decline(call, request.kind, request.name)
        case Action.RENEW:
            return Renew(call, request.name)
        case Action.RETURN:
            return Return(call, request.returned)
        case _:
            raise make_refusal(request.name, "only a request for KV has a ticket")
