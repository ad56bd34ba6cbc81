"""Places requests with a policy, and keeps the estimates that policies and admission control share. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from operator import itemgetter

from kvferry.router.fleet.instances import Instance
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.candidates import find_candidates
from kvferry.router.scheduling.copies import RecentCopies
from kvferry.router.scheduling.duties.pools import Pool, Pools
from kvferry.router.scheduling.duties.preferences import prefer_duties
from kvferry.router.scheduling.estimates.engines import Profile
from kvferry.router.scheduling.estimates.network import Network
from kvferry.router.scheduling.forecast import Prediction, PrefillPlan
from kvferry.router.scheduling.joint import Joint
from kvferry.router.scheduling.least_load import LeastLoad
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
    Rng,
)

__all__ = ["Scheduler"]

_DEFAULT = LeastLoad()


class Scheduler:
    """The placement state of one router."""

    def __init__(self, registry: Registry, policy: PlacementPolicy | None = None) -> None:
        self.registry = registry
        self.policy = policy or _DEFAULT
        self.network = Network()
        self.outbox: Outbox | None = None  # Set if the router has a directory to share.
        self._profiles: dict[tuple[str, str], Profile] = {}
        self._copies = RecentCopies()
        self._num_chosen = 0
        joint = policy if isinstance(policy, Joint) else Joint()
        self.pools = Pools(
            registry,
            self.get_profile,
            tpot_objective=joint.tpot_objective,
            assigns_duties=joint.follows_duties,
            prefills_on_decodes=joint is policy and joint.prefills_on_decodes,
        )

    def place(self, demand: Demand, failures: Failures, now: float, rng: Rng) -> Flight | None:
        """Choose instances and count the request on them, or return None if none can serve it. Finish the flight afterwards."""
        if (chosen := self._choose(demand, failures, now, rng)) is None:
            return None
        choice, forecast, had_prefills = chosen
        flight = self._dispatch(choice, forecast, now, had_prefills=had_prefills)
        if isinstance(self.policy, Joint):
            self._copies.record(demand, flight.prediction.plan, now)
        if self.outbox is not None:
            self.outbox.follow(flight, now)
        return flight

    def place_move(self, demand: Demand, target: str, now: float, rng: Rng) -> Flight | None:
        """Count a running request on the instance that it moves to with its KV, or return None if that instance has left."""
        moving = replace(demand, only=target, aggregated=True, hit_ratios={}, stored_ratios={target: 1.0})
        return self.place(moving, Failures(), now, rng)

    def adopt(self, demand: Demand, prefill: str, decode: str, now: float) -> Flight | None:
        """Count a request that another router has placed, or return None if this one does not know its instances."""
        records = self.registry.records
        if prefill not in records or decode not in records:
            return None
        choice = Choice(records[prefill], records[decode])
        candidates = Candidates((choice.prefill,), (choice.decode,), allows_local=True)
        forecast = self._create_forecast(demand, candidates, now)
        return self._dispatch(choice, forecast, now, had_prefills=True, is_mirrored=True)

    def preview(self, demand: Demand, ahead: Collection[PrefillPlan], now: float, rng: Rng) -> tuple[PrefillPlan, bool] | None:
        """Return the prefill that the policy would choose after those ``ahead``, and whether it may fetch. Nothing is placed."""
        before = {plan.record: (plan.record.load, plan.record.backlog.busy_until) for plan in ahead}
        try:
            for plan in ahead:
                plan.record.load += 1
                plan.record.backlog.busy_until = max(plan.record.backlog.busy_until, now) + plan.compute
            if (chosen := self._choose(demand, Failures(), now, rng)) is None:
                return None
            return _plan_prefill(*chosen[:2]), chosen[0].fetch
        finally:
            for record, state in before.items():
                record.load, record.backlog.busy_until = state

    def estimate(self, demand: Demand, now: float) -> Prediction | None:
        """Predict the best option for a request without placing it. Optional local prefills count if the policy uses them."""
        demand = self._copies.apply(demand, now)
        for classes in self._find_candidates(demand, Failures(), now):
            options: list[tuple[float, Prediction]] = []
            for candidates in classes:
                forecast = self._create_forecast(demand, candidates, now)
                policy = self._adapt_policy(candidates)
                joint = policy if isinstance(policy, Joint) else Joint()
                takes_any = (joint is policy and joint.is_warm(forecast)) or not candidates.prefills
                found = joint.search(candidates, forecast, now)
                options += (each for each in found if takes_any or each[1].plan.record.instance.role.prefills)
            if options:
                return min(options, key=itemgetter(0))[1]
        return None

    def get_profile(self, instance: Instance) -> Profile:
        """Return the estimates for an instance's base model."""
        return self._profiles.get(key := _get_pool(instance)) or self._profiles.setdefault(key, Profile())

    def sum_queued_seconds(self, now: float) -> dict[tuple[str, str], float]:
        """Return the predicted prefill time that is outstanding on all instances, by engine and base model."""
        totals: dict[tuple[str, str], float] = {}
        for record in self.registry.records.values():
            key = _get_pool(record.instance)
            totals[key] = totals.get(key, 0.0) + max(0.0, record.backlog.busy_until - now)
        return totals

    def report_engine_load(self, name: str, num_requests: int, now: float, capacity_tokens: int = 0) -> None:
        """Apply an engine's own count of running and waiting requests, which includes those of other routers."""
        if record := self.registry.records.get(name):
            backlog = record.backlog
            backlog.num_foreign = max(0, num_requests - record.load)
            backlog.capacity_tokens = capacity_tokens or backlog.capacity_tokens
            if backlog.used_tokens is not None:
                backlog.unseen_tokens = backlog.used_tokens - (backlog.decode_tokens - backlog.awaiting_tokens)
            if not record.is_decoding:
                backlog.set_foreign_prefills(backlog.num_foreign * self.get_profile(record.instance).prefill_seconds.value, now)

    def prune(self) -> None:
        """Forget the links and models of instances that have left."""
        instances = [record.instance for record in self.registry.records.values()]
        self.network.retain(instances)
        self._profiles = {key: self._profiles[key] for key in map(_get_pool, instances) if key in self._profiles}

    def _choose(self, demand: Demand, failures: Failures, now: float, rng: Rng) -> tuple[Choice, Forecast, bool] | None:
        """Return the policy's best choice, its forecast, and whether there were prefill instances to choose from."""
        demand = self._copies.apply(demand, now)
        for classes in self._find_candidates(demand, failures, now):
            choices = []
            for candidates in classes:
                forecast = self._create_forecast(demand, candidates, now)
                arguments = demand, candidates, forecast, now, rng
                if choice := self._adapt_policy(candidates).choose(*arguments) or _DEFAULT.choose(*arguments):
                    choices.append((choice, forecast))
            if choices:
                choice, forecast = choices[0] if len(choices) == 1 else min(choices, key=lambda each: _rank(each[0], demand))
                return choice, forecast, bool(classes[0].prefills)
        return None

    def _find_candidates(self, demand: Demand, failures: Failures, now: float) -> Iterator[list[Candidates]]:
        """Yield the candidates as :func:`find_candidates` does, each time first those that have the right duty."""
        self.pools.update(now)
        for classes in find_candidates(self.registry, demand, failures, now):
            if not demand.is_prefill_only and any(self._find_pool_with_duties(each) for each in classes):
                min_decode_fraction = self.pools.find_min_decode_fraction(classes[0].decodes[0], demand.model)
                yield prefer_duties(classes, self._create_forecast(demand, classes[0], now), min_decode_fraction)
            yield classes

    def _adapt_policy(self, candidates: Candidates) -> PlacementPolicy:
        """Return the policy, with a derived TPOT objective if the candidates have duties and the operator has given none."""
        policy = self.policy
        if isinstance(policy, Joint) and not policy.tpot_objective and (pool := self._find_pool_with_duties(candidates)):
            return replace(policy, tpot_objective=pool.tpot_objective, is_objective_derived=True)
        return policy

    def _find_pool_with_duties(self, candidates: Candidates) -> Pool | None:
        pool = self.pools.find(candidates.decodes[0])
        return pool if pool and pool.has_duties else None

    def _create_forecast(self, demand: Demand, candidates: Candidates, now: float) -> Forecast:
        stored = demand.stored_ratios
        source = self.registry.records.get(max(stored, key=stored.__getitem__)) if stored else None
        return Forecast(demand, self.get_profile(candidates.decodes[0].instance), self.network, source, now)

    def _dispatch(
        self, choice: Choice, forecast: Forecast, now: float, *, had_prefills: bool, is_mirrored: bool = False
    ) -> Flight:
        self._num_chosen += 2
        choice.prefill.last_chosen = self._num_chosen - 1
        choice.decode.last_chosen = self._num_chosen
        flight = Flight(
            forecast,
            choice.prediction or forecast.predict(_plan_prefill(choice, forecast), choice.decode),
            choice.runners_up,
            (_DEFAULT if is_mirrored else self.policy).observe,
            fetch=choice.fetch,
            reason=choice.reason,
            had_prefills=had_prefills,
            is_mirrored=is_mirrored,
        )
        flight.start(now)
        return flight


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
