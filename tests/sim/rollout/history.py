"""What really happened to each request, as its client and the modelled engines saw it. No router writes to this."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from tests.sim.rollout.plan import Request, Settings


@dataclass(eq=False)
class Attempt:
    """One HTTP request for output, to a decode instance.

    Attributes:
        job: Its state in the scheduler, once the API server has accepted it.
        took_over_at: When its first new event reached the router. Without streaming, when it generated its first token.
        failed_at: When its instance or its connection first had a fault, while it was open.
        weights_name: Identifies the weights behind the last event that reached the router.
        is_optional: It is a move off an instance that stays in service.
    """

    instance: Any
    opened_at: float
    is_resumed: bool
    job: Any = None
    took_over_at: float = math.inf
    failed_at: float = math.inf
    closed_at: float = math.inf
    weights_name: str = ""
    is_optional: bool = False

    @property
    def has_failed(self):
        return self.failed_at < math.inf

    @property
    def is_open(self):
        return self.closed_at == math.inf


@dataclass
class Answer:
    """What a client has received. ``deltas`` and ``finish_reasons`` have a list for each sample.

    ``weights`` is that key of the response's ``kvferry`` field.
    """

    deltas: dict = field(default_factory=lambda: defaultdict(list))
    finish_reasons: dict = field(default_factory=lambda: defaultdict(list))
    ids: set = field(default_factory=set)
    usage: tuple[int, int] | None = None
    weights: list[str] | None = None
    has_ended: bool = False

    @property
    def is_aborted(self):
        return any("abort" in each for each in self.finish_reasons.values())

    @property
    def is_complete(self):
        return self.has_ended and not self.is_aborted


@dataclass(eq=False)
class History:
    """One request. ``starts`` and ``updates`` are the oracle's arguments.

    Attributes:
        is_invalid: An instance has refused the client's own request, for its adapter or its length.
        must_abort: An operator has aborted it everywhere, while it was generating on a healthy instance.
        was_preempted: A pause has dropped its KV.
    """

    request: Request
    router: Any = None
    task: Any = None
    sent_at: float = math.inf
    attempts: list[Attempt] = field(default_factory=list)
    starts: list[Settings] = field(default_factory=list)
    updates: set = field(default_factory=set)
    answer: Answer = field(default_factory=Answer)
    error: Exception | None = None
    is_invalid: bool = False
    was_aborted: bool = False
    must_abort: bool = False
    was_preempted: bool = False
    has_left: bool = False

    @property
    def name(self):
        return self.request.name

    def list_owners(self):
        """Return the attempts that have taken the request over, in that order."""
        return sorted((each for each in self.attempts if each.took_over_at < math.inf), key=lambda each: each.took_over_at)
