from collections import Counter

import pytest

from kvferry.bench.collective.results import choose_pairs, fit_line, rate_ranks


def test_linear_fit_of_collective_timings_recovers_latency_and_bandwidth_despite_noise_at_large_sizes():
    fit = fit_line([10**3, 10**6, 10**8, 10**9], [20.02, 40, 2020 * 1.03, 20020 * 0.97])
    assert (fit.latency_us, fit.algbw) == pytest.approx((20, 50), rel=0.02)
    assert fit_line([1], [5]) is fit_line([1, 100], [5, 4]) is None


@pytest.mark.parametrize("local_ranks", [[0] * 3, [0, 1, 2, 3], [*range(8)] * 2, [*range(8)] * 16])
@pytest.mark.parametrize("directions", [[], ["send"], ["receive"], ["send", "receive"]])
def test_only_the_rank_with_low_bandwidth_is_reported_as_slow(local_ranks, directions):
    ends = [("send", "receive").index(each) for each in directions]
    rates = {pair: 10 if any(pair[end] == 1 for end in ends) else 40 + sum(pair) % 9 for pair in choose_pairs(local_ranks)}
    assert {(each.rank, each.direction) for each in rate_ranks(rates) if each.is_slow} == {(1, each) for each in directions}


def test_slow_rank_cannot_be_identified_with_only_two_ranks():
    assert rate_ranks({(0, 1): 1, (1, 0): 50}) == []


@pytest.mark.parametrize("num_nodes", [2, 3, 16])
def test_benchmarked_rank_pairs_span_two_nodes_and_every_rank_receives_equally_often(num_nodes):
    pairs = choose_pairs([*range(8)] * num_nodes)
    assert all(sender // 8 != receiver // 8 for sender, receiver in pairs)
    assert Counter(receiver for _, receiver in pairs) == dict.fromkeys(range(8 * num_nodes), 3)
