"""Decides whether a failure belongs to the request, a model or adapter, a pair or an instance. Pure.

The narrowest scope that the evidence supports wins, so that one client's input costs other clients nothing. Backends report what
they observed through the error types here. :func:`find_scope` judges one failure, and :class:`Ledger` weighs those that only
other attempts can explain.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from kvferry.common.backoff import double_delay
from kvferry.errors import (
    DeadlineExceededError,
    InternalError,
    KvferryError,
    PeerUnavailableError,
    Reason,
    Stage,
    StaleGrantError,
)

Target = str | tuple[str, str]
"""The name of an instance, or the key of a pair."""

# Failures before a suspension. A single one can be chance, or an input that fails only sometimes.
_MIN_STRIKES = 2
_MIN_ERROR_SECONDS = 1.0
_MAX_ERROR_SECONDS = 16.0
# The first suspension for timeouts is long, because each premature retry costs a request. Any progress ends it early.
_MIN_TIMEOUT_SECONDS = 30.0
_MAX_TIMEOUT_SECONDS = 120.0
_RETENTION_SECONDS = 600.0
_PEER_REASONS = frozenset(
    {
        Reason.PEER_UNAVAILABLE,
        Reason.CANCELLED,
        Reason.WRONG_ROLE,
        Reason.VERSION_MISMATCH,
        Reason.LAYOUT_MISMATCH,
        Reason.FINGERPRINT_MISMATCH,
        Reason.CHECKSUM_MISMATCH,
        Reason.INTERNAL,
        Reason.PROTOCOL,
    }
)


class Scope(Enum):
    REQUEST = "request"
    UNDECIDED = "undecided"
    """The failure counts as the request's own, unless the request then succeeds on another instance."""
    MODEL = "model"
    PAIR = "pair"
    INSTANCE = "instance"


class UnexplainedError(PeerUnavailableError):
    """An instance failed a request, but passes its health check."""


class EngineError(UnexplainedError):
    """An engine responded with an internal error, as engines do for some invalid input."""


class EngineTimeoutError(DeadlineExceededError):
    """An engine ended a request at a time limit that its operator has set. A retry would evade that limit."""


class RolloutError(PeerUnavailableError):
    """An instance lacks the request's adapter, or the two instances have different versions of its adapter or weights."""


class RefusedError(PeerUnavailableError):
    """A healthy instance will not continue a request, because it differs from the one that has served it so far."""


class BadPrefixError(PeerUnavailableError):
    """A healthy engine has found NaNs in a request's cached prefix. It computes the prefix again for a retry."""


class AbortedError(PeerUnavailableError):
    """An engine has aborted a request, as it does on a client's or an operator's call. That is no fault of the instance."""


class PausedError(PeerUnavailableError):
    """An engine is paused or asleep. That is no failure, so the request waits for an instance that runs."""


class LongPauseError(PausedError):
    """An engine has been paused for so long that the requests which it has begun should move too."""


class StoppingError(PeerUnavailableError):
    """An engine is shutting down, although its health check may still pass."""


class HungError(PeerUnavailableError):
    """An instance makes no progress. It may only be in a very long step."""


class RouterError(InternalError):
    """The router's own code failed on a request."""


class LagError(PeerUnavailableError):
    """A call failed because the router did not run in time."""


def may_be_lag(error: KvferryError) -> bool:
    """Return whether a late router can cause such an error: a timeout, or a connection or grant that its peer has dropped."""
    return type(error) in (DeadlineExceededError, LagError, PeerUnavailableError, StaleGrantError, UnexplainedError)


def find_scope(error: KvferryError) -> Scope:
    """Return the narrowest scope that explains a failed attempt."""
    if isinstance(error, RouterError | LagError | RefusedError | BadPrefixError | AbortedError | PausedError):
        return Scope.REQUEST
    if isinstance(error, UnexplainedError):
        return Scope.UNDECIDED
    if isinstance(error, RolloutError):
        return Scope.MODEL
    if error.where.stage is Stage.HANDOFF:
        return Scope.PAIR
    return Scope.INSTANCE if error.reason in _PEER_REASONS else Scope.REQUEST


def apply_health(error: PeerUnavailableError, *, is_healthy: bool | None) -> PeerUnavailableError:
    """Reclassify an instance's failure by a health check that followed it. None means that the check timed out."""
    # The instance has just responded, so a slow check only shows that it is busy.
    if isinstance(error, EngineError | BadPrefixError | AbortedError):
        return recast(error, PeerUnavailableError) if is_healthy is False else error
    return recast(error, UnexplainedError) if is_healthy and not isinstance(error, StoppingError) else error


def recast(error: KvferryError, kind: type[PeerUnavailableError]) -> PeerUnavailableError:
    """Return an error of another type with the same text."""
    return kind(error.what, where=error.where, why=error.why, hint=error.hint)


