"""The state of a running request that is moving from one decode instance (the source) to another (the target).

The attempt on the source keeps running, but is *held*: it passes nothing on to the client. Once the target has produced the next
token, the source's attempt ends. If the move fails before then, the request continues on the source.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from kvferry.common.protocol.trails import Offer
from kvferry.errors import KvferryError
from kvferry.router.backends.base import Attempt
from kvferry.router.fleet.instances import Pair
from kvferry.router.request.feedback import Feedback


@dataclass(slots=True, eq=False)
class Move:
    """A running request's move from one decode instance (the source) to another (the target).

    ``attempt``, ``pair`` and ``feedback`` belong to the source, and are restored if the move fails.

    Attributes:
        target: The decode instance to move to. It is None if the source seems hung, and the scheduler then chooses one.
        offer: The hand-off name and addresses with which the target fetches the KV from the source, if the engine needs them.
        seconds: How long the target has to take over.
        ended: Resolves when the move succeeds or fails. Wait with ``asyncio.wait``, so that a cancelled waiter does not cancel it
            for the others.
        has_lost_source: The attempt on the source has failed. There is nothing to return to, so ``seconds`` no longer applies.
        has_stayed: The move has ended, and the request is still on its source.
        error: Why the move failed. It is None if the move was called off because the source finished or recovered first.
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
