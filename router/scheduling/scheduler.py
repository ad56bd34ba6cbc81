"""Places requests with a policy, and keeps the estimates that policies and admission control share. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from operator import itemgetter

from kvferry.router.estimates.batch import BatchReport
from kvferry.router.estimates.engines import Profile
from kvferry.router.estimates.fits import FADE_SECONDS
from kvferry.router.estimates.prefix_tree import Prefixes
from kvferry.router.estimates.steps import learn_steps
from kvferry.router.fleet.instances import Instance
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.candidates import find_usable, mark_beside_pool, prefer_free_slots
from kvferry.router.scheduling.copies import RecentCopies
from kvferry.router.scheduling.cost import PrefillLoad, Pricing
from kvferry.router.scheduling.duties.pools import Pools
from kvferry.router.scheduling.forecast import Prediction, PrefillPlan
from kvferry.router.scheduling.least_cost import LeastCost
from kvferry.router.scheduling.least_load import LeastLoad
from kvferry.router.scheduling.network import Network
from kvferry.router.scheduling.peers.outbox import Outbox
from kvferry.router.scheduling.policy import (
    MIN_HIT_RATIO,
    Candidates,
    Choice,
    Demand,
    Failures,
    Flight,
    Forecast,
    PlacementPolicy,
    Progress,
    Rng,
)
from kvferry.router.scheduling.recalls import Recalls
from kvferry.router.scheduling.residency import Residency
from kvferry.types import Role

_DEFAULT = LeastLoad()
# Admission predicts with this under a policy that makes no predictions.
_ESTIMATOR = LeastCost(prefills_on_decodes=False, has_duties=False)


class Scheduler:
    """The placement state of one router."""

    def __init__(self, registry: Registry, policy: PlacementPolicy | None = None) -> None:
        self.registry = registry
        self.policy = policy or _DEFAULT
        self.network = Network()
        self.residency = Residency(registry)
        self.outbox: Outbox | None = None  # Set if the router has a directory to share.
        self._profiles: dict[tuple[str, str], Profile] = {}
        self._copies = RecentCopies()
        self._recalls = Recalls(lambda flight, now: self._create_forecast(flight.demand.refresh_hits(), flight.decode, now))
        self._num_chosen = 0
        self._faded_at = -math.inf
        costed = policy if isinstance(policy, LeastCost) else _ESTIMATOR
        self.has_tpot_objective = bool(costed.tpot_objective)
        self.pools = Pools(
            registry,
            self.get_profile,
            tpot_objective=costed.tpot_objective,
            has_duties=costed.has_duties,
            prefills_on_decodes=costed.prefills_on_decodes,
        )

    def place(self, demand: Demand, failures: Failures, now: float, rng: Rng) -> Flight | None:
        """Choose instances and count the request on them, or return None if none can serve it. Finish the flight afterwards."""
        if (chosen := self._choose(demand, failures, now, rng)) is None:
            return None
        choice, forecast, had_prefills = chosen
        looked_up = self.residency.apply(demand)
        flight = self._dispatch(choice, forecast, now, had_prefills=had_prefills)
        if flight.prediction.terms and max(choice.prefill.num_ranks, choice.decode.num_ranks) > 1:
            pricing = Pricing(forecast, (choice.prefill,), (choice.decode,), PrefillLoad())
            flight.prefill_hit_weight, flight.decode_hit_weight = pricing.weigh_hits(flight.prediction)
        if isinstance(self.policy, LeastCost):
            self._copies.record(looked_up, flight.prediction.plan, now)
        # Small images take fewer tokens than the router assumes, which shows in the engine's use of KV.
        kv_share = flight.decode.backlog.kv.kv_share if demand.num_media else 1.0
        self.note_prompt(demand.prefixes, round(kv_share * flight.num_tokens), flight.pair.key, now)
        if self.outbox is not None:
            self.outbox.follow(flight, now)
        return flight

    def place_move(self, demand: Demand, target: str, now: float, rng: Rng) -> Flight | None:
        """Count a running request on the instance that it moves to with its KV, or return None if that instance has left."""
        moving = replace(demand, only=target, aggregated=True, hit_ratios={}, stored_ratios={target: 1.0})
        return self.place(moving, Failures(), now, rng)

    def place_recalled(self, flight: Flight, failures: Failures, target: Record, now: float, rng: Rng) -> Flight | None:
        """Place a flight's request on the instance to which it is recalled, or return None if that may not serve it."""
        name = target.instance.name
        if name in self.registry.ledger.find_suspended(flight.demand.model, now):
            return None
        has_stood_still = flight.host.batch.predict_delay(now) > 0 and not flight.is_prefilled
        others = self.registry.records.keys() - {name}
        demand = flight.demand.refresh_hits()
        if flight.is_prefilled and target is flight.prefill:
            demand = replace(demand, hit_ratios={**demand.hit_ratios, name: 1.0})
        successor = self.place(demand, replace(failures, excluded=failures.excluded | others), now, rng)
        if successor and has_stood_still:
            successor.stalled_origin = flight.host
        return successor

    def adopt(self, demand: Demand, prefill: str, decode: str, now: float) -> Flight | None:
        """Count a request that another router has placed, or return None if this one does not know its instances."""
        records = self.registry.records
        if prefill not in records or decode not in records:
            return None
        choice = Choice(records[prefill], records[decode])
        forecast = self._create_forecast(demand, choice.decode, now)
        return self._dispatch(choice, forecast, now, had_prefills=True, is_mirrored=True)

    def note_prompt(self, prefixes: Prefixes, num_tokens: int, names: Iterable[str], now: float) -> None:
        """Record that a router has sent a prompt to these instances. What a decode instance evicts is not recomputed."""
        if not isinstance(self.policy, LeastCost):
            return
        records = [self.registry.records[name] for name in names if name in self.registry.records]
        caches = {}
        for record in records:
            if record.instance.role.prefills and record.backlog.kv.max_cached_tokens < math.inf:
                caches[record.cache] = record.backlog.kv.max_cached_tokens
        if caches:
            self.get_profile(records[-1].instance).reuse.add(prefixes, num_tokens, caches, now)

    def drop_evicted(self, hits: Mapping[str, float], prefixes: Prefixes, with_stores: Collection[str] = ()) -> dict[str, float]:
        """Return the routing history's hits without the parts that have probably been evicted."""
        return self.residency.drop_evicted(hits, prefixes, with_stores)

    def note_chosen(self, record: Record) -> None:
        """Record that a router has sent a request to an instance."""
        self._num_chosen += 1
        record.last_chosen = self._num_chosen

    def preview(self, demand: Demand, ahead: Collection[PrefillPlan], now: float, rng: Rng) -> tuple[PrefillPlan, bool] | None:
        """Return the prefill that the policy would choose after those ``ahead``, and whether it may fetch. Nothing is placed."""
        before = {plan.record: (plan.record.load, plan.record.backlog.prefills.busy_until) for plan in ahead}
        try:
            for plan in ahead:
                plan.record.load += 1
                plan.record.backlog.prefills.busy_until = max(plan.record.backlog.prefills.busy_until, now) + plan.compute
            if (chosen := self._choose(demand, Failures(), now, rng)) is None:
                return None
            return _plan_prefill(*chosen[:2]), chosen[0].fetch
        finally:
            for record, state in before.items():
                record.load, record.backlog.prefills.busy_until = state

    def estimate(self, demand: Demand, now: float) -> Prediction | None:
        """Predict the best option for a request without placing it. Optional local prefills count if the policy uses them."""
        demand = self._copies.apply(self.residency.apply(demand), now)
        for classes in self._find_candidates(demand, Failures(), now):
            options = []
            for candidates in classes:
                forecast = self._create_forecast(demand, candidates.decodes[0], now)
                options += (self._get_costed(candidates) or _ESTIMATOR).list_options(candidates, forecast)
            if options:
                return min(options, key=itemgetter(0, 1)).prediction
        return None

    def get_profile(self, instance: Instance) -> Profile:
        """Return the estimates for an instance's base model."""
        return self._profiles.get(key := _get_pool(instance)) or self._profiles.setdefault(key, Profile())

    def report_engine_load(self, name: str, num_requests: int, now: float, capacity_tokens: int = 0) -> None:
        """Apply an engine's own count of running and waiting sequences, which includes those of other routers."""
        if record := self.registry.records.get(name):
            decodes = record.backlog.decodes
            kv = record.backlog.kv
            record.batch.num_reported = num_requests
            decodes.num_foreign = max(0, num_requests - record.load - round(decodes.responses.num_extra_samples))
            kv.capacity_tokens = capacity_tokens or kv.capacity_tokens
            if kv.used_tokens is not None:
                record.backlog.note_usage(kv.used_tokens)
            if not record.instance.role.decodes:
                seconds = decodes.num_foreign * self.get_profile(record.instance).prefill_seconds.value
                record.backlog.prefills.set_foreign_prefills(seconds, now)

    def report_batch(self, name: str, report: BatchReport, now: float) -> None:
        """Apply what an engine says about its batch and its steps, after :meth:`report_engine_load`. This may recall flights."""
        if (record := self.registry.records.get(name)) is None:
            return
        prefills = record.backlog.prefills
        decodes = record.backlog.decodes
        kv = record.backlog.kv
        only_prefills = prefills.num_prefills > 0 and decodes.num_decodes + decodes.num_foreign == decodes.num_awaiting_prefill
        if report.max_size == math.inf and record.instance.role.decodes and (prefills.busy_until > now or only_prefills):
            report = report._replace(is_full=False)  # A queue behind a prefill says nothing about the size of the batch.
        record.batch.update(report, now)
        record.batch.foreign_adapters = set(report.adapters) - decodes.adapters.keys() if decodes.num_foreign else set()
        if report.is_full:  # Flights that wait for room hold no KV, which would look like sharing.
            num_flights = decodes.num_decodes - decodes.num_awaiting_prefill + decodes.responses.num_extra_samples
            kv.kv_share = min(1.0, kv.kv_share * max(1.0, num_flights / max(1, report.num_running)))
            kv.is_short_for_prompts = record.backlog.prompt_kv_tokens > kv.capacity_tokens
        if report.steps:
            learn_steps(self.get_profile(record.instance), record.backlog.speed, prefills, report.steps, now)
        if record.duty and kv.used_tokens is not None and (pool := self.pools.find(record)):
            self._recalls.relieve(record, pool.records, now, may_stall=not self.has_tpot_objective)

    def prune(self) -> None:
        """Forget the links and models of instances that have left."""
        instances = [record.instance for record in self.registry.records.values()]
        self.network.retain(instances)
        self._profiles = {key: self._profiles[key] for key in map(_get_pool, instances) if key in self._profiles}

    def _choose(self, demand: Demand, failures: Failures, now: float, rng: Rng) -> tuple[Choice, Forecast, bool] | None:
        """Return the policy's best choice, its forecast, and whether there were prefill instances to choose from."""
        demand = self._copies.apply(self.residency.apply(demand), now)
        for classes in self._find_candidates(demand, failures, now):
            choices = []
            for candidates in classes:
                forecast = self._create_forecast(demand, candidates.decodes[0], now)
                arguments = demand, candidates, forecast, now, rng
                if choice := self.policy.choose(*arguments) or _DEFAULT.choose(*arguments):
                    choices.append((choice, forecast))
            if choices:
                choice, forecast = choices[0] if len(choices) == 1 else min(choices, key=lambda each: _rank(each[0], demand))
                return choice, forecast, bool(classes[0].prefills)
        return None

    def _find_candidates(self, demand: Demand, failures: Failures, now: float) -> Iterator[list[Candidates]]:
        self.pools.update(now)
        for classes in map(mark_beside_pool, find_usable(self.registry, demand, failures, now)):
            # The cost includes the wait for a slot. Other policies are first offered the instances that have one.
            if classes and not self._get_costed(classes[0]) and (with_slots := prefer_free_slots(classes)):
                yield with_slots
            yield classes

    def _get_costed(self, candidates: Candidates) -> LeastCost | None:
        """Return the policy if it chooses among these candidates by their cost."""
        policy = self.policy
        profile = self.get_profile(candidates.decodes[0].instance)
        return policy if isinstance(policy, LeastCost) and policy.decides(candidates, profile) else None

    def _fade(self, now: float) -> None:
        if now < self._faded_at + 1:
            return
        retention = math.exp((self._faded_at - now) / FADE_SECONDS)
        self._faded_at = now
        self.network.fade(retention, now)
        for profile in self._profiles.values():
            profile.fade(retention, now)

    def _create_forecast(self, demand: Demand, decode: Record, now: float) -> Forecast:
        self._fade(now)
        stored = demand.stored_ratios
        source = self.registry.records.get(max(stored, key=stored.__getitem__)) if stored else None
        return Forecast(demand, self.get_profile(decode.instance), self.network, source, now)

    def _dispatch(
        self, choice: Choice, forecast: Forecast, now: float, *, had_prefills: bool, is_mirrored: bool = False
    ) -> Flight:
        self.note_chosen(choice.prefill)
        self.note_chosen(choice.decode)
        flight = Flight(
            forecast,
            choice.prediction or forecast.predict(_plan_prefill(choice, forecast), choice.decode),
            choice.runners_up,
            self._observe,
            fetch=choice.fetch,
            reason=choice.reason,
            had_prefills=had_prefills,
            is_mirrored=is_mirrored,
        )
        flight.start(now)
        if Role.BOTH in (flight.pair.prefill.role, flight.pair.decode.role):
            self._recalls.add(flight)
        return flight

    def _observe(self, progress: Progress, flight: Flight, now: float) -> None:
        if progress is Progress.FIRST_TOKEN or progress is Progress.FINISHED:
            self._recalls.remove(flight)
        if not flight.is_mirrored:
            self.policy.observe(progress, flight, now)


def _get_pool(instance: Instance) -> tuple[str, str]:
    return instance.kv_format.engine, instance.models[0]


def _plan_prefill(choice: Choice, forecast: Forecast) -> PrefillPlan:
    plan = forecast.plan_prefill(choice.prefill)
    return (forecast.plan_fetch(plan) if choice.fetch else None) or plan


def _rank(choice: Choice, demand: Demand) -> tuple[float, float, int, int]:
    prefill = choice.prefill
    decode = choice.decode
    cost = prefill.load + decode.load if choice.cost is None else choice.cost
    hit = demand.hit_ratios.get(decode.instance.name, 0.0)
    return cost, -hit * (hit >= MIN_HIT_RATIO), prefill.last_chosen, decode.last_chosen
