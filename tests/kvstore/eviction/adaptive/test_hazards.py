"""The reuse model, on releases whose chance of reuse is known."""

from bisect import bisect

import numpy as np
import pytest

from kvferry.kvstore.eviction.adaptive import hazards
from kvferry.kvstore.eviction.adaptive.hazards import BIN_AGES, ReuseModel

NOW = 1e6


def add_releases(model, count, class_=0, age=1000.0, reuses=()):
    """Record releases of one age, each with the ``reuses``, which are pairs of a fraction and a pause."""
    for _ in range(count):
        release = model.add_release(class_, NOW - age)
        for fraction, pause in reuses:
            model.add_reuse(release, fraction, pause)


def estimate(model, age, class_=0):
    return model.estimate_values(np.array([class_]), np.array([NOW - age]), NOW)[0]


def fit(model):
    model.refit(NOW)
    return model.values.copy()


def test_reuse_model_ranks_younger_blocks_higher_until_it_has_observed_a_reuse():
    model = ReuseModel((1,))
    add_releases(model, 1, age=0)
    assert estimate(model, 1) > estimate(model, 10) > estimate(model, 1000) > estimate(model, 1e5) > 0


@pytest.mark.parametrize("fraction", [0.2, 0.8])
def test_block_score_is_its_expected_hits_per_second_of_time_in_the_cache(fraction):
    """The reuses are in the middle of the bin from 8 to 11.3 s. Blocks that are not reused stay until its end."""
    model = ReuseModel((1,))
    add_releases(model, 4000, reuses=[(fraction, 9.66)])
    for age in (0, 4, 8):
        mean_seconds = fraction * 9.66 + (1 - fraction) * 11.31 - age
        assert estimate(model, age) == pytest.approx(fraction / mean_seconds, rel=0.06)
    assert estimate(model, 16) < estimate(model, 8) / 20


def test_predicted_hit_rate_of_blocks_that_are_always_reused_is_finite_and_positive():
    model = ReuseModel((1,))
    add_releases(model, 2000, reuses=[(1.0, 10)])
    values = fit(model)
    assert 0 < values.min() < values.max() < 0.5


def test_predicted_hit_rate_of_a_block_is_interpolated_between_age_bins():
    model = ReuseModel((2,))
    add_releases(model, 50, class_=1, reuses=[(0.5, 10)])
    values = fit(model)[1]
    for age in (0, 3, 9, 1e5):
        assert estimate(model, age, class_=1) == pytest.approx(np.interp(age, BIN_AGES, values))


@pytest.mark.parametrize(("age", "chance"), [(1, 0.6), (10, 0.4), (100, 0.3)])
def test_block_not_yet_reused_lowers_the_estimated_reuse_probability_only_up_to_its_current_age(age, chance):
    model = ReuseModel((1,))
    add_releases(model, 1000, reuses=[(0.6, 10)])
    add_releases(model, 1000, age=age)
    assert estimate(model, 8) == pytest.approx(chance / (3.31 * (1 - chance / 2)), rel=0.04)


def test_observation_whose_time_to_reuse_is_unknown_does_not_affect_the_reuse_model():
    models = [ReuseModel((1,)), ReuseModel((1,))]
    for model in models:
        add_releases(model, 20, reuses=[(0.5, 10)])
    add_releases(models[0], 20, reuses=[(1.0, None)])
    np.testing.assert_allclose(*map(fit, models))


def test_reuse_model_ignores_observations_older_than_its_history_window():
    wrapped = ReuseModel((2,), window=8)
    fresh = ReuseModel((2,))
    add_releases(wrapped, 21, reuses=[(0.5, 1)])
    for model, oldest in ((wrapped, 21), (fresh, 0)):
        add_releases(model, 4, class_=0, reuses=[(0.25, 10), (0.25, 30)])
        add_releases(model, 4, class_=1, reuses=[(0.5, 100)])
        model.add_reuse(oldest, 0.25, 300)
    wrapped.add_reuse(20, 0.5, 1)
    np.testing.assert_allclose(fit(wrapped), fit(fresh))


def test_reuse_model_learns_that_a_feature_raises_reuse_for_one_kind_of_block_and_lowers_it_for_another():
    model = ReuseModel((2, 2))
    for class_, fraction in enumerate((0.8, 0.1, 0.1, 0.8)):
        add_releases(model, 200, class_, reuses=[(fraction, 10)])
    values = [estimate(model, 1, class_) for class_ in range(4)]
    assert min(values[0], values[3]) > 5 * max(values[1], values[2])


def test_new_category_of_blocks_borrows_the_reuse_estimates_of_the_nearest_one_until_the_next_fit():
    model = ReuseModel((8,))
    add_releases(model, 20, class_=1)
    add_releases(model, 20, class_=7, reuses=[(1.0, 10)])
    before = fit(model)
    add_releases(model, 1, class_=5)
    assert np.array_equal(model.values[5], before[7])
    assert not np.array_equal(fit(model)[5], before[7])


@pytest.mark.parametrize(("num_releases", "interval"), [(1, 16), (1600, 100), (17_000, 1024)])
def test_reuse_model_is_refitted_less_often_as_observations_accumulate(num_releases, interval):
    model = ReuseModel((1,))
    assert not fit(model).any()
    add_releases(model, num_releases)
    before = fit(model)
    add_releases(model, interval - 1)
    assert np.array_equal(fit(model), before)
    add_releases(model, 1)
    assert not np.array_equal(fit(model), before)


def test_fitting_the_reuse_model_for_many_block_classes_is_spread_over_several_calls(monkeypatch):
    models = [ReuseModel((5,)), ReuseModel((5,))]
    for model in models:
        for class_ in range(5):
            add_releases(model, 5, class_, reuses=[(0.5, 2**class_)])
    expected = fit(models[0])
    monkeypatch.setattr(hazards, "_CLASSES_PER_STEP", 2)
    nums_updated = []
    for _ in range(6):
        nums_updated.append(np.count_nonzero(fit(models[1])[:, 0]))
        add_releases(models[1], 16)  # Another fit is due, but must not restart this one.
    assert nums_updated == [0, 0, 0, 2, 4, 5]
    assert np.array_equal(models[1].values, expected)


@pytest.mark.parametrize(("num_cached", "num_sampled"), [(50, 400), (200, 100)])
def test_reuse_predictor_samples_fewer_block_releases_when_the_cache_is_larger(num_cached, num_sampled):
    model = ReuseModel((1,), window=100)
    releases = [model.sample_release(0, NOW, num_cached) for _ in range(400)]
    assert 400 - releases.count(-1) == pytest.approx(num_sampled, abs=2)
    assert releases[0] == 0, "the first release of a class is always recorded"


def test_fitted_cache_lifetimes_keep_the_blocks_with_the_highest_predicted_hit_rate_within_capacity():
    model = ReuseModel((4,))
    add_releases(model, 200, class_=1, reuses=[(1.0, 10)])
    add_releases(model, 3, class_=1, age=1)
    ages = [2, 20, 200, 2000]
    for age in ages:
        add_releases(model, 10, class_=2, age=age)
    assert not model.fit_lifetimes(43, NOW).any()
    for room, oldest_kept in [(22, 20), (23, 200), (42, 2000)]:
        lifetimes = model.fit_lifetimes(room, NOW)
        assert lifetimes[0] == lifetimes[1] > 10
        assert lifetimes[3] == lifetimes[2] == BIN_AGES[bisect(BIN_AGES, oldest_kept)]
