"""Keeps one request's failures across attempts: what they rule out, what they show, and how the client learns of them."""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvferry.errors import FingerprintMismatchError, KvferryError, Reason, Stage
from kvferry.router.fleet.blame import EngineError, Scope, find_scope
from kvferry.router.fleet.cluster import Cluster
from kvferry.router.fleet.instances import Instance, Pair
from kvferry.router.request.failover import cannot_continue, explain_failure
from kvferry.router.request.steps import Part
from kvferry.router.request.timeline import Span
from kvferry.router.scheduling.candidates import has_alternative
from kvferry.router.scheduling.policy import Demand, Failures

__all__ = ["RequestFailures", "locate_error"]

_PARTS: dict[Stage | None, Part] = {**{part.stage: part for part in Part}, Stage.HANDOFF: Part.DECODE}


@dataclass(frozen=True, slots=True)
class _Interruption:
    """A mid-stream failure of ``instance``. ``span`` stays open until the client receives output again."""

    instance: Instance
    error: KvferryError
    span: Span


class RequestFailures:
    """The failures of one request."""

    def __init__(self, cluster: Cluster) -> None:
        self._interruption: _Interruption | None = None
        self._cluster = cluster
        self._failures = Failures()
        self._suspects: dict[str, KvferryError] = {}  # Healthy instances on which the request has failed.
        self._last_error: KvferryError | None = None

    def find_avoided(self) -> Failures:
        """Return what the next attempt must or should avoid."""
        if self._interruption:
            self._failures.excluded = self._find_unfit(self._interruption.instance)
        return self._failures

    def check_weights(self, decode: Instance) -> None:
        """Raise FingerprintMismatchError if an instance, which may have just joined, cannot resume the stream."""
        if self._interruption and cannot_continue(self._interruption.instance, decode):
            raise FingerprintMismatchError(f"{decode.name} has different weights, or cannot resume streams")

    def has_alternative(self, demand: Demand, name: str, streaming_from: Instance | None) -> bool:
        """Return whether the request could run without the instance ``name``, and without those that have failed it."""
        excluded = {name, *self._failures.prefills, *self._failures.decodes, *self._failures.excluded}
        if streaming_from:
            excluded |= self._find_unfit(streaming_from)
        return has_alternative(self._cluster.registry, demand, excluded)

    def blame(self, pair: Pair, part: Part, error: KvferryError, model: str) -> None:
        """Report a failure that may not be the request's own."""
        self._cluster.report_failure(pair, error, model)
        scope, peer = find_scope(error), error.where.peer
        if pair.decode.standalone and peer and scope is not Scope.MODEL:
            (self._failures.prefills if part is Part.PREFILL else self._failures.decodes)[peer] = error
            if scope is Scope.UNDECIDED and peer in pair.key:
                self._suspects[peer] = error

    def report_outliers(self, pair: Pair, model: str) -> None:
        """Report the healthy instances that failed the request, now that it has succeeded on ``pair``."""
        for name in self._suspects.keys() - set(pair.key):
            self._cluster.evidence.report_outlier(name, self._suspects[name], model)

    def note_retry(self, pair: Pair | None, error: KvferryError) -> None:
        self._last_error = error
        if pair is not None:
            self._failures.pairs.add(pair.key)

    def interrupt(self, pair: Pair, error: KvferryError, span: Span) -> None:
        """Begin a failover. Instances that failed earlier in a long stream may have recovered, so they are forgotten."""
        self._interruption = _Interruption(pair.decode, error, span)
        latest = {name: each for name, each in self._failures.decodes.items() if name == pair.decode.name}
        self._failures = Failures({pair.key}, decodes=latest)

    def close_interruption(self, outcome: str) -> None:
        if self._interruption:
            self._interruption.span.end, self._interruption = self._cluster.clock.now(), None
            self.count_failover(outcome)

    def count_failover(self, outcome: str) -> None:
        self._cluster.metrics.counter("stream_failovers").labels(outcome).inc()

    def explain_end(self, error: KvferryError, pair: Pair | None) -> KvferryError:
        """Return the client's error. One that ended a failover becomes a detail of the failure that interrupted the stream."""
        if interruption := self._interruption:
            self.close_interruption("failed")
            if error.reason not in (Reason.CANCELLED, Reason.DEADLINE_EXCEEDED):
                needs = " with the same weights" + " and kvferry's plug-in" * interruption.instance.can_resume
                is_excluded = error.reason is Reason.NO_WORKERS and self._failures.excluded
                error = explain_failure(interruption.error, error.what + needs * bool(is_excluded))
        elif error.reason is Reason.NO_WORKERS and isinstance(self._last_error, EngineError):  # It got no second opinion.
            error = self._last_error
        return locate_error(error, _PARTS.get(error.where.stage, Part.CHOICE), pair)

    def _find_unfit(self, instance: Instance) -> set[str]:
        return {name for name, each in self._cluster.registry.records.items() if cannot_continue(instance, each.instance)}


def locate_error(error: KvferryError, part: Part, pair: Pair | None) -> KvferryError:
    """Fill in the error's stage and peer if they are missing. A failed hand-off is attributed to the pair."""
    stage, peer = error.where.stage or part.stage, error.where.peer
    if peer is None and pair is not None and part is not Part.CHOICE:
        instance = pair.prefill if part is Part.PREFILL else pair.decode
        peer = str(pair) if stage is Stage.HANDOFF else instance.name
    where = replace(error.where, stage=stage, peer=peer)
    return type(error)(error.what, where=where, why=error.why, hint=error.hint, field=error.field)
