"""Holds the requests that a prefill sidecar has not answered yet, and applies their transitions."""

from __future__ import annotations

from math import inf
from typing import Any

from kvferry.errors import (
    InternalError,
    KvferryError,
)
from kvferry.handoff import Ticket
from kvferry.transfer.exchange.messages import Answer, OfferRequest, Send
from kvferry.transfer.exchange.sends import (
    TRANSITIONS,
    AbortPush,
    SendEvent,
    SendState,
)
from kvferry.transfer.exchange.serving.queue import SendQueue
from kvferry.transfer.exchange.serving.records import CallRecord, OfferRecord, Outbox
from kvferry.transfer.exchange.serving.staging import StagingJobs
from kvferry.transfer.invariants import hold_true
from kvferry.types import RequestId

MAX_REQUESTS = 4096


class OpenRequests:
    """The open requests. Each one waits for the offer of its name, or is among the ``sends`` of that offer.

    Attributes:
        by_call: All of them.
        waiting: Those without an offer, by name and call.
    """

    def __init__(self, outbox: Outbox, staging: StagingJobs, send_queue: SendQueue) -> None:
        self.by_call: dict[int, CallRecord[Any]] = {}
        self.waiting: dict[RequestId, dict[int, CallRecord[Any]]] = {}
        self._outbox = outbox
        self._staging = staging
        self._send_queue = send_queue

    def list_waiting(self, name: RequestId) -> list[CallRecord[Any]]:
        return list(self.waiting.get(name, {}).values())

    def list_overdue(self) -> list[CallRecord[Any]]:
        return [send for send in self.by_call.values() if min(send.deadline, send.push_deadline) <= self._outbox.now]

    def add(self, call: int, request: OfferRequest, ticket: Ticket | None) -> CallRecord[Any]:
        """Add a request, which the caller must then queue, join with its offer or fail."""
        send = CallRecord(call, request, ticket, deadline=self._outbox.now + request.seconds)
        if type(request) is Send:
            send.queue_seconds = request.queue_seconds
        self.by_call[send.call] = send
        return send

    def queue(self, send: CallRecord[Any]) -> None:
        self.waiting.setdefault(send.request.name, {})[send.call] = send

    def join(self, send: CallRecord[Any], offer: OfferRecord) -> None:
        self.apply(send, SendEvent.OFFERED)
        send.offer = offer
        offer.sends[send.call] = send
        offer.calls.append(send.call)

    def end_push(self, send: CallRecord[Any]) -> None:
        """Record that a request's transfer no longer reads its source."""
        send.runs = []
        send.push_deadline = inf
        if send.job:
            self._unstage(send)
        self.apply(send, SendEvent.PUSHED)

    def finish(self, send: CallRecord[Any], answer: Answer) -> None:
        self._outbox.respond(send.call, answer)
        self.apply(send, SendEvent.SERVED)

    def fail(self, send: CallRecord[Any], error: KvferryError) -> None:
        """Fail a request. If it has a transfer, the response follows the end of that."""
        before = send.state
        self.apply(send, SendEvent.FAILED)
        if before is SendState.PUSHING:
            send.error = error
            self._outbox.commands.append(AbortPush(send.call, error))
        elif send.state is SendState.GONE:
            self._unstage(send)
            self._outbox.respond(send.call, Answer(error=error))

    def apply(self, send: CallRecord[Any], event: SendEvent) -> None:
        """Move a request to its next state. Raises InternalError if the event is not valid in the current one."""
        if (target := TRANSITIONS.get((send.state, event))) is None:
            raise InternalError(f"a hand-off request cannot handle event {event.name} in state {send.state.name}")
        if send.offer is None and (waiting := self.waiting.get(send.request.name)):
            del waiting[send.call]
            if not waiting:
                del self.waiting[send.request.name]
        send.state = target
        if target is SendState.GONE:
            del self.by_call[send.call]
            self._send_queue.remove(send)
            if send.offer is not None:
                if send.ahead is not None:
                    self._staging.release(send.offer, send.ahead.job)
                del send.offer.sends[send.call]

    def check_invariants(self) -> None:
        for send in self.by_call.values():
            owner = self.waiting[send.request.name] if send.state is SendState.WAITING else send.offer and send.offer.sends
            hold_true(bool(owner and owner.get(send.call) is send), "a request waits for an offer or belongs to one")
            is_staging = send.state is SendState.STAGING
            hold_true(is_staging == self._staging.is_awaited(send.job), "only a staging request awaits slots")
        hold_true(len(self.by_call) <= MAX_REQUESTS, "requests are bounded")
        hold_true(bool(self.by_call) or self._send_queue.turns.is_empty, "only open requests have turns")

    def _unstage(self, send: CallRecord[Any]) -> None:
        if send.job and send.offer is not None:
            self._staging.release(send.offer, send.job)
            send.job = 0
