"""The engine model against published measurements. Each model is predicted with constants that were fitted without it."""

from random import Random
from statistics import fmean

import numpy as np
import pytest
from simpy import Environment

from kvferry.sim.accuracy import DENSE, EXPERTS, KNOWN_ERRORS, WIDE_EP
from kvferry.sim.fitted import FITTED
from kvferry.sim.model.engine import Engine, Job
from kvferry.sim.model.spec import Request
from tests.kvferry.sim.measured.fit import collect_point_ratios, collect_ratios, load_held_out
from tests.kvferry.sim.measured.runs import MEAN_FRACTION, NUM_ROUNDS, load_runs, predict_loop
from tests.sim.placement.deployments import estimate_deployment


@pytest.fixture(scope="module")
def ratios():
    return collect_ratios(load_runs(), load_held_out())


def find_factors(ratios):
    return np.maximum(ratios, 1 / ratios)


@pytest.mark.parametrize("is_held_out", [True, False])
def test_errors_stay_within_their_bounds(ratios, is_held_out):
    if not is_held_out:
        ratios = collect_ratios(load_runs(), dict.fromkeys(load_held_out(), FITTED))
    for kind, max_median in ((DENSE, 0.15), (EXPERTS, 0.2)):
        for metric in ("TPOT", "prefill", "throughput"):
            errors = abs(ratios[kind, metric] - 1)
            # SGLang's TTFT with experts is twice the prediction. The README has the details.
            min_close = 0.75 if (kind, metric) == (EXPERTS, "prefill") else 0.9
            assert np.median(errors) <= max_median, (kind, metric)
            assert np.mean(errors <= 0.4) >= min_close, (kind, metric)
    wide = np.concatenate([ratios[WIDE_EP, "TPOT"], ratios[WIDE_EP, "throughput"]])
    assert np.mean(find_factors(wide) <= 1.5) >= 0.9


def test_planner_states_the_measured_error(ratios):
    for kind, known in KNOWN_ERRORS.items():
        errors = abs(np.concatenate([ratios[kind, "TPOT"], ratios[kind, "throughput"]]) - 1)
        assert [known.median, known.p90] == pytest.approx(np.quantile(errors, [0.5, 0.9]), abs=0.01), kind


def test_model_agrees_with_sources_outside_the_fit():
    ratios = collect_point_ratios(load_held_out(), FITTED)
    for kind, max_median in ((DENSE, 0.15), (EXPERTS, 0.2), (WIDE_EP, 0.3)):
        values = np.concatenate([each for key, each in ratios.items() if key[1] == kind])
        assert np.median(abs(values - 1)) <= max_median, kind
    assert max(find_factors(ratios["deepseek", WIDE_EP])) <= 1.5


def simulate_loop(spec, num_inputs, num_outputs, num_clients, min_fraction):
    """Return the mean TTFT and TPOT of clients in a closed loop on the event-driven engine."""
    env = Environment()
    engine = Engine(env, "engine", spec)
    rng = Random(0)
    numbers = iter(range(NUM_ROUNDS * num_clients))
    ttfts = []
    tpots = []

    def send():
        for number in numbers:
            lengths = [round(each * rng.uniform(min_fraction, 1)) for each in (num_inputs, num_outputs)]
            job = Job(engine, Request(number, env.now, *lengths))
            engine.submit(job)
            yield job.first_token
            first_at = env.now
            yield job.finished
            ttfts.append(first_at - job.request.seconds)
            tpots.append((env.now - first_at) / (job.request.num_output_tokens - 1))

    env.run(env.all_of([env.process(send()) for _ in range(num_clients)]))
    return fmean(ttfts), fmean(tpots)


@pytest.mark.parametrize("name", ["llama-70b-4xh100", "deepseek-8xh200"])
@pytest.mark.parametrize(("num_inputs", "num_clients", "is_staggered"), [(8192, 4, True), (8192, 32, True), (1024, 32, False)])
def test_event_driven_engine_agrees_with_the_closed_form(name, num_inputs, num_clients, is_staggered):
    spec = estimate_deployment(name)
    fraction = MEAN_FRACTION if is_staggered else 1
    ttft, tpot = simulate_loop(spec, num_inputs, 1024, num_clients, 2 * fraction - 1)
    expected = predict_loop(spec, fraction * num_inputs, fraction * 1024, num_clients, is_staggered=is_staggered)
    assert ttft == pytest.approx(expected[0], rel=0.1 if num_clients == 4 else 0.25)
    assert tpot == pytest.approx(expected[1], rel=0.05)
