"""The request states, I/O events and commands of the prefill sidecar's state machine, :class:`~.offers.OfferTable`.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum, auto
from typing import TypeAlias

from msgspec import Struct

from kvferry.errors import KvferryError
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import Namespace
from kvferry.transfer.exchange.messages import Answer, Request, ToRank
from kvferry.types import BlockId, DevicePath, RequestId


class SendState(IntEnum):
    """The state of one request on the prefill sidecar."""

    WAITING = auto()
    """The request waits for the prefill rank to announce that the prompt's prefill has started."""
    MATCHED = auto()
    """The prefill has started, and the decode rank's request for its KV waits until the blocks can be read."""
    STAGING = auto()
    PUSHING = auto()
    ABORTING = auto()
    """The request has failed, but its transfer may still read the source."""
    GONE = auto()


class SendEvent(IntEnum):
    OFFERED = auto()
    NEEDS_SLOTS = auto()
    READABLE = auto()
    PUSHED = auto()
    FAILED = auto()
    SERVED = auto()


_S = SendState
TRANSITIONS: dict[tuple[SendState, SendEvent], SendState] = {
    (_S.WAITING, SendEvent.OFFERED): _S.MATCHED,
    (_S.WAITING, SendEvent.FAILED): _S.GONE,
    (_S.MATCHED, SendEvent.NEEDS_SLOTS): _S.STAGING,
    (_S.MATCHED, SendEvent.READABLE): _S.PUSHING,
    (_S.MATCHED, SendEvent.FAILED): _S.GONE,
    (_S.MATCHED, SendEvent.SERVED): _S.GONE,
    (_S.STAGING, SendEvent.READABLE): _S.PUSHING,
    (_S.STAGING, SendEvent.FAILED): _S.GONE,
    (_S.PUSHING, SendEvent.PUSHED): _S.MATCHED,
    (_S.PUSHING, SendEvent.FAILED): _S.ABORTING,
    (_S.ABORTING, SendEvent.FAILED): _S.ABORTING,
    (_S.ABORTING, SendEvent.PUSHED): _S.GONE,
}


class Requested(Struct, frozen=True):
    """A request has arrived. Responses refer to it by ``call``. Only a request to send KV has a ``ticket``."""

    call: int
    request: Request
    ticket: Ticket | None = None


class Cancelled(Struct, frozen=True):
    """The decode rank has aborted or is lost. With the hand-off's ``name``, ``call`` may be one that is already answered."""

    call: int
    name: RequestId | None = None


class PushEnded(Struct, frozen=True):
    """Signals that an outgoing transfer has ended, and no longer reads its source blocks.

    ``report`` has the transfer's statistics, or is None if it never started.
    """

    call: int
    report: HandoffReport | None
    error: KvferryError | None


class Tick(Struct, frozen=True):
    """The periodic event on which deadlines are checked."""


class Respond(Struct, frozen=True):
    call: int
    answer: Answer


OnResponse: TypeAlias = Callable[[int, Answer], None]
"""Executes a :class:`Respond` command, given its fields."""


class StartPush(Struct, frozen=True):
    """Command to send KV from the local ``blocks`` to the receiver and destination blocks that ``ticket`` names.

    ``num_layers`` leading layers are ready so far. ``key`` is the prefill rank's ID for the prompt. With ``is_probe``, the
    blocks hold a test pattern instead, and ``key`` means nothing.
    """

    call: int
    key: int
    ticket: Ticket
    blocks: Sequence[BlockId]
    num_layers: int
    namespace: Namespace
    seconds: float
    from_device: bool
    path: DevicePath = DevicePath.STAGED
    view: int = 0
    is_probe: bool = False


class FeedPush(Struct, frozen=True):
    call: int
    num_layers: int


class AbortPush(Struct, frozen=True):
    call: int
    error: KvferryError


class Record(Struct, frozen=True):
    """Command to write the log entry, metrics and trace span for the transfer of a prompt's KV to one decode rank."""

    report: HandoffReport
    error: KvferryError | None
    namespace: Namespace
    trace: dict[str, str] | None
    started_at: float


Command: TypeAlias = Respond | StartPush | FeedPush | AbortPush | Record | ToRank
