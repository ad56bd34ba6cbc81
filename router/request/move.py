"""The state of a running request's migration (*move*) from one decode instance, the source, to another, the target.

The request keeps running on the source, but is *held*: the router does not forward that output to the client. Once the target has
produced the next token, the request ends on the source. If the migration fails before then, it continues there.

Recurrent states and the rings of sparse attention cannot be wound back, so on SGLang such a request pauses while its source
offers the KV.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from kvferry.common.protocol.trails import Offer
from kvferry.errors import KvferryError
from kvferry.router.fleet.instances import Pair
from kvferry.router.request.backend import Attempt
from kvferry.router.request.feedback import Feedback
from kvferry.router.request.timeline import Span


@dataclass(slots=True, eq=False)
class Move:
    """The migration of a running request from one decode instance (the source) to another (the target).

    Attributes:
        pair: The request's prefill and decode instances before the migration. It is restored if the migration fails, as are
            ``attempt`` and ``feedback``.
        attempt: The request's execution on the source.
        feedback: Reports that execution's progress to the router's scheduler.
        target: The decode instance to migrate to. It is None if the source seems hung, and the scheduler then chooses one.
        offer: The transfer name and addresses with which the target fetches the KV from the source, if the engine needs them.
        seconds: How long the target has to take over.
        ended: Resolves when the migration succeeds or fails. Wait with ``asyncio.wait``, so that a cancelled waiter does not
            cancel it for the others.
        has_lost_source: The request has failed on the source. It cannot return there, so ``seconds`` no longer applies.
        has_stayed: The migration has ended, and the request is still on its source.
        error: Why the migration failed. It is None if it was cancelled because the source finished or recovered first.
        is_optional: The source stays in service. The request then moves only with its KV, and neither outcome is a failure.
        span: The entry of an optional move in the request's timeline.
    """

    pair: Pair
    attempt: Attempt
    feedback: Feedback
    target: str | None
    offer: Offer | None
    seconds: float
    ended: asyncio.Future[None] = field(default_factory=asyncio.Future)
    has_lost_source: bool = False
    has_stayed: bool = False
    error: KvferryError | None = None
    is_optional: bool = False
    span: Span | None = None
