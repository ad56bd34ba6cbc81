"""A router learns the speed of its engines from their own steps, and neither samples nor speculation mislead it."""

from collections import Counter, defaultdict
from random import Random

import pytest

from kvferry.common.protocol.steps import StepMeter, StepTotals
from kvferry.router.admission.controller import Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.pressure import measure_pressure
from kvferry.router.admission.queue import Entry
from kvferry.router.estimates.batch import BatchReport
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool

NUM_PROMPT_TOKENS = 100
NUM_STEPS = 64


def time_step(num_sequences):
    return 0.03 + 2e-4 * num_sequences


def create_demand(**fields):
    return Demand("m", engine=VLLM, prompt_tokens=NUM_PROMPT_TOKENS, **fields)


class Engines:
    """A pool whose engines time their steps."""

    def __init__(self, size=2, *, tpot_objective=0.0, tokens_per_step=1, reports_steps=True):
        self.scheduler = create_pool([Role.BOTH] * size, tpot_objective)
        self.controller = Controller(self.scheduler, Limits(tpot_objective=tpot_objective))
        self.records = self.scheduler.registry.records
        self.profile = self.scheduler.get_profile(self.records["i0"].instance)
        self.meters = defaultdict(StepMeter)
        self.now = 0.0
        self._tokens_per_step = tokens_per_step
        self._reports_steps = reports_steps
        self._rng = Random(0)

    def decode(self, name, num_sequences, seconds=1.0, slowdown=1.0):
        num_steps = seconds / (slowdown * time_step(num_sequences))
        total = num_steps * num_sequences
        self.meters[name].add(StepTotals(num_steps, seconds, total, total * NUM_PROMPT_TOKENS, total * self._tokens_per_step))

    def report(self, seconds=1.0):
        """Let time pass, and report all steps so far."""
        self.now += seconds
        for name in self.records:
            steps = self.meters[name].totals if self._reports_steps else None
            self.scheduler.report_batch(name, BatchReport(0, 16, has_worked=True, steps=steps), self.now)
        self.scheduler.pools.update(self.now)

    def run(self, seconds, **slowdowns):
        """Keep the named instances decoding."""
        for _ in range(seconds):
            for name, slowdown in slowdowns.items():
                self.decode(name, 4, slowdown=slowdown)
            self.report()

    def place(self, **fields):
        return self.scheduler.place(create_demand(**fields), Failures(), self.now, self._rng)

    def serve(self, num_samples=1):
        """Serve one stream without usage, whose tokens the router derives from its events."""
        flight = self.place(num_samples=num_samples)
        self.now += time_step(1)
        flight.prefill_done(self.now)
        flight.first_token(self.now)
        seconds = (NUM_STEPS - 1) * time_step(num_samples)
        self.decode(flight.pair.decode.name, num_samples, seconds)
        self.report(seconds)
        flight.finish(self.now, round(num_samples * NUM_STEPS * flight.tokens_per_event))

    def count_streams(self):
        """Return how many of twelve new streams each instance would get."""
        flights = [self.place() for _ in range(12)]
        for flight in flights:
            flight.finish(self.now)
        return Counter(each.pair.decode.name for each in flights)

    def find_slow(self):
        [pool] = self.scheduler.pools.pools
        return {record.instance.name: factor for record, factor in pool.find_slow(self.now).items()}


def test_new_router_knows_both_curves_from_the_first_report():
    engines = Engines()
    for num_sequences in (1, 4, 16, 64, 256):
        engines.decode("i0", num_sequences, 600)
    for num_tokens in (100, 500, 2000):
        engines.meters["i0"].add(StepTotals(1, 0.03 + 5e-4 * num_tokens, 0, 0, 0, num_tokens, num_tokens**2 / 2))
    engines.report()
    for num_sequences in (1, 100):
        predicted = engines.profile.predict_step(num_sequences, num_sequences * NUM_PROMPT_TOKENS)
        assert predicted == pytest.approx(time_step(num_sequences), rel=0.1)
    prediction = engines.scheduler.estimate(Demand("m", engine=VLLM, prompt_tokens=1000, only="i1"), engines.now)
    assert prediction.plan.compute == pytest.approx(0.53, rel=0.1)


