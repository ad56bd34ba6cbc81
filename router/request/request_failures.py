"""Records one request's failures, to decide which instances to avoid or blame and which error the client gets."""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.errors import CancelledByCallerError, FingerprintMismatchError, InvalidRequestError, KvferryError, Reason, Stage
from kvferry.router.fleet.blame import EngineError, RefusedError, Scope, UnexplainedError, find_scope
from kvferry.router.fleet.instances import SGLANG, Instance, Pair
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.crashes import FatalRequestError
from kvferry.router.request.evidence import Evidence
from kvferry.router.request.failover import cannot_continue, explain_failure, has_other_weights
from kvferry.router.request.steps import Part
from kvferry.router.request.timeline import Span
from kvferry.router.scheduling.candidates import has_alternative
from kvferry.router.scheduling.policy import Demand, Failures

_PARTS: dict[Stage | None, Part] = {**{part.stage: part for part in Part}, Stage.HANDOFF: Part.DECODE}
# For this long, a request avoids an instance that has refused to continue it. After that, the instance may have loaded the
# weights or the adapter that it lacked.
_REFUSAL_SECONDS = 30.0
# How long a failover waits for a replacement to become ready, or for an instance to get over a brief failure.
_MAX_FAILOVER_WAIT_SECONDS = 10.0


@dataclass(slots=True)
class _Interruption:
    """A mid-stream failure of the prefill/decode ``pair``.

    ``span`` is its entry in the request's timeline, which ends when the client receives output again.

    Attributes:
        may_return: Only the connection has failed, so the stream may resume once on the same instance if no other can take it.
    """

    pair: Pair
    error: KvferryError
    span: Span
    noticed_at: float
    may_return: bool

    @property
    def instance(self) -> Instance:
        return self.pair.decode


