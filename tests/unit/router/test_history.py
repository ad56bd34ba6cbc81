"""The routing history, against a plain list."""

from random import Random

import pytest

from kvferry.router.scheduling.history import RoutingHistory, hash_prefixes


@pytest.mark.parametrize("max_prefixes", [25, 1000])
def test_history_keeps_the_last_instances_of_the_most_recent_prefixes(max_prefixes):
    history, rng, prompts, entries = RoutingHistory(max_prefixes), Random(0), [b""], []
    pairs = [(f"p{rng.randrange(30)}", f"d{rng.randrange(5)}") for _ in range(30)] + [("d0", "d0")]
    for _ in range(300):
        prompts.append(rng.choice(prompts[-8:])[: rng.randrange(1000)] + rng.randbytes(rng.choice([0, 200])))
        prefixes, pair, known = hash_prefixes(0, prompts[-1]), rng.choice(pairs), dict(entries)
        assert history.match(prefixes) == {name: ratio for key, ratio in prefixes for name in known.get(key, ())}
        history.record(prefixes, pair)
        used = {key: list(dict.fromkeys([*pair, *known.get(key, ())]))[:16] for key, _ in prefixes}
        entries = [*(each for each in entries if each[0] not in used), *used.items()][-max_prefixes:]


@pytest.mark.parametrize("size", [0, 63, 64, 127, 128, 5000, 100_000])
def test_hashes_of_a_prefix_do_not_depend_on_what_follows(size):
    prompt = Random(0).randbytes(200_000)
    expected = [key for key, ratio in hash_prefixes(0, prompt) if round(ratio * len(prompt)) <= size]
    assert [key for key, _ in hash_prefixes(0, prompt[:size])] == expected
    assert bool(expected) == (size >= 64)
