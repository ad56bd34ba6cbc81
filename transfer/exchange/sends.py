"""The states and commands of :class:`~.offers.OfferTable`, and its events other than :mod:`.actions` and messages.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum, auto
from typing import TypeAlias

from msgspec import Struct

from kvferry.errors import KvferryError
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import Namespace
from kvferry.transfer.exchange.messages import Answer, ToRank
from kvferry.types import BlockId, DevicePath

__all__ = [
    "TRANSITIONS",
    "AbortPush",
    "Cancelled",
    "Command",
    "FeedPush",
    "PushEnded",
    "Record",
    "Respond",
    "SendEvent",
    "SendState",
    "StartPush",
    "Tick",
]


class SendState(IntEnum):
    """The state of one request on the prefill sidecar."""

    WAITING = auto()
    """The prompt has not been offered."""
    MATCHED = auto()
    """The request has found its offer, and waits for blocks to become readable."""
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


class Cancelled(Struct, frozen=True):
    call: int


class PushEnded(Struct, frozen=True):
    """An outgoing transfer has ended, and no longer reads its source blocks. It has no report if it never started."""

    call: int
    report: HandoffReport | None
    error: KvferryError | None


class Tick(Struct, frozen=True):
    """The periodic event on which deadlines are checked."""


class Respond(Struct, frozen=True):
    call: int
    answer: Answer


class StartPush(Struct, frozen=True):
    """Transfer the ticket's tokens from ``blocks``, of which ``num_layers`` leading layers are ready.

    ``key`` identifies the offer.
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


class FeedPush(Struct, frozen=True):
    call: int
    num_layers: int


class AbortPush(Struct, frozen=True):
    call: int
    error: KvferryError


class Record(Struct, frozen=True):
    """Command to log, count and trace the KV that one decode rank has received of an offer."""

    report: HandoffReport
    error: KvferryError | None
    namespace: Namespace
    trace: dict[str, str] | None
    started_at: float


Command: TypeAlias = Respond | StartPush | FeedPush | AbortPush | Record | ToRank
