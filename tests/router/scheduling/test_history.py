"""The routing history, against a plain dictionary."""

import tracemalloc
from random import Random

import pytest

from kvferry.router.scheduling.history import RoutingHistory, hash_prefixes
from kvferry.router.scheduling.ranks import RankHistory


def test_routing_history_remembers_the_instances_that_most_recently_served_each_prefix():
    history = RoutingHistory(max_prefixes=300)
    rng = Random(0)
    prompts = [b""]
    known = {}
    pairs = [(f"p{rng.randrange(30)}", f"d{rng.randrange(5)}") for _ in range(30)] + [("d0", "d0")]
    for _ in range(1000):
        prompts.append(rng.choice(prompts[-8:])[: rng.randrange(1000)] + rng.randbytes(rng.choice([0, 200])))
        prefixes = hash_prefixes(0, prompts[-1])
        pair = rng.choice(pairs)
        assert history.match(prefixes) == {name: ratio for key, ratio in prefixes for name in known.get(key, ())}
        history.record(prefixes, pair)
        known |= {key: list(dict.fromkeys([*pair, *known.get(key, ())]))[:16] for key, _ in prefixes}


@pytest.mark.parametrize("num_others", range(0, 220, 7))
def test_routing_history_keeps_between_half_and_all_of_its_entry_limit(num_others):
    instances = RoutingHistory(max_prefixes=100)
    ranks = RankHistory(max_prefixes=100)
    for key in range(num_others + 1):
        for prefixes, rank in ([(key, 1.0)], 0), ([(-1, 1.0)], key % 2):
            instances.record(prefixes, (f"p{rank}",))
            ranks.record("p", prefixes, rank)
    kept = [key for key in range(num_others + 1) if instances.match([(key, 1.0)])]
    assert kept == [key for key in range(num_others + 1) if ranks.match("p", [(key, 1.0)], 1) == [1.0]]
    assert kept == [*range(num_others + 1)][-len(kept) :]
    assert min(num_others + 1, 49) <= len(kept) <= 100
    assert ranks.match("p", [(-1, 1.0)], 2) == [1.0, float(num_others > 0)]


def test_a_full_history_needs_under_100_bytes_per_prefix():
    history = RoutingHistory(max_prefixes=12_500)
    rng = Random(0)
    names = ("p", "d")
    tracemalloc.start()
    try:
        for _ in range(1000):
            history.record([(rng.getrandbits(64), 1.0) for _ in range(50)], names)
        assert tracemalloc.get_traced_memory()[1] < 100 * 12_500
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("size", [0, 63, 64, 127, 128, 5000, 100_000])
def test_hashes_of_a_prefix_do_not_depend_on_what_follows(size):
    prompt = Random(0).randbytes(200_000)
    expected = [key for key, ratio in hash_prefixes(0, prompt) if round(ratio * len(prompt)) <= size]
    assert [key for key, _ in hash_prefixes(0, prompt[:size])] == expected
    assert bool(expected) == (size >= 64)
