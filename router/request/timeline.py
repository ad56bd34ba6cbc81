"""Records when a request passed through each stage, and what the scheduler saw when it routed it. Pure (no I/O)."""

from __future__ import annotations

import math
from itertools import islice
from typing import NamedTuple

import msgspec

from kvferry.common.protocol.timing import TokenizeTime
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.forecast import Prediction
from kvferry.router.scheduling.policy import MIN_HIT_RATIO, Flight, Progress

# How many instances that the scheduler did not choose are recorded per role (prefill or decode), to explain its choice. The limit
# keeps the cost of a request independent of the size of the fleet.
_MAX_ALTERNATIVES = 4


class Span(msgspec.Struct):
    name: str
    start: float
    end: float = math.inf


class Candidate(NamedTuple):
    instance: str
    role: str
    num_requests: int
    hit_ratio: float
    cost: float
    chosen: bool


class Option(NamedTuple):
    prefill: str
    decode: str
    fetch_source: str
    num_uncached_tokens: int
    queue_seconds: float
    fetch_seconds: float
    prefill_seconds: float
    transfer_seconds: float
    first_step_seconds: float
    ttft_seconds: float
    tpot_seconds: float
    chosen: bool


class Timeline(msgspec.Struct):
    """The timed stages of all of a request's attempts, and the instances that the scheduler considered for the last attempt.

    It holds no prompt content.
    """

    spans: list[Span] = msgspec.field(default_factory=list)
    candidates: list[Candidate] = msgspec.field(default_factory=list)
    _predictions: tuple[Prediction, ...] = ()
    _times: dict[Progress, float] = msgspec.field(default_factory=dict)
    _reason: str = ""
    _tokenizing: list[Span] = msgspec.field(default_factory=list)
    lacks_fastokens: bool = False
    _recalls: tuple[tuple[str, float], ...] = ()  # The instances that the request was recalled from, and its seconds there.

    def begin(self, name: str, now: float) -> Span:
        self.spans.append(span := Span(name, now))
        return span

    def note_tokenized(self, name: str, sent_at: float, reported: TokenizeTime) -> None:
        """Record the tokenization time that an engine has reported for the prefill or decode call ``name``."""
        self._tokenizing.append(Span(name, sent_at, sent_at + reported.seconds))
        self.lacks_fastokens |= not reported.has_fastokens

    def find_tokenized_at(self, call: Span | None) -> float:
        """Return when the engine finished tokenizing for the prefill or decode ``call``, or minus infinity if it has not said."""
        for span in self._tokenizing:
            if call and span.name == call.name and call.start <= span.start <= call.end:
                return span.end
        return -math.inf

    def note_choice(self, registry: Registry, flight: Flight) -> None:
        """Record a routing decision for the dashboard: the chosen instances, those with the best cache hits, and a few others.

        Call this after the request has been added to the chosen instances' load. This method subtracts it again, to show the load
        that the scheduler saw.
        """
        demand = flight.demand
        chosen = (flight.prefill, flight.decode)
        hits = demand.hit_ratios
        self.candidates = []
        self._predictions = (flight.prediction, *flight.runners_up)
        self._times = flight.times
        self._reason = flight.reason
        if flight.pair.prefill.name == demand.prefetched_at:
            self._reason = f"{flight.pair.prefill.label} had started to restore the prefix while the request was queued."
        if self._reason:
            self._reason += "" if flight.fetch else " It recomputes prefixes that are in other instances' stores."
            return
        ready = next(registry.find_ready(demand.model, demand.engine), ((), ()))
        best = sorted(hits, key=hits.__getitem__)[-_MAX_ALTERNATIVES:]
        warm = [each for each in map(registry.records.get, best) if each and each.is_ready and each.instance.role.prefills]
        sides = [
            ("prefill", chosen[0], warm, ready[0], demand.hit_weight),
            ("decode", chosen[1], [], ready[1], flight.decode_hit_weight),
        ]
        if chosen[0] is chosen[1]:
            sides = [("decode", chosen[1], [], ready[1], demand.hit_weight)]
        for role, winner, preferred, others, weight in sides:
            for record in dict.fromkeys((winner, *preferred, *islice(others, _MAX_ALTERNATIVES))):
                load = record.load - chosen[not flight.holds_prefill :].count(record)
                hit = hits.get(record.instance.name, 0.0)
                cost = load - weight * hit * (hit >= MIN_HIT_RATIO)
                self.candidates.append(Candidate(record.instance.label, role, load, hit, cost, record is winner))

    def note_recall(self, flight: Flight, now: float) -> None:
        """Record that the request leaves the queue in which ``flight`` waits."""
        seconds = now - flight.times[Progress.DISPATCHED]
        self._recalls += ((flight.host.instance.label, seconds),)

    def explain_recalls(self) -> list[str]:
        """Return one sentence for each recall."""
        return [f"The request was recalled from the queue of {label} after {seconds:.1f} s." for label, seconds in self._recalls]

    def list_options(self) -> list[Option]:
        """Return the scheduler's latency predictions for the prefill/decode pair that it chose and for the next best ones."""
        options: list[Option] = []
        for each in self._predictions:
            plan = each.plan
            names = plan.record.instance.label, each.decode.instance.label, plan.source.instance.label if plan.source else ""
            terms = plan.queue, plan.fetch, plan.compute, each.transfer, each.first_step
            options.append(Option(*names, plan.uncached_tokens, *terms, each.ttft, each.tpot, chosen=not options))
        return options

    def list_costs(self) -> list[dict[str, float]]:
        """Return the seconds of each option's cost terms, by name. A policy that compares no costs has none."""
        return [each.terms._asdict() if each.terms else {} for each in self._predictions]

    def measure_ttft(self) -> float | None:
        """Return the time from the last routing decision to the first token, if the router has observed that token."""
        first = self._times.get(Progress.FIRST_TOKEN)
        return None if first is None else first - self._times[Progress.DISPATCHED]

    def explain_choice(self) -> str:
        """Return one sentence for each chosen instance that says why the scheduler chose it."""
        return self._reason or " ".join(f"{each.instance} {self._explain(each)}." for each in self.candidates if each.chosen)

    def _explain(self, winner: Candidate) -> str:
        others = [each for each in self.candidates if each.role == winner.role and not each.chosen]
        if not others:
            return f"was the only {winner.role} candidate"
        if cheaper := next((each for each in others if each.cost < winner.cost), None):
            return f"was chosen because {cheaper.instance} was paused, had failed or could not serve this request"
        warmest = max(others, key=lambda each: each.hit_ratio)
        if winner.hit_ratio >= MIN_HIT_RATIO and winner.hit_ratio >= warmest.hit_ratio:
            return f"had {winner.hit_ratio:.0%} of the prompt cached and {winner.num_requests} requests in flight"
        if any(each.cost == winner.cost for each in others):
            return f"tied for the lowest load ({winner.num_requests} in flight) and had waited longest"
        busy = f", which outweighed a {warmest.hit_ratio:.0%} hit on {warmest.instance}" * (warmest.hit_ratio >= MIN_HIT_RATIO)
        return f"had the lowest load ({winner.num_requests} in flight){busy}"
