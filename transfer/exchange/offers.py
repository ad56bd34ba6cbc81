"""The prefill sidecar's state machine, which decides what KV to transfer to which decode rank, and when. Pure (no I/O).

An *offer* is a prompt's KV on one prefill rank. A request for it is served in token order, by one transfer (a *push*) for each
range of blocks that has become readable. An offer ends when all its decode ranks (*readers*) are served or one fails. The rank
may free its blocks once no transfer reads them. :mod:`.kinds` has the rules that differ between vLLM and the Python client.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from math import inf
from typing import Any, cast

from msgspec import Struct, field

from kvferry.errors import (
    CancelledByCallerError,
    ConfigError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    StaleGrantError,
)
from kvferry.handoff import Grant, HandoffReport, Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.actions import AwaitStart, Decline, Finish, Notify, Renew, Send, Wait, Watch
from kvferry.transfer.exchange.direct import (
    UNREACHABLE_SECONDS,
    find_obstacle,
    is_path_failure,
    is_rdma_unreachable,
    make_path_error,
    make_pattern_offer,
)
from kvferry.transfer.exchange.kinds import POLICIES, Policy, make_receiver_error
from kvferry.transfer.exchange.messages import Answer, Kind, PageState, Request
from kvferry.transfer.exchange.names import Names
from kvferry.transfer.exchange.pages import PageTable
from kvferry.transfer.exchange.promises import limit_promise
from kvferry.transfer.exchange.reading import WHERE, Reading, Run, locate, make_interrupted_error, make_length_error, make_refusal
from kvferry.transfer.exchange.sends import (
    TRANSITIONS,
    AbortPush,
    Cancelled,
    Command,
    FeedPush,
    PushEnded,
    Record,
    Respond,
    SendEvent,
    SendState,
    StartPush,
    Tick,
)
from kvferry.transfer.exchange.sources import Source, choose_any_resident, choose_source, remove_run
from kvferry.transfer.exchange.tally import Tally, sum_reports
from kvferry.transfer.invariants import hold_true
from kvferry.types import BlockId, DevicePath, Incarnation, NodeAddress, NodeId, Path, RequestId

__all__ = ["OfferTable"]

_MAX_SENDS = 4096
# A prefill rank keeps computed KV for keep_seconds, and decode ranks can renew that lease up to this multiple of it in total. The
# limit breaks a deadlock: two instances that prefill for each other can fill their caches with KV that the other has no room to
# receive, and would renew each other's leases forever.
_MAX_RENEWED = 10
_DEVICE_BACKOFF_SECONDS = 300.0
# Each served request adds its fraction of the prompt's KV to a total. The hand-off is complete once that total reaches this
# value, which is just below 1 to allow for floating-point rounding.
_WHOLE = 1 - 1e-9
# Failure reports show this placeholder if the decode rank's address is unknown. A decode rank sends its address only with the
# requests that ask for KV to be written into its blocks.
_UNKNOWN_READER = NodeAddress(NodeId("unknown"), Incarnation("0"))
_NO_READING = Reading(0, (), ())


class _Offer(Struct, eq=False):
    terms: m.Offer
    policy: Policy
    pages: PageTable
    sends: dict[int, _Send] = field(default_factory=dict)
    # A decode rank may request a prompt's KV in several chunks. This holds (decode rank, chunk index) for each request so far.
    requested: set[tuple[int, int]] = field(default_factory=set)
    tallies: dict[NodeAddress, Tally] = field(default_factory=dict)
    reports: list[HandoffReport] = field(default_factory=list)
    num_layers: int = 0
    metadata: bytes = b""
    served: float = 0.0
    computed_at: float = inf
    deadline: float = inf
    has_readers: bool = False
    is_watched: bool = False
    # Whether all transfers of this prompt went from GPU to GPU. It is None before the first transfer.
    is_direct: bool | None = None
    is_closed: bool = False
    # Whether either side ended the hand-off on purpose, in which case it is not counted as a failure of the network link.
    is_aborted: bool = False
    error: KvferryError | None = None


class _Ahead(Struct):
    """The next part of a request's KV, up to token ``end``, which is copied to host memory while the current part is sent."""

    job: int
    end: int
    slots: tuple[int, ...] | None = None


class _Send(Struct, eq=False):
    """The prefill sidecar's progress in serving one request of a decode rank.

    The requested tokens before ``cursor`` have been delivered, and those from there to ``end`` are in the current transfer.

    Attributes:
        credited: Used if this request only subscribes to the prefill's progress (WATCH). It has the token ranges whose KV the
            decode rank has since asked for in other requests.
        unsent: For a GPU-to-GPU request, which may be served out of order, the token ranges that have not been delivered.
    """

    action: Wait
    call: int
    request: Request
    ticket: Ticket | None
    deadline: float
    push_deadline: float = inf
    state: SendState = SendState.WAITING
    offer: _Offer | None = None
    reading: Reading = _NO_READING
    promised: tuple[int, ...] = ()
    credited: tuple[Run, ...] = ()
    unsent: list[Run] | None = None
    cursor: int = 0
    end: int = 0
    source: PageState = PageState.UNKNOWN
    runs: list[Run] = field(default_factory=list)
    job: int = 0
    ahead: _Ahead | None = None
    tally: Tally | None = None
    reports: list[HandoffReport] = field(default_factory=list)
    error: KvferryError | None = None


