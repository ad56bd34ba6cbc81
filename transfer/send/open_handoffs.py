"""Keeps the hand-offs that are open on one link, and ends each when it has completed or failed."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterable, Mapping

from kvferry.clock import Clock
from kvferry.errors import KvferryError
from kvferry.keys import Namespace
from kvferry.transfer.protocol.wire import Fail, encode
from kvferry.transfer.send.credit import Credit
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.send.rate_limit import RateLimiter
from kvferry.transfer.send.transmitter import Transmitter
from kvferry.transfer.transport import TransportLink


class OpenHandoffs:
    """The open hand-offs of one link, with the lock, connection and send queue that the link's components share.

    Attributes:
        lock: The link's lock. It guards this object, the send queue and the state of each hand-off.
        changed: Notified when a hand-off has room for more pages or has failed.
        handoffs: The open hand-offs, oldest first, in a dictionary that serves as an ordered set.
        error: The reason why the link has closed, or None while it is open.
        used_at: When the link last ended a transfer.
        last_deadline: The deadline of the transfer that started last.
    """

    def __init__(
        self,
        carrier: TransportLink,
        clock: Clock,
        credit: Credit,
        weights: Mapping[Namespace, float],
        limiter: RateLimiter | None,
    ) -> None:
        self.carrier = carrier
        self.clock = clock
        # Callers take this lock directly, because taking it through its condition variable would cost two more Python calls.
        self.lock = threading.RLock()
        self.changed = threading.Condition(self.lock)
        self.handoffs: dict[Handoff, None] = {}
        self.transmitter = Transmitter(carrier, clock, credit, weights, limiter, self.handoffs, self.changed)
        self.error: KvferryError | None = None
        self.used_at = clock.now()
        self.last_deadline = -math.inf

    def complete(self, batch: int, error: KvferryError | None, now: float) -> Handoff:
        """Account for a batch that has completed or failed, and return its hand-off. The caller must hold the lock."""
        handoff = self.transmitter.complete(batch)
        handoff.session.landed(batch, error, now)
        if error is not None:
            self.propagate_failure(handoff)
        if batch == handoff.oversized:
            self.transmitter.end_oversized(handoff)
        return handoff

    def propagate_failure(self, handoff: Handoff) -> None:
        """If ``handoff`` has just failed, cancel its batches and notify the peer once. The caller must hold the lock."""
        session = handoff.session
        if session.error is None or handoff.failing or self.error is not None:
            return
        handoff.failing = True
        if (unsent := self.transmitter.withdraw(handoff)) is not None:
            self.complete(unsent, session.error, self.clock.now())
        for batch in session.on_way:
            self.carrier.cancel(batch)
        grant = handoff.ticket.grant
        self.transmitter.control_messages.append(encode(Fail(grant.grant, grant.epoch, session.error)))
        self.transmitter.send()
        self.changed.notify_all()

    def resolve_ended(self, handoffs: Iterable[Handoff]) -> None:
        """Stop tracking those of ``handoffs`` that have succeeded or failed, and deliver their outcomes to their callers.

        This runs callbacks, so the link's lock must not be held.
        """
        ended = []
        with self.lock:
            for handoff in handoffs:
                if handoff.session.state.ended and handoff in self.handoffs:
                    del self.handoffs[handoff]
                    ended.append(handoff)
            if ended:
                self.used_at = self.clock.now()
            if self.transmitter.num_blocked:
                self.changed.notify_all()
        for handoff in ended:
            handoff.resolve()
