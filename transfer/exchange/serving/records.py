"""The state of one offer and of one request on the prefill sidecar."""

from __future__ import annotations

from math import inf
from typing import Any, Generic, TypeAlias, TypeVar

from msgspec import Struct, field

from kvferry.errors import (
    KvferryError,
)
from kvferry.handoff import HandoffReport, Ticket
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.messages import Answer, PageState
from kvferry.transfer.exchange.pages import PageTable
from kvferry.transfer.exchange.reading import Reading, Run
from kvferry.transfer.exchange.sends import (
    Command,
    OnResponse,
    Respond,
    SendState,
)
from kvferry.transfer.exchange.serving.completion import NOTHING, Share
from kvferry.transfer.exchange.tally import Tally
from kvferry.transfer.exchange.turns import Turn
from kvferry.types import NodeAddress

_NO_READING = Reading(0, (), ())

_R = TypeVar("_R", bound=m.OfferRequest)


class OfferRecord(Struct, eq=False):
    """A prompt's KV on the prefill rank, and what has been served of it.

    Attributes:
        is_probe: The sidecar itself offers a test pattern, which verifies a GPU-to-GPU path. The rank does not know this offer,
            so ``terms.key`` means nothing, and it is left out of the statistics.
        requested: The decode rank and the segment of each request for KV so far.
        calls: All requests so far, including the answered ones. They tell this offer from an earlier one of the same name.
        is_direct: Whether all transfers went from GPU to GPU. It is None before the first.
        expects_direct: The same for the requests so far, as the rank has been told.
        is_aborted: Either side ended the hand-off on purpose, so it is not counted as a failure of the link.
    """

    terms: m.Offer
    pages: PageTable
    is_probe: bool = False
    sends: dict[int, CallRecord[Any]] = field(default_factory=dict)
    requested: set[tuple[int, int]] = field(default_factory=set)
    calls: list[int] = field(default_factory=list)
    tallies: dict[NodeAddress, Tally] = field(default_factory=dict)
    reports: list[HandoffReport] = field(default_factory=list)
    turns: dict[object, Turn[Waiters]] = field(default_factory=dict)
    num_layers: int = 0
    metadata: bytes = b""
    served: Share = NOTHING
    computed_at: float = inf
    deadline: float = inf
    has_readers: bool = False
    is_watched: bool = False
    is_direct: bool | None = None
    expects_direct: bool | None = None
    is_closed: bool = False
    is_aborted: bool = False
    error: KvferryError | None = None


class Waiters(Struct):
    """One decode rank's requests for an offer that wait for their turn, and since when."""

    sends: dict[SendRecord, None] = field(default_factory=dict)
    since: float = inf


class Ahead(Struct):
    """The next part of a request's KV, up to token ``end``, which is copied to host memory while the current part is sent."""

    job: int
    end: int
    slots: tuple[int, ...] | None = None


class CallRecord(Struct, Generic[_R], eq=False):
    """The prefill sidecar's progress in serving one request of a decode rank.

    The requested tokens before ``cursor`` have been delivered, and those from there to ``end`` are in the current transfer.

    Attributes:
        credited: For a watch, the token ranges whose KV the decode rank has since asked for in other requests.
        unsent: For a GPU-to-GPU request, which may be served out of order, the token ranges that have not been delivered.
        part_report: The report of the current part, if that has been delivered but still counts on the link.
        queue_seconds: The time that it has waited for its turn, on either side, and that no report includes yet.
    """

    call: int
    request: _R
    ticket: Ticket | None
    deadline: float
    push_deadline: float = inf
    state: SendState = SendState.WAITING
    offer: OfferRecord | None = None
    reading: Reading = _NO_READING
    promised: tuple[int, ...] = ()
    credited: tuple[Run, ...] = ()
    unsent: list[Run] | None = None
    cursor: int = 0
    end: int = 0
    source: PageState = PageState.UNKNOWN
    runs: list[Run] = field(default_factory=list)
    job: int = 0
    ahead: Ahead | None = None
    turn: Turn[Waiters] | None = None
    part_bytes: int = 0
    part_report: HandoffReport | None = None
    queue_seconds: float = 0.0
    tally: Tally | None = None
    reports: list[HandoffReport] = field(default_factory=list)
    error: KvferryError | None = None


SendRecord: TypeAlias = CallRecord[m.Send]


class Outbox:
    """Collects the commands that one event causes. ``now`` is the time of that event.

    Attributes:
        respond: Takes a call's ID and a response to it. By default it adds a command.
    """

    def __init__(self, respond: OnResponse | None = None) -> None:
        self.now = 0.0
        self.commands: list[Command] = []
        self.respond = respond or self._add_response

    def begin(self, now: float) -> list[Command]:
        """Start on the next event, and return the list that receives its commands."""
        self.now = now
        self.commands = []
        return self.commands

    def notify_rank(self, offer: OfferRecord, message: m.ToRank) -> None:
        """Send the rank a message about an offer, if the offer is the rank's."""
        if not offer.is_probe:
            self.commands.append(message)

    def _add_response(self, call: int, answer: Answer) -> None:
        self.commands.append(Respond(call, answer))
