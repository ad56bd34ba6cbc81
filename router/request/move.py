"""The state of a request that is moving, and the choice of the instances to which it moves.

A move makes before it breaks. The attempt on the source keeps running, but is *held*: it passes nothing on to the client. Once
the target has produced its next token, the source's attempt ends. After any failure until then, it simply goes on.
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
    """A request's move to another decode instance. ``attempt``, ``pair`` and ``feedback`` are those that it is leaving.

    Attributes:
        target: The decode instance to move to. It is None if the source seems hung, and the move is then placed like a failover.
        offer: The KV that the source has offered, if its engine needs that.
        seconds: How long the target has to take over.
        ended: Several tasks wait for it, so they use ``asyncio.wait``, which does not cancel it.
        has_lost_source: The held attempt has failed, so ``seconds`` no longer applies.
        has_stayed: The move has ended, and the request is still on its source.
        error: The failure that made it stay. There is none if the source finished or recovered first.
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