class RequestFailures:
    """Records one request's failures, to choose the instances that it avoids and the error that its client gets.

    ``is_counted`` is False if an audit causes the failures on purpose, which keeps them out of the metrics.
    """

    def __init__(self, *, clock: Clock, evidence: Evidence, metrics: Metrics, registry: Registry) -> None:
        self.is_counted = True
        self._interruption: _Interruption | None = None
        self._clock = clock
        self._evidence = evidence
        self._metrics = metrics
        self._registry = registry
        self._failures = Failures()
        # Seemingly healthy instances on which the request has failed. They are blamed only if it then succeeds elsewhere.
        self._suspects: dict[str, KvferryError] = {}
        self._has_forgiven = False
        self._last_error: KvferryError | None = None
        # When and why each instance has refused to continue the request.
        self._refusals: dict[str, tuple[float, KvferryError]] = {}
        self._resumed_after: KvferryError | None = None  # The failure that made the request leave its previous instance, if any.

    def find_avoided(self, demand: Demand | None = None) -> Failures:
        """Return the instances and prefill/decode pairs that the request's next attempt must avoid, or should avoid if it can.

        An interrupted stream must resume on the same model weights, so instances that report other weights are normally excluded.
        But such a report may be out of date, and some instances verify their weights themselves when they get the stream, so
        trying them is safe. Those are excluded only if another instance can serve the request. ``demand`` says what the request
        needs from an instance.
        """
        failures = self._failures
        failures.excluded = set()
        if self._interruption:
            origin = self._interruption.instance
            failures.excluded = self._find_unfit(origin) | self._refusals.keys()
            doubtful = failures.excluded | self._find_doubtful(origin)
            if demand and has_alternative(self._registry, demand, {*doubtful, *failures.prefills, *failures.decodes}):
                failures.excluded = doubtful
            elif self._interruption.may_return and origin.name in self._registry.records:
                self._interruption.may_return = False
                failures.decodes.pop(origin.name, None)
        return failures

    def take_drained_pair(self) -> Pair | None:
        """Return the prefill/decode pair that resumes an interrupted stream on its original instance, or None.

        This is a last resort. It bypasses the scheduler, which would never choose that instance if it is draining. It is allowed
        once per interruption, and only if the connection failed rather than the instance.
        """
        interruption = self._interruption
        if interruption is None or not interruption.may_return:
            return None
        interruption.may_return = False
        origin = interruption.instance
        return interruption.pair if origin.kv_format.engine == SGLANG else Pair(origin, origin)

    def may_wait(self) -> bool:
        """Return whether an interrupted stream for which no instance is available should wait for one to become ready.

        It waits for a limited time, and not at all once some instance has refused to continue it.
        """
        interruption = self._interruption
        if interruption is None or not interruption.instance.can_prove or self._refusals:
            return False
        return self._clock.now() - interruption.noticed_at < _MAX_FAILOVER_WAIT_SECONDS

    def forget_recovered(self) -> None:
        """Allow retries on instances that failed this request but are ready again, unless the request may be at fault."""
        records = self._registry.records
        for failed in (self._failures.prefills, self._failures.decodes):
            for name, error in list(failed.items()):
                is_transient = error.reason is Reason.PEER_UNAVAILABLE and not isinstance(error, EngineError)
                if is_transient and name in records and records[name].is_ready:
                    del failed[name]

    def forgive_resets(self, names: list[str]) -> bool:
        """Let a request without output return once to instances that only dropped its connection. Return whether it can."""
        if self._has_forgiven or self._interruption:
            return False
        for failed in (self._failures.prefills, self._failures.decodes):
            for name in failed.keys() & names:
                del failed[name]
                self._has_forgiven = True
        return self._has_forgiven

    def check_weights(self, decode: Instance) -> None:
        """Raise FingerprintMismatchError if the chosen instance ``decode`` cannot resume the request's interrupted stream.

        Incompatible instances are excluded before scheduling, but this one may have joined the fleet since.
        """
        if self._interruption and self._is_unfit(self._interruption.instance, decode):
            raise FingerprintMismatchError(f"{decode.name} has different weights, or cannot resume streams")

    def has_alternative(self, demand: Demand, name: str, streaming_from: Instance | None) -> bool:
        """Return whether the request could run without the instance ``name``, and without those that have failed it."""
        excluded = {name, *self._failures.prefills, *self._failures.decodes}
        origin = self._interruption.instance if self._interruption else streaming_from
        if origin:
            excluded |= self._find_unfit(origin) | self._list_recent_refusals().keys()
        return has_alternative(self._registry, demand, excluded)

    def blame(self, pair: Pair, part: Part, error: KvferryError, model: str) -> None:
        """Report a failure that an instance or pair may have caused, so that other requests can avoid it."""
        self._evidence.report_failure(pair, error, model)
        scope = find_scope(error)
        peer = error.where.peer
        if peer and scope is not Scope.MODEL:
            (self._failures.prefills if part is Part.PREFILL else self._failures.decodes)[peer] = error
            if scope is Scope.UNDECIDED and peer in pair.key:
                self._suspects[peer] = error

    def report_outliers(self, pair: Pair, model: str) -> None:
        """Blame the seemingly healthy instances on which the request failed, now that it has succeeded on ``pair``."""
        for name in self._suspects.keys() - set(pair.key):
            self._evidence.report_outlier(name, self._suspects[name], model)

    def note_retry(self, pair: Pair | None, error: KvferryError) -> None:
        self._last_error = error
        self._note_refusal(error)
        if pair is not None:
            self._failures.pairs.add(pair.key)

    def describe_last(self) -> str:
        """Return why the previous attempt has failed."""
        error = self._last_error
        return f"{error.what}: {error.why}".removesuffix(": ") if error else ""

    def note_stay(self, error: KvferryError | None) -> None:
        """Record that a migration has failed, so that the request stays on its current decode instance.

        If ``error`` says that the target instance refused the request, later migrations avoid that instance for a while. The
        request's other failures are forgotten, so the instances that caused them may be tried again.
        """
        self._note_refusal(error)
        self._failures = Failures()
        self._suspects.clear()
        self.close_interruption("stayed")

    def forget_refusals(self) -> None:
        self._refusals.clear()

    @property
    def was_refused(self) -> bool:
        return bool(self._refusals)

    def interrupt(self, pair: Pair, error: KvferryError, span: Span) -> None:
        """Record that the request's stream was interrupted on ``pair``, which begins a failover.

        The request stops avoiding the instances on which it failed earlier, because they may have recovered during a long stream.
        """
        may_return = pair.decode.can_prove and type(error) is UnexplainedError
        self._interruption = _Interruption(pair, error, span, self._clock.now(), may_return)
        latest = {name: each for name, each in self._failures.decodes.items() if name == pair.decode.name}
        self._failures = Failures({pair.key}, decodes=latest)
        self._refusals = self._list_recent_refusals()

    def close_interruption(self, outcome: str) -> None:
        if self._interruption:
            if outcome != "stayed":
                self._resumed_after = self._interruption.error
            self._interruption.span.end = self._clock.now()
            self._interruption = None
            self.count_failover(outcome)

    def stop_counting(self) -> None:
        self.is_counted = False

    def count_failover(self, outcome: str) -> None:
        if self.is_counted:
            self._metrics.counter("stream_failovers").labels(outcome).inc()

    def explain_end(self, error: KvferryError, pair: Pair | None) -> KvferryError:
        """Return the error to send to the client.

        If a failover has failed, that is the error which first interrupted the stream, with the failover's error as a detail.
        """
        if interruption := self._interruption:
            self.close_interruption("cancelled" if isinstance(error, CancelledByCallerError) else "failed")
            if error.reason not in (Reason.CANCELLED, Reason.DEADLINE_EXCEEDED) and not isinstance(error, FatalRequestError):
                error = explain_failure(interruption.error, self._describe_obstacle(error, interruption.instance))
        elif self._resumed_after and isinstance(error, InvalidRequestError):
            # The instance that resumed the stream calls the request invalid, but the first one accepted it. So report the failure
            # that interrupted the stream, and do not blame the client.
            error = explain_failure(self._resumed_after, error.what)
        # An engine failed the request, and the retry found no instance to run on. Report the engine's error, which tells the
        # client more than "no workers".
        elif error.reason is Reason.NO_WORKERS and isinstance(self._last_error, EngineError):
            error = self._last_error
        return locate_error(error, _PARTS.get(error.where.stage, Part.CHOICE), pair)

    def _describe_obstacle(self, error: KvferryError, origin: Instance) -> str:
        """Return the text that tells the client why no instance could resume the stream that was interrupted on ``origin``.

        ``error`` is the error with which the failover ended.
        """
        if error.reason is not Reason.NO_WORKERS or not self._failures.excluded:
            return error.what
        if self._refusals:
            reasons = {refusal.why: f"{name} refused it: {refusal.why}" for name, (_, refusal) in self._refusals.items()}
            return "; ".join(reasons.values())
        plugin = " and kvferry's plug-in" if origin.can_resume else ""
        return f"{error.what} with the same weights{plugin}"

    def _note_refusal(self, error: KvferryError | None) -> None:
        if isinstance(error, RefusedError) and error.where.peer:
            self._refusals[error.where.peer] = (self._clock.now(), error)

    def _list_recent_refusals(self) -> dict[str, tuple[float, KvferryError]]:
        oldest = self._clock.now() - _REFUSAL_SECONDS
        return {name: refusal for name, refusal in self._refusals.items() if refusal[0] > oldest}

    def _find_unfit(self, origin: Instance) -> set[str]:
        return {name for name, each in self._registry.records.items() if self._is_unfit(origin, each.instance)}

    def _is_unfit(self, origin: Instance, other: Instance) -> bool:
        """Return whether instance ``other`` cannot resume a stream from ``origin``, because its model or weights differ.

        Return False if ``other`` can be trusted to reject an incompatible stream itself.
        """
        record = self._registry.records.get(other.name)
        # can_prove means that an instance checks for itself whether its model and weights can resume a stream. Rely on that only
        # while it is ready, because otherwise it may be restarting with an older kvferry version that lacks the check.
        is_ready = record is not None and record.is_ready
        if origin.can_prove and other.can_prove and is_ready:
            return False
        return cannot_continue(origin, other) or (origin.can_prove and has_other_weights(self._get_latest(origin), other))

    def _find_doubtful(self, origin: Instance) -> set[str]:
        """Return the instances that are poor choices for resuming a stream that was interrupted on ``origin``.

        They either report other model weights, and so will probably refuse it, or cannot verify that they are compatible with it.
        """
        if not origin.can_prove:
            return set()
        latest = self._get_latest(origin)
        instances = (record.instance for record in self._registry.records.values())
        return {each.name for each in instances if has_other_weights(latest, each) or not each.can_prove}

    def _get_latest(self, origin: Instance) -> Instance:
        """Return the latest description of an instance, whose weights may have changed since the request arrived there."""
        record = self._registry.records.get(origin.name)
        return record.instance if record else origin


def locate_error(error: KvferryError, part: Part, pair: Pair | None) -> KvferryError:
    """Return a copy of ``error`` that says at which stage and on which instance the request failed.

    Only missing fields are filled in. A failed hand-off names both the prefill and the decode instance.
    """
    stage = error.where.stage or part.stage
    peer = error.where.peer
    if peer is None and pair is not None and part is not Part.CHOICE:
        instance = pair.prefill if part is Part.PREFILL else pair.decode
        peer = str(pair) if stage is Stage.HANDOFF else instance.name
    where = replace(error.where, stage=stage, peer=peer)
    return type(error)(error.what, where=where, why=error.why, hint=error.hint, field=error.field)
