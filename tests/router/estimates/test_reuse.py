"""The replay of a cache, and the odds that what it evicts is needed again."""

import math
from itertools import count
from random import Random

import pytest

from kvferry.router.estimates.caches import CacheReplay
from kvferry.router.estimates.reuse import Reuse
from kvferry.sim.model.cache import KvCache

BLOCK_TOKENS = 10


def describe(blocks):
    """Return the prefixes and the length of a prompt, given a key for each of its blocks."""
    return [(key, number / len(blocks)) for number, key in enumerate(blocks, 1)], BLOCK_TOKENS * len(blocks)


def test_replay_predicts_what_a_cache_of_blocks_evicts():
    """Agents with a common system prompt grow or start anew."""
    rng = Random(0)
    new_keys = count(100)
    max_tokens = 40 * BLOCK_TOKENS
    replay = CacheReplay()
    cache = KvCache(max_tokens, BLOCK_TOKENS)
    prompts = [[0, 1]] * 8
    used_at = {}
    for now in range(500):
        agent = rng.randrange(len(prompts))
        earlier = prompts[agent] if rng.random() < 0.6 and len(prompts[agent]) < 12 else [0, 1]
        prompt = earlier + [next(new_keys) for _ in range(rng.randint(1, 3))]
        prompts[agent] = prompt
        if now >= 50:  # The cache is full, so the next block evicts the end of the oldest prompt that it still has.
            oldest = min(time for key, time in used_at.items() if cache.match([key]))
            assert replay.predict_eviction(BLOCK_TOKENS, max_tokens)[:2] == (BLOCK_TOKENS, oldest)
        prefixes, num_tokens = describe(prompt)
        assert round(replay.match(prefixes, max_tokens) * num_tokens) == cache.match(prompt)
        used_at.update(dict.fromkeys(prompt, now))
        replay.add(prefixes, num_tokens, max_tokens, now)
        cache.save(prompt)


def test_eviction_names_the_newest_prompt_that_must_go():
    cache = CacheReplay()
    for now in range(4):
        cache.add(*describe([10 + now, 20 + now]), 90, now)
    assert cache.predict_eviction(10, 90) is None
    assert cache.predict_eviction(40, 90) == (30, 1, 21)


def take_turns(reuse, rng, times, continued_share):
    """Let 200 agents send one turn after the other, a second apart."""
    caches = {CacheReplay(): math.inf}
    prompts = [None] * 200
    for now in times:
        agent = now % len(prompts)
        if prompts[agent] is None or rng.random() >= continued_share:
            prompts[agent] = [-1, now]
        reuse.add(*describe(prompts[agent]), caches, now)


@pytest.mark.parametrize("share", [0.5, 0.8])
def test_odds_are_those_of_another_turn_until_that_is_overdue(share):
    reuse = Reuse()
    end = 17_000  # The table has been full once.
    take_turns(reuse, Random(0), range(end), share)
    assert reuse.estimate_odds(end - 199, BLOCK_TOKENS, end) == pytest.approx(share / (1 - share), rel=0.25)
    assert reuse.estimate_odds(end - 250, BLOCK_TOKENS, end) == 0


def test_odds_follow_a_change_of_the_traffic():
    reuse = Reuse()
    take_turns(reuse, Random(0), range(3000), 0)
    assert not reuse.has_seen_reuse
    take_turns(reuse, Random(0), range(3000, 4200), 0.8)
    assert reuse.estimate_odds(4200 - 199, BLOCK_TOKENS, 4200) == pytest.approx(4, rel=0.25)
    take_turns(reuse, Random(0), range(4200, 5400), 0)
    assert reuse.estimate_odds(5400 - 199, BLOCK_TOKENS, 5400) == 0


@pytest.mark.parametrize(
    ("num_agents", "max_pause", "num_tokens"),
    [(8, math.inf, 400), (8, 2, 100), (12, math.inf, 0)],
    ids=["cached", "long pauses", "evicted"],
)
def test_working_set_counts_the_own_tokens_of_sessions_that_hit(num_agents, max_pause, num_tokens):
    """Each second, another agent repeats its 50 tokens and a system prompt."""
    reuse = Reuse()
    caches = {CacheReplay(): 450}
    for now in range(100):
        first_key = 100 + 5 * (now % num_agents)
        reuse.add(*describe([0, 1, *range(first_key, first_key + 5)]), caches, now)
    assert reuse.measure_working_set(50, max_pause, 100) == num_tokens