class Avoided(NamedTuple):
    """A target that is suspended for one model, or for all if that is None."""

    target: Target
    model: str | None


@dataclass(slots=True)
class _Strikes:
    """Consecutive failures of one target. ``at`` is the time of the last, or the start of its silence if it is a timeout."""

    count: int = 0
    at: float = -math.inf
    seconds: float = 0.0
    until: float = -math.inf

    def suspend(self, now: float, min_seconds: float, max_seconds: float) -> bool:
        """Start a suspension that is twice as long as the last. Requests that fail together count once."""
        if now < self.until:
            return False
        self.seconds = double_delay(self.seconds, min_seconds, max_seconds)
        self.until = now + self.seconds
        return True


class Ledger:
    """The evidence against instances and pairs that pass their health checks, and the suspensions that follow from it.

    Requests use a suspended target only as a last resort. Methods that add evidence return whether they started a suspension.

    Attributes:
        foreign: Suspensions that other routers have started. Those routers also end them.
    """

    def __init__(self) -> None:
        self.foreign: list[Avoided] = []
        self._errors: dict[str, dict[Target, _Strikes]] = {}  # By model.
        self._timeouts: dict[str, _Strikes] = {}
        self._progressed_after: dict[str, float] = {}

    def note_success(self, targets: Iterable[Target], model: str) -> None:
        """Clear the failures of instances and pairs that produced output for a model. Their other models are unaffected."""
        for target in targets:
            self._errors.get(model, {}).pop(target, None)
            if isinstance(target, str):
                self._timeouts.pop(target, None)

    def note_progress(self, name: str, since: float) -> None:
        """Record that an engine has run a step at some time after ``since``."""
        self._progressed_after[name] = max(since, self._progressed_after.get(name, since))
        if name in self._timeouts and since >= self._timeouts[name].at:
            del self._timeouts[name]

    def note_outlier(self, name: str, model: str, now: float) -> bool:
        """Record that a request which failed on an instance for no known reason then succeeded without it."""
        strikes = self._strike(name, model, now)
        return strikes.count >= _MIN_STRIKES and strikes.suspend(now, _MIN_ERROR_SECONDS, _MAX_ERROR_SECONDS)

    def note_mismatch(self, pair: tuple[str, str], model: str, now: float) -> bool:
        """Record that a pair cannot hand off the KV of one model or adapter."""
        return self._strike(pair, model, now).suspend(now, _MIN_ERROR_SECONDS, _MAX_ERROR_SECONDS)

    def note_timeout(self, name: str, silent_since: float, peers: Iterable[str], now: float) -> bool:
        """Record that a request timed out on an instance that could have been replaced by one of ``peers``.

        The timeout is the request's if the engine was working meanwhile, or if it follows requests to all the peers.
        """
        if self._progressed_after.get(name, -math.inf) >= silent_since:
            return False
        strikes = self._timeouts.setdefault(name, _Strikes())
        strikes.count = strikes.count + 1
        strikes.at = max(strikes.at, silent_since)
        is_outlier = strikes.count >= _MIN_STRIKES and any(peer not in self._timeouts for peer in peers)
        return is_outlier and strikes.suspend(now, _MIN_TIMEOUT_SECONDS, _MAX_TIMEOUT_SECONDS)

    def is_silent(self, name: str, now: float) -> bool:
        """Return whether an instance is suspended for timeouts, so that it should be given a chance to show progress."""
        return name in self._timeouts and now < self._timeouts[name].until

    def find_suspended(self, model: str, now: float) -> set[Target]:
        """Return the instances and pairs that requests for a model should avoid."""
        tables = self._timeouts, self._errors.get(model, {})
        suspended = {target for table in tables for target, strikes in table.items() if now < strikes.until}
        for each in self.foreign:
            if each.model in (None, model):
                suspended.add(each.target)
        return suspended

    def list_own(self, now: float) -> list[Avoided]:
        """Return the suspensions that follow from this router's evidence."""
        own = [Avoided(name, None) for name in self._timeouts if self.is_silent(name, now)]
        for model, table in self._errors.items():
            own += [Avoided(target, model) for target, strikes in table.items() if now < strikes.until]
        return own

    def expire(self, now: float) -> None:
        """Forget old evidence, including all about instances and adapters that no longer exist."""
        oldest = now - _RETENTION_SECONDS
        self._progressed_after = {name: since for name, since in self._progressed_after.items() if since > oldest}
        self._timeouts = {name: each for name, each in self._timeouts.items() if max(each.at, each.until) > oldest}
        self._errors = {
            model: recent
            for model, table in self._errors.items()
            if (recent := {target: each for target, each in table.items() if each.at > oldest})
        }

    def _strike(self, target: Target, model: str, now: float) -> _Strikes:
        strikes = self._errors.setdefault(model, {}).setdefault(target, _Strikes())
        strikes.count = strikes.count + 1
        strikes.at = now
        return strikes
