"""The requests that a prefill rank serves, with one type per action. Pure (no I/O).

On the wire they are all a :class:`~.messages.Request`, which released sidecars expect. ``call`` identifies one for its answers.
"""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from kvferry.handoff import Ticket
from kvferry.transfer.exchange.messages import Action, Kind, Request, Returned
from kvferry.transfer.exchange.reading import make_refusal
from kvferry.types import RequestId

__all__ = ["AwaitStart", "Decline", "Finish", "Notify", "Renew", "Return", "Send", "Wait", "Watch", "read_action"]


class Send(Struct, frozen=True):
    """A request to send KV into the grant of ``ticket``."""

    call: int
    request: Request
    ticket: Ticket


class Watch(Struct, frozen=True):
    """A request that is answered whenever the prefill rank can supply more of the blocks that the decode rank lacks."""

    call: int
    request: Request


class Finish(Struct, frozen=True):
    """A request from a decode rank that needs no more KV.

    Once all blocks are available, it gets the offer's metadata and counts as served.
    """

    call: int
    request: Request


class AwaitStart(Struct, frozen=True):
    """A request that is answered once the prompt's prefill has started."""

    call: int
    request: Request


class Notify(Struct, frozen=True):
    """A request that only passes a decode rank's ``note`` to a prefill rank from which it needs no KV."""

    call: int
    kind: Kind
    name: RequestId
    note: bytes


class Decline(Struct, frozen=True):
    """A request to end a hand-off, whether or not it has been offered."""

    call: int
    kind: Kind
    name: RequestId


class Renew(Struct, frozen=True):
    """A request to keep a fully computed offer for another ``keep_seconds``."""

    call: int
    name: RequestId


class Return(Struct, frozen=True):
    """A report that a decode rank has finished reading blocks by NIXL."""

    call: int
    returned: Returned | None


Wait: TypeAlias = Send | Watch | Finish | AwaitStart
"""The kinds of request that wait until the prefill rank has offered the prompt. All others are answered at once."""


def read_action(call: int, request: Request, ticket: Ticket | None) -> Wait | Notify | Decline | Renew | Return:
    """Return what a request asks for. Raises ProtocolError if it lacks a ticket, or has one that it cannot use."""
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