def test_repeated_report_and_restart_change_no_estimate_and_later_steps_count():
    engines = Engines()
    engines.run(30, i0=1, i1=1)
    num_samples = engines.profile.step.num_samples
    engines.report()
    assert engines.profile.step.num_samples == num_samples
    del engines.meters["i0"]
    engines.run(2, i0=1, i1=1)
    assert engines.profile.predict_step(4, 4 * NUM_PROMPT_TOKENS) == pytest.approx(time_step(4), rel=0.02)
    assert not engines.find_slow()
    engines.run(3, i0=3, i1=1)
    assert list(engines.find_slow()) == ["i0"]


@pytest.mark.parametrize("later", [{"i0": 1, "i1": 1}, {"i1": 1}], ids=["in use", "avoided"])
@pytest.mark.parametrize("slow_seconds", [3, 600])
def test_slow_instance_is_named_and_avoided_and_recovers_within_two_minutes(slow_seconds, later):
    engines = Engines()
    engines.run(30, i0=1, i1=1)
    engines.run(slow_seconds, i0=3, i1=1)
    assert engines.find_slow() == {"i0": pytest.approx(3, rel=0.15)}
    assert engines.count_streams()["i0"] <= 3
    engines.run(120, **later)
    assert not engines.find_slow()
    assert engines.count_streams()["i0"]
    engines.run(1, i0=1, i1=1)
    assert 4 <= engines.count_streams()["i0"] <= 8


@pytest.mark.parametrize("reports_steps", [True, False])
def test_streams_with_samples_change_neither_the_reference_tpot_nor_later_pressure(reports_steps):
    engines = Engines(reports_steps=reports_steps)
    pressures = []
    for num_samples, count in ((1, 40), (8, 10), (1, 30)):
        for _ in range(count):
            engines.serve(num_samples)
        assert engines.scheduler.pools.pools[0].tpot_objective == pytest.approx(3.5 * time_step(1), rel=0.1)
        pressures.append(measure_pressure(engines.scheduler, engines.controller, engines.now)["m"].both)
    before, during, after = pressures
    assert during > 4 * before > 0
    assert after == pytest.approx(before, abs=0.011)


@pytest.mark.parametrize(("tokens_per_step", "num_running"), [(3, 4), (1, 1)])
def test_streams_run_together_if_speculation_meets_an_objective_below_the_step_time(tokens_per_step, num_running):
    engines = Engines(1, tpot_objective=0.02, tokens_per_step=tokens_per_step)
    for _ in range(8):
        engines.serve()
    for _ in range(4):
        entry = Entry(create_demand(), "", engines.now)
        engines.controller.submit(entry, engines.now)
        if entry in engines.controller.running:
            engines.place()
    assert len(engines.controller.running) == num_running


@pytest.mark.parametrize(("num_tokens", "is_offered"), [(200, False), (100_000, True)])
def test_full_instance_is_an_option_only_for_a_long_cached_prefix(num_tokens, is_offered):
    engines = Engines()
    engines.report()
    for _ in range(16):
        engines.place(only="i0").first_token(engines.now)
    demand = Demand("m", engine=VLLM, prompt_tokens=num_tokens, hit_ratios={"i0": 0.9})
    flight = engines.scheduler.place(demand, Failures(), engines.now, Random(0))
    assert any(each.plan.record is engines.records["i0"] for each in (flight.prediction, *flight.runners_up)) == is_offered


@pytest.mark.parametrize("num_quiet_reports", range(40, 48))
def test_equal_instances_stay_equal_when_the_curve_is_wrong_at_a_new_batch_size(num_quiet_reports):
    """The curve is refitted after a number of reports, which may fall between those of two instances."""
    engines = Engines(3)
    for _ in range(num_quiet_reports):
        for name in engines.records:
            engines.decode(name, 1)
        engines.report()
    for name in engines.records:
        engines.decode(name, 16, slowdown=2.5)  # As with experts, of which a batch activates more.
    engines.report()
    slowdowns = [each.backlog.speed.get_step_slowdown(engines.now) for each in engines.records.values()]
    assert max(slowdowns) < 1.1 * min(slowdowns)