class OfferTable:
    """Tracks the prompts whose KV the prefill rank at ``address`` can send (its offers), and the requests for them.

    The rank's pool has ``layout``. The rank copies at most ``max_staged`` blocks from its GPU to host memory at a time.
    """

    def __init__(self, address: NodeAddress, layout: Layout, max_staged: int) -> None:
        # Records the GPU-to-GPU transports (RDMA, NIXL) by which peers can read the rank's KV cache. There is one entry for each
        # separately exported set of cache arrays. An ordinary cache has only entry 0.
        self.exposed: dict[int, m.Exposed] = {}
        self._address = address
        self._layout = layout
        self._size = layout.block_tokens
        self._max_staged = max_staged
        self._offers: dict[int, _Offer] = {}
        # Indexes the hand-offs by name. One that has ended is removed at once, even if its transfers are still aborting.
        self._named: dict[RequestId, _Offer] = {}
        self._names = Names()
        self._sends: dict[int, _Send] = {}
        self._waiting: dict[RequestId, dict[int, _Send]] = {}
        self._staging: dict[int, _Send] = {}
        self._jobs = count(1)
        # Maps each peer for which GPUDirect has failed to the time of the next attempt and the cause.
        self._device_failures: dict[NodeAddress, tuple[float, str]] = {}
        self._commands: list[Command] = []
        self._now = 0.0

    @property
    def is_empty(self) -> bool:
        return not (self._offers or self._sends)

    def has_offer(self, name: RequestId) -> bool:
        return name in self._named

    def handle(self, event: object, now: float) -> list[Command]:
        """Apply a prefill rank's message, a peer's request or an I/O event, and return the commands to execute.

        Raises ProtocolError if the rank's message is invalid.
        """
        self._now = now
        self._commands = []
        _HANDLERS[type(event)](self, event)
        return self._commands

    def close(self, error: KvferryError, now: float) -> list[Command]:
        """End all hand-offs and fail all requests for KV, because the prefill rank has disconnected."""
        self._now = now
        self._commands = []
        for offer in list(self._offers.values()):
            self._close(offer, error)
        for send in list(self._sends.values()):
            self._fail(send, error)
        return self._commands

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        for send in self._sends.values():
            owner = self._waiting[send.request.name] if send.state is SendState.WAITING else send.offer and send.offer.sends
            hold_true(bool(owner and owner.get(send.call) is send), "a request waits for an offer or belongs to one")
            hold_true((send.state is SendState.STAGING) == (send.job in self._staging), "only a staging request awaits slots")
        for offer in self._offers.values():
            is_draining = bool(offer.sends) and all(send.state is SendState.ABORTING for send in offer.sends.values())
            hold_true(is_draining or not offer.is_closed, "a closed offer is kept exactly while its pushes are aborting")
        hold_true(self._waiting.keys().isdisjoint(self._named), "no request waits for an open offer")
        hold_true(len(self._sends) <= _MAX_SENDS, "requests are bounded")

    # --- Event handlers. They ignore events for a hand-off or request that has already ended. ---

    def _take_staged(self, event: m.Staged) -> None:
        if (send := self._staging.pop(event.job, None)) is None:
            return
        if send.ahead is not None and send.ahead.job == event.job:
            send.ahead.slots = event.slots
        else:
            self._push(send, event.slots)

    def _withdraw(self, event: m.Withdraw) -> None:
        if (offer := self._offers.get(event.key)) is not None:
            offer.is_aborted |= not offer.is_closed and isinstance(event.error, PeerUnavailableError | None)
            error = event.error or _explain_withdrawal(offer, event)
            # The prefill was preempted after a decode rank had requested its KV, which fails the hand-off. Keep the error, so
            # that decode ranks whose requests arrive later are told the same cause.
            if event.may_return and offer.has_readers and not offer.is_closed:
                self._names.keep_cause(offer.terms.name, error)
            self._close(offer, error, may_return=event.may_return)

    def _cancel(self, event: Cancelled) -> None:
        if (send := self._sends.get(event.call)) is not None:
            if send.offer is not None and not send.offer.is_closed:
                send.offer.is_aborted = True
            self._abandon(send, make_receiver_error(send.request.name))

    # --- Methods that track the prompts whose KV the prefill rank offers ---

    def _open(self, terms: m.Offer) -> None:
        if terms.key in self._offers or not terms.lengths or sum(terms.lengths) > m.MAX_BLOCKS:
            raise ProtocolError("the rank sent an invalid offer", where=WHERE)
        policy = POLICIES[terms.kind]
        if not self._names.admit(terms.name, is_unique=policy.has_unique_names, is_repeat=terms.is_repeat):
            self._commands.append(m.Released(terms.key, error=policy.explain_end(terms.name)))
            return
        if (previous := self._named.get(terms.name)) is not None:
            self._close(previous, make_refusal(terms.name, "another request has reused its transfer ID"))
            self._names.admit(terms.name, is_unique=False)
        offer = self._offers[terms.key] = self._named[terms.name] = _Offer(
            terms, policy, PageTable(sum(terms.lengths), self._size)
        )
        if terms.name in self._waiting:
            for send in list(self._waiting[terms.name].values()):
                # Check that the request still waits, because an earlier request in this loop may have ended the hand-off and
                # failed the others.
                if send.state is SendState.WAITING:
                    self._match(send, offer)

    def _take_pages(self, event: m.Pages | m.Layers | m.Resident) -> None:
        """Record which blocks or layers of a prompt the prefill rank reports as ready, and serve the waiting requests."""
        offer = self._offers.get(event.key)
        if offer is None or offer.is_closed:
            return
        if isinstance(event, m.Layers):
            # Count at most all but one layer as ready here. Sending the last layer completes the transfer, which must not happen
            # until the prefill rank has reported the blocks as fully computed.
            offer.num_layers = min(event.count, self._layout.layers - 1)
        elif isinstance(event, m.Resident):
            offer.pages.add_resident(event)
        else:
            offer.pages.update(event)
            offer.metadata = event.metadata or offer.metadata
            if offer.computed_at == inf and offer.pages.is_computed:
                offer.num_layers = self._layout.layers
                offer.computed_at = self._now
                self._renew(offer)
        if offer.sends:
            for send in list(offer.sends.values()):
                if send.state is SendState.PUSHING and send.source is PageState.COMPUTING:
                    self._commands.append(FeedPush(send.call, offer.num_layers))
                elif send.state is SendState.MATCHED:
                    self._advance(send, offer)

    def _renew(self, offer: _Offer) -> None:
        if seconds := offer.terms.keep_seconds:
            offer.deadline = min(max(self._now, offer.computed_at) + seconds, offer.computed_at + _MAX_RENEWED * seconds)

    def _close(self, offer: _Offer, error: KvferryError | None, *, may_return: bool = False) -> None:
        if offer.is_closed:
            return
        terms = offer.terms
        policy = offer.policy
        offer.is_closed = True
        offer.error = error
        del self._named[terms.name]
        if offer.has_readers if may_return else error or not terms.is_reusable:
            self._commands += self._names.end(terms.name, blocks_offers=policy.has_unique_names)
        if offer.sends or terms.name in self._waiting:
            for send in [*offer.sends.values(), *self._waiting.get(terms.name, {}).values()]:
                self._fail(send, error or policy.explain_end(terms.name))
        self._release_if_idle(offer)

    def _release_if_idle(self, offer: _Offer) -> None:
        if offer.is_closed and not offer.sends and self._offers.pop(offer.terms.key, None) is not None:
            # A negative key marks a test transfer that verifies a GPU-to-GPU path. It carries no prompt's KV, so its end is
            # neither reported to the prefill rank nor counted in the statistics.
            if offer.terms.key < 0:
                return
            self._commands.append(m.Released(offer.terms.key, tuple(offer.reports), offer.error, offer.is_direct))
            error = offer.error
            if error is not None and offer.is_aborted:
                error = CancelledByCallerError(error.what, where=error.where, why=error.why)
            for target, tally in offer.tallies.items():
                self._record(offer, target, tally, error)

    def _record(self, offer: _Offer, target: NodeAddress, tally: Tally, error: KvferryError | None) -> None:
        reports = tally.reports or [self._make_empty_report(offer.terms.name, target)]
        report = sum_reports(reports, offer.terms.num_tokens, self._explain(offer, target, tally.detail), tally.busy_seconds)
        self._commands.append(Record(report, error, offer.terms.namespace, tally.trace, tally.started_at))

    def _decline(self, kind: Kind, name: RequestId, side: str) -> None:
        """Cancel the hand-off ``name`` and fail the decode ranks' requests for its KV.

        This works even before the prefill rank has told the sidecar about the hand-off.
        """
        policy = POLICIES[kind]
        if (offer := self._named.get(name)) is not None:
            offer.is_aborted = True
            self._close(offer, policy.explain_decline(name, side))
        elif policy.has_unique_names or not self._names.has_ended(name):
            self._commands += self._names.end(name, blocks_offers=True)
        for send in list(self._waiting.get(name, {}).values()):
            self._fail(send, policy.explain_end(name))

    def _expire(self) -> None:
        for send in [send for send in self._sends.values() if min(send.deadline, send.push_deadline) <= self._now]:
            if send.state not in (SendState.GONE, SendState.ABORTING):
                why = "its prefill has not started" if send.state is SendState.WAITING else "its pages were not ready or not sent"
                self._abandon(send, DeadlineExceededError(f"the hand-off of {send.request.name} timed out", where=WHERE, why=why))
        for offer in [offer for offer in self._named.values() if offer.deadline <= self._now and not offer.sends]:
            self._close(offer, DeadlineExceededError("no decode instance requested the KV in time", where=WHERE))
            self._names.keep_cause(offer.terms.name, make_refusal(offer.terms.name, "it was released after keep_seconds"))
        self._device_failures = {peer: failure for peer, failure in self._device_failures.items() if failure[0] > self._now}

    # --- Methods that serve the requests of decode ranks ---

    def _take_send(self, action: Send) -> None:
        is_staged = action.request.path is DevicePath.STAGED and not action.request.view
        if is_staged or self._admit_direct(action.call, action.request, action.ticket):
            self._admit(action, action.ticket)

    def _take_notify(self, action: Notify) -> None:
        self._pass_note(POLICIES[action.kind], action.name, action.note)
        self._commands.append(Respond(action.call, Answer()))

    def _take_decline(self, action: Decline) -> None:
        self._decline(action.kind, action.name, "receiver")
        self._commands.append(Respond(action.call, Answer()))

    def _take_renew(self, action: Renew) -> None:
        if (offer := self._named.get(action.name)) is not None:
            self._renew(offer)
        self._commands.append(Respond(action.call, Answer()))

    def _pass_note(self, policy: Policy, name: RequestId, note: bytes) -> None:
        if policy.has_notes and name not in self._named:
            self._commands += self._names.add_note(name, note)

    def _admit(self, action: Wait, ticket: Ticket | None = None) -> None:
        """Match a decode rank's request with the prompt's KV, queue it until the prefill starts, or refuse it."""
        call = action.call
        request = action.request
        name = action.request.name
        if (offer := self._named.get(name)) is None:
            self._pass_note(POLICIES[request.kind], name, request.note)
        if len(self._sends) >= _MAX_SENDS:
            what = f"{_MAX_SENDS} hand-off requests are in flight"
            self._refuse(action, OverloadedError(what, where=WHERE, hint="Retry later."))
        elif offer is None and (not request.early or self._names.has_ended(name)):
            self._refuse(action, POLICIES[request.kind].explain_end(name, self._names.get_cause(name)))
        else:
            send = self._sends[call] = _Send(action, call, request, ticket, self._now + request.seconds)
            self._waiting.setdefault(name, {})[call] = send
            if offer is not None:
                self._match(send, offer)

    def _admit_direct(self, call: int, request: Request, ticket: Ticket) -> bool:
        """Return whether this rank can serve a GPU-to-GPU request, and respond with an error if it cannot.

        A peer can test the GPU-to-GPU path by requesting known bytes. For such a probe, make those bytes readable as if they were
        a prompt's KV.
        """
        exposed = self.exposed.get(request.view)
        if obstacle := find_obstacle(exposed, request, ticket):
            self._commands.append(Respond(call, Answer(error=make_path_error(request.path, obstacle), may_retry=True)))
            return False
        if request.is_probe and exposed and not self.has_offer(request.name) and len(self._sends) < _MAX_SENDS:
            for event in make_pattern_offer(-next(self._jobs), request, ticket, self._size, exposed.spare, exposed.group):
                _HANDLERS[type(event)](self, event)
        return True

    def _match(self, send: _Send, offer: _Offer) -> None:
        request = send.request
        ticket = send.ticket
        terms = offer.terms
        if ticket is not None and (error := self._find_intrusion(offer, request)):
            # This request is not allowed to read the prompt's KV. Reject it, but keep the KV for the decode ranks that are
            # allowed to.
            self._fail(send, error)
            return
        self._move(send, SendEvent.OFFERED)
        send.offer = offer
        offer.sends[send.call] = send
        if isinstance(send.action, AwaitStart):
            self._finish(send, Answer())
            return
        # A decode rank is now waiting for this KV, so preempting the prefill must fail the hand-off instead of restarting it.
        # This applies even if the rank has only subscribed to the prefill's progress, because it reserves host memory as blocks
        # are reported ready.
        offer.has_readers = True
        if ticket is not None:
            offer.requested.add((request.reader, request.number))
            send.cursor = ticket.grant.cached_tokens
        try:
            if request.view:
                offer.policy.require_same_kv(terms, request, self._size, request.block_tokens, wants_kv=True)
            elif ticket is None or not (request.is_redundant or self._is_other_stage(ticket.layout)):
                theirs = ticket.layout.block_tokens if ticket else request.block_tokens or self._size
                offer.policy.require_same_kv(terms, request, self._size, theirs, wants_kv=ticket is not None)
                send.reading = locate(terms, self._size, request, ticket)
            else:
                send.cursor = ticket.grant.tokens
                offer.pages.mark_served([] if request.number else [(0, sum(terms.lengths) * self._size)])
        except KvferryError as error:
            self._reject(send, offer, error)
            return
        if ticket is not None and not request.number and offer.policy.has_cached_prefix:
            offer.pages.mark_served(send.reading.cached)
        may_skip_downloads = self._max_staged and offer.policy.has_cached_prefix and not offer.is_watched
        if may_skip_downloads and (unwanted := offer.pages.list_unpromised(send.reading.cached)):
            self._watch_pages(offer, unwanted)
        self._advance(send, offer)
        if ticket is not None and len(offer.sends) > 1 and offer.policy.has_cached_prefix:
            self._note_credit(send, offer, ticket)

    def _note_credit(self, send: _Send, offer: _Offer, ticket: Ticket) -> None:
        """Record which tokens' KV a decode rank has requested, and tell that rank which blocks it may request next.

        The rank is told about blocks that are still being computed only after it has requested the finished ones. Otherwise it
        would request both in one transfer, which would delay the finished blocks.
        """
        base = send.request.first_block * self._size
        for watch in list(offer.sends.values()):
            if isinstance(watch.action, Watch) and watch.request.reader == send.request.reader:
                watch.credited += tuple(send.reading.find_runs(base + ticket.grant.cached_tokens, base + ticket.grant.tokens))
                self._promise(watch, offer)

    def _reject(self, send: _Send, offer: _Offer, error: KvferryError) -> None:
        """Fail a hand-off because a decode rank's request does not match the prompt's KV, for example in its block count.

        It is recorded as a failed transfer to that rank, although nothing was sent.
        """
        target = send.ticket.target if send.ticket else _UNKNOWN_READER
        offer.tallies.setdefault(target, Tally(self._now, send.request.trace))
        self._close(offer, error)
        self._names.keep_cause(offer.terms.name, error)

    def _find_intrusion(self, offer: _Offer, request: Request) -> KvferryError | None:
        if request.kind is not offer.terms.kind:
            return make_refusal(offer.terms.name, "one side is vLLM and the other is not")
        return offer.policy.find_intrusion(offer.terms, request, offer.requested)

    def _is_other_stage(self, theirs: Layout) -> bool:
        ours = self._layout
        is_disjoint = (
            ours.first_layer >= theirs.first_layer + theirs.layers or theirs.first_layer >= ours.first_layer + ours.layers
        )
        return is_disjoint and ours.total_layers == theirs.total_layers

    def _advance(self, send: _Send, offer: _Offer) -> None:
        """Take the next step in serving a decode rank's request for KV, if the blocks that the step needs are available.

        A step copies blocks to host memory, sends them, or replies to the decode rank.
        """
        request = send.request
        ticket = send.ticket
        if isinstance(send.action, Finish):
            if offer.pages.is_promised:
                self._finish(send, Answer(metadata=offer.metadata))
                self._count_served(offer, request, 1)
        elif ticket is None:
            self._promise(send, offer)
        elif send.cursor >= ticket.grant.tokens:
            self._serve(send, offer, ticket)
        elif request.view:
            self._choose_group_blocks(send, offer, ticket)
        elif request.path is not DevicePath.STAGED:
            self._choose_resident(send, offer, ticket)
        elif (ahead := send.ahead) is not None:
            send.ahead = None
            send.source = PageState.ON_DEMAND
            send.job = ahead.job
            send.end = ahead.end
            if ahead.slots is None:
                self._move(send, SendEvent.NEEDS_SLOTS)
            else:
                self._push(send, ahead.slots)
        elif request.pieces:
            end = request.end_block * self._size
            is_computed = 0 < request.end_token <= offer.pages.end_token
            if is_computed or offer.pages.is_promised or 0 < end <= offer.pages.count_promised(0, end):
                first = send.cursor // self._size
                send.end = min(ticket.grant.tokens, (first + self._max_staged) * self._size)
                self._stage(send, offer, [(first, -(-send.end // self._size))], is_computed=is_computed)
        else:
            self._choose_source(send, offer, ticket)

    def _promise(self, send: _Send, offer: _Offer) -> None:
        request = send.request
        size = request.block_tokens or self._size
        promised = tuple([offer.pages.count_promised(*run) // size for run in send.reading.missing])
        is_complete = offer.pages.is_promised or 0 < request.end_block <= sum(promised)
        # A decode rank with a different KV sharding (num_blocks == 0) tracks progress in tokens instead of blocks, so send it the
        # number of computed tokens. Do so even if the prefill has ended, because the final response omits that number.
        if not request.num_blocks and offer.pages.end_token > sum(send.promised):
            send.promised = (offer.pages.end_token,)
            self._commands.append(Respond(send.call, Answer(promised=send.promised)))
        if send.reading.missing and offer.policy.has_cached_prefix:
            limit = limit_promise(offer.pages, send.reading.missing, size, send.promised, send.credited)
            if limit is not None and limit != promised:
                promised = limit
                is_complete = False
        if is_complete:
            self._finish(send, Answer(split_tokens=offer.terms.split_tokens, allows_offset=self._allows_offset(request)))
        elif any(promised) and promised != send.promised:
            send.promised = promised
            self._commands.append(Respond(send.call, Answer(promised=promised, allows_offset=self._allows_offset(request))))

    def _allows_offset(self, request: Request) -> bool:
        """Return whether a decode rank's requests may list only the blocks to fill, instead of its whole block table.

        They may not if the block sizes differ or layers have sliding windows, because planning those copies needs each token's
        position in the whole prompt.
        """
        return request.block_tokens == self._size and not self._layout.windows

    def _choose_source(self, send: _Send, offer: _Offer, ticket: Ticket) -> None:
        """Send the next part of the requested KV, or first have the rank copy it from the GPU to host memory.

        If that part is not computed yet, the request keeps waiting.
        """
        try:
            source = self._find_source(send, offer, ticket, send.cursor)
        except ConfigError as error:
            self._reject(send, offer, error)
            return
        if source is None or source.state is PageState.COMPUTING or source.end < ticket.grant.tokens:
            self._watch_pages(offer)
        if source is None:
            return
        send.end = source.end
        if source.state is PageState.ON_DEMAND:
            self._stage(send, offer, source.runs)
            return
        send.source = source.state
        send.runs = source.runs
        self._push(send, offer.pages.get_blocks(source.runs))

    def _find_source(self, send: _Send, offer: _Offer, ticket: Ticket, cursor: int) -> Source | None:
        request = send.request
        max_staged = self._max_staged
        # The decode rank has asked for the KV in parts of `segment_blocks` blocks, so copy at most one such part to host memory
        # at a time. Allow one extra block if the ranks' block sizes differ, because their boundaries need not line up.
        if request.segment_blocks:
            theirs = ticket.layout.block_tokens
            max_staged = min(max_staged, -(-request.segment_blocks * theirs // self._size) + (theirs != self._size))
        uses_device = not (self._device_failures and ticket.target in self._device_failures)
        return choose_source(offer.pages, send.reading, ticket, request.first_block * self._size, cursor, max_staged, uses_device)

    def _watch_pages(self, offer: _Offer, unwanted: tuple[Run, ...] = ()) -> None:
        """Tell the prefill rank that a transfer is waiting for this prompt's KV, so that it reports its progress at once.

        ``unwanted`` lists the block ranges that the decode instance has already cached. The prefill rank need not copy those to
        host memory.
        """
        if not offer.is_watched:
            offer.is_watched = True
            self._commands.append(m.Watched(offer.terms.key, unwanted))

    def _stage_ahead(self, send: _Send, offer: _Offer, ticket: Ticket) -> None:
        """Have the prefill rank copy the next part of a prompt's KV from GPU to host memory while the current part is sent.

        This does nothing if that part is in host memory already.
        """
        if send.request.pieces:
            return
        # ConfigError means that the host staging pool is too small for the next part of the KV. This copy is only a prefetch, so
        # skip it. The error is raised again when that part has to be sent.
        with suppress(ConfigError):
            if (source := self._find_source(send, offer, ticket, send.end)) and source.state is PageState.ON_DEMAND:
                send.ahead = _Ahead(next(self._jobs), source.end)
                self._staging[send.ahead.job] = send
                self._commands.append(m.Stage(offer.terms.key, send.ahead.job, tuple(source.runs)))

    def _choose_resident(self, send: _Send, offer: _Offer, ticket: Ticket) -> None:
        resident = offer.pages.resident
        request = send.request
        if offer.pages.is_scattered:
            self._fail_path(send, offer, make_path_error(request.path, "the sender's layers are in different blocks"))
            return
        send.unsent = send.unsent or [(send.cursor, ticket.grant.tokens)]
        shift = request.first_block * self._size
        if resident and (found := choose_any_resident(resident, send.reading, ticket, shift, send.unsent)):
            send.cursor, source = found
            send.source = source.state
            send.end = source.end
            send.push_deadline = self._now + request.transfer_seconds
            self._push(send, resident.get_blocks(source.runs))

    def _choose_group_blocks(self, send: _Send, offer: _Offer, ticket: Ticket) -> None:
        """Send a KV cache group's computed but unsent blocks from GPU to GPU.

        If the decode rank requests fewer blocks than the prefill rank has in that group, it gets the last ones.
        """
        group = self.exposed[send.request.view].group
        size = ticket.layout.block_tokens
        num_wanted = len(ticket.grant.blocks)
        if (found := offer.pages.list_resident(group)) is None:
            return
        computed, length = found
        if length < num_wanted:
            self._reject(send, offer, make_length_error(group, length, num_wanted))
        elif blocks := tuple(computed[length - num_wanted + send.cursor // size :]):
            send.source = PageState.ON_DEVICE
            send.end = send.cursor + len(blocks) * size
            send.push_deadline = self._now + send.request.transfer_seconds
            self._push(send, blocks)

    def _fail_path(self, send: _Send, offer: _Offer, error: KvferryError) -> None:
        """Fail a GPU-to-GPU request but keep the prompt's KV, so that the decode rank can retry on another path."""
        request = send.request
        ticket = send.ticket
        self._move(send, SendEvent.FAILED)
        self._commands.append(Respond(send.call, Answer(error=error, may_retry=True)))
        offer.requested.discard((request.reader, request.number))
        if offer.terms.key < 0:
            self._close(offer, error)
        elif ticket and send.tally and not send.tally.num_active and offer.tallies.pop(ticket.target, None):
            self._record(offer, ticket.target, send.tally, error)

    def _stage(self, send: _Send, offer: _Offer, runs: list[Run], *, is_computed: bool = False) -> None:
        self._move(send, SendEvent.NEEDS_SLOTS)
        send.source = PageState.ON_DEMAND
        send.job = next(self._jobs)
        self._staging[send.job] = send
        self._commands.append(m.Stage(offer.terms.key, send.job, tuple(runs), send.request.pieces, is_computed))

    def _push(self, send: _Send, blocks: list[int] | tuple[int, ...]) -> None:
        offer = send.offer
        ticket = send.ticket
        assert offer is not None and ticket is not None  # noqa: S101, PT018 - only a matched request for KV gets here
        self._move(send, SendEvent.READABLE)
        if (tally := offer.tallies.get(ticket.target)) is None:
            tally = offer.tallies[ticket.target] = Tally(self._now, send.request.trace, send.request.detail)
        send.tally = tally
        path = send.request.path
        offer.is_direct = path is not DevicePath.STAGED and offer.is_direct is not False
        tally.begin(self._now)
        grant = ticket.grant
        if send.request.segment_blocks and send.end < grant.tokens and send.source is not PageState.ON_DEVICE:
            # Have the prefill rank copy the next part of the KV to host memory while the current part is sent. GPUDirect sends
            # skip this prefetch, because after a failure it is the current part that must be copied to host memory and resent.
            self._stage_ahead(send, offer, ticket)
        if (send.cursor, send.end) != (grant.cached_tokens, grant.tokens):
            targets = grant.blocks[: -(-send.end // ticket.layout.block_tokens)]
            grant = Grant(grant.grant, grant.epoch, grant.request, targets, send.end, send.cursor, grant.checksum_every)
            ticket = Ticket(grant, ticket.target, ticket.endpoint, ticket.layout, ticket.fingerprint)
        view = send.request.view
        table = cast("list[BlockId]", [0] * (send.cursor // (ticket.layout.block_tokens if view else self._size)) + list(blocks))
        num_layers = offer.num_layers if send.source is PageState.COMPUTING else self._layout.layers
        terms = offer.terms
        seconds = send.deadline - self._now
        from_device = send.source is PageState.ON_DEVICE
        self._commands.append(
            StartPush(send.call, terms.key, ticket, table, num_layers, terms.namespace, seconds, from_device, path, view)
        )

    def _end_push(self, event: PushEnded) -> None:
        send = self._sends[event.call]
        report = event.report
        error = event.error
        offer = send.offer
        ticket = send.ticket
        assert offer and ticket and send.tally  # noqa: S101, PT018 - only a matched request for KV has a push
        send.tally.end(report, self._now)
        has_stalled = send.push_deadline <= self._now
        send.runs = []
        send.push_deadline = inf
        is_direct = send.request.path is not DevicePath.STAGED
        if send.job:
            self._unstage(send, offer)
        self._move(send, SendEvent.PUSHED)
        if send.state is SendState.GONE:
            self._commands.append(Respond(send.call, Answer(error=send.error, blames_path=has_stalled)))
            self._release_if_idle(offer)
            return
        if error is None and report is not None:
            if self._max_staged:
                base = send.request.first_block * self._size
                offer.pages.mark_served(send.reading.find_runs(base + send.cursor, base + send.end))
            if send.unsent is None:
                send.cursor = send.end
            else:
                send.unsent = remove_run(send.unsent, send.cursor, send.end)
                send.cursor = send.unsent[0][0] if send.unsent else ticket.grant.tokens
            send.reports.append(report)
        elif error and is_direct and is_path_failure(error):
            self._fail_path(send, offer, error)
            return
        elif (
            error
            and send.source is PageState.ON_DEVICE
            and not (is_direct or isinstance(error, CancelledByCallerError | StaleGrantError))
        ):
            backoff = UNREACHABLE_SECONDS if is_rdma_unreachable(error) else _DEVICE_BACKOFF_SECONDS
            self._device_failures[ticket.target] = self._now + backoff, error.why or error.what
        else:
            # StaleGrantError means that the receiver has revoked its write permission to cancel the hand-off, although its Cancel
            # message has not arrived yet. Count that as an abort, not as a failed transfer.
            if isinstance(error, StaleGrantError):
                offer.is_aborted = True
                error = offer.policy.explain_stale_grant(offer.terms.name, error)
            self._close(offer, error or InternalError("a transfer ended without a report", where=WHERE))
            return
        self._advance(send, offer)
        if not offer.is_closed:
            in_use = [run for other in offer.sends.values() for run in other.runs]
            drained = offer.pages.take_drained(offer.policy.count_readers(offer.terms, send.request), in_use)
            self._commands += [m.Drained(offer.terms.key, first) for first in drained]

    def _serve(self, send: _Send, offer: _Offer, ticket: Ticket) -> None:
        """Tell a decode rank that the KV it requested has been delivered. End the hand-off if no KV remains to be fetched."""
        request = send.request
        terms = offer.terms
        grant = ticket.grant
        num_blocks = -(-(grant.tokens - grant.cached_tokens) // ticket.layout.block_tokens)
        num_missing = request.num_blocks - request.num_cached
        share = num_blocks / num_missing if num_missing > 0 and not request.is_redundant else 1 / max(1, request.num_segments)
        # `share` is the fraction of the prompt that this request delivered, and the KV is freed once the shares add up to 1. A
        # GPU-to-GPU request for a single KV cache group counts as 0, because the decode rank may still need other groups. The KV
        # then stays until that rank has fetched the rest through host memory or reports that it has finished.
        if request.view and not request.is_probe:
            share = 0
        lacks_metadata = terms.awaits_metadata and not offer.metadata
        if lacks_metadata and offer.served + share / offer.policy.count_readers(terms, request) >= _WHOLE:
            return
        reports = send.reports or [self._make_empty_report(grant.request, ticket.target)]
        report = sum_reports(reports, terms.num_tokens, self._explain(offer, ticket.target, request.detail))
        if offer.policy.returns_reports:
            offer.reports.append(report)
        is_last = not request.view and request.first_block + num_blocks >= request.num_blocks
        tokens = (exposed.token,) if request.is_probe and (exposed := self.exposed.get(request.view)) else ()
        metadata = offer.metadata if is_last or terms.awaits_metadata else b""
        allows_offset = request.is_probe and self._allows_offset(request)
        self._finish(send, Answer(reports=(report,), metadata=metadata, tokens=tokens, allows_offset=allows_offset))
        self._count_served(offer, request, share)

    def _count_served(self, offer: _Offer, request: Request, share: float) -> None:
        offer.served += share / offer.policy.count_readers(offer.terms, request)
        if offer.served >= _WHOLE:
            self._close(offer, None)
        else:
            self._renew(offer)

    def _explain(self, offer: _Offer, target: NodeAddress, detail: str) -> str:
        failure = self._device_failures.get(target) if self._device_failures else None
        ours = f"GPUDirect unavailable: {failure[1]}" if failure else offer.terms.detail
        return f"{detail}; {ours}" if detail and ours else detail or ours

    def _make_empty_report(self, request: RequestId, target: NodeAddress) -> HandoffReport:
        return HandoffReport(request, self._address, target, Path.TCP, 0, 0, 0, 0.0, 0.0)

    def _finish(self, send: _Send, answer: Answer) -> None:
        self._move(send, SendEvent.SERVED)
        self._commands.append(Respond(send.call, answer))

    def _abandon(self, send: _Send, error: KvferryError) -> None:
        """Fail a decode rank's request for KV that it will not retry, and with it the whole hand-off of that prompt."""
        offer = send.offer
        request = send.request
        self._fail(send, error)
        if offer is not None:
            self._close(offer, error)
        elif not isinstance(send.action, AwaitStart):
            self._decline(request.kind, request.name, "receiver")

    def _fail(self, send: _Send, error: KvferryError) -> None:
        before = send.state
        self._move(send, SendEvent.FAILED)
        if before is SendState.PUSHING:
            send.error = error
            self._commands.append(AbortPush(send.call, error))
        elif send.state is SendState.GONE:
            if send.offer is not None:
                self._unstage(send, send.offer)
            self._refuse(send.action, error)

    def _refuse(self, action: Wait, error: KvferryError) -> None:
        # Never answer the router's AwaitStart RPC with ProtocolError, because the router would conclude that the engine does not
        # support that RPC. Send the same message as StaleGrantError instead.
        if isinstance(action, AwaitStart) and isinstance(error, ProtocolError):
            error = StaleGrantError(error.what, where=WHERE, why=error.why)
        self._commands.append(Respond(action.call, Answer(error=error)))

    def _unstage(self, send: _Send, offer: _Offer) -> None:
        if send.job:
            self._staging.pop(send.job, None)
            self._commands.append(m.Unstage(offer.terms.key, send.job))
            send.job = 0

    def _move(self, send: _Send, event: SendEvent) -> None:
        if (target := TRANSITIONS.get((send.state, event))) is None:
            raise InternalError(f"a hand-off request cannot handle event {event.name} in state {send.state.name}")
        if send.state is SendState.WAITING:
            waiting = self._waiting[send.request.name]
            del waiting[send.call]
            if not waiting:
                del self._waiting[send.request.name]
        send.state = target
        if target is SendState.GONE:
            del self._sends[send.call]
            if send.offer is not None:
                if send.ahead is not None:
                    self._staging.pop(send.ahead.job, None)
                    self._commands.append(m.Unstage(send.offer.terms.key, send.ahead.job))
                del send.offer.sends[send.call]


_HANDLERS: dict[type, Callable[[OfferTable, Any], None]] = {
    Send: OfferTable._take_send,
    Watch: OfferTable._admit,
    Finish: OfferTable._admit,
    AwaitStart: OfferTable._admit,
    Notify: OfferTable._take_notify,
    Decline: OfferTable._take_decline,
    Renew: OfferTable._take_renew,
    PushEnded: OfferTable._end_push,
    Cancelled: OfferTable._cancel,
    Tick: lambda table, _: table._expire(),
    m.Offer: OfferTable._open,
    m.Pages: OfferTable._take_pages,
    m.Layers: OfferTable._take_pages,
    m.Resident: OfferTable._take_pages,
    m.Exposed: lambda table, event: table.exposed.update({event.view: event}),
    m.Staged: OfferTable._take_staged,
    m.Withdraw: OfferTable._withdraw,
    m.WithdrawName: lambda table, event: table._decline(Kind.CLIENT, event.name, "sender"),
    m.Expect: lambda table, event: table._commands.extend(table._names.expect(event.name)),
}


def _explain_withdrawal(offer: _Offer, withdrawal: m.Withdraw) -> KvferryError:
    if withdrawal.may_return:
        return make_interrupted_error(offer.terms.name)
    return offer.policy.explain_end(offer.terms.name)
