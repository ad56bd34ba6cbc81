"""A new router spreads agents over two caches, even if only its routing history says what they hold."""

from random import Random

import pytest

from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.history import RoutingHistory, hash_prefixes
from kvferry.sim.model.cache import KvCache
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool
from tests.support.taking_turns import CACHE_TOKENS, MIN_HIT_RATIO, SHARED_TOKENS, draw_rounds

BLOCK_TOKENS = 16


def serve_rounds(roles, num_shared_tokens, rng):
    """Return the hit ratio of the last round in two caches of blocks, which the router cannot see."""
    scheduler = create_pool(roles)
    history = RoutingHistory()
    caches = {name: KvCache(CACHE_TOKENS, BLOCK_TOKENS) for name in ("i0", "i1")}
    for name in caches:
        scheduler.registry.records[name].backlog.kv.max_cached_tokens = CACHE_TOKENS
    now = 0.0
    for prompts in draw_rounds(num_shared_tokens):
        num_cached = 0
        for prompt in prompts:
            prefixes = hash_prefixes("m", b"".join(token.to_bytes(4) for token in prompt))
            hits = scheduler.drop_evicted(history.match(prefixes), prefixes)
            demand = Demand("m", engine=VLLM, prompt_tokens=len(prompt), prefixes=prefixes, hit_ratios=hits)
            flight = scheduler.place(demand, Failures(), now, rng)
            name = flight.pair.prefill.name
            history.record(prefixes, (name,))
            blocks = [hash(tuple(prompt[:end])) for end in range(BLOCK_TOKENS, len(prompt) + 1, BLOCK_TOKENS)]
            num_cached += caches[name].match(blocks)
            caches[name].save(blocks)
            flight.finish(now + 0.05, 1)
            now += 0.1
    return num_cached / sum(map(len, prompts))


@pytest.mark.parametrize("num_shared_tokens", SHARED_TOKENS)
@pytest.mark.parametrize("roles", [[Role.BOTH] * 2, [Role.PREFILL, Role.PREFILL, Role.DECODE]], ids=["pool", "fixed"])
def test_agents_that_fit_into_both_caches_together_hit(roles, num_shared_tokens):
    hit_ratios = [serve_rounds(roles, num_shared_tokens, Random(seed)) for seed in range(5)]
    assert min(hit_ratios) >= MIN_HIT_RATIO


def test_prefix_that_has_left_memory_still_hits_only_on_an_instance_with_a_store():
    scheduler = create_pool([Role.BOTH])
    scheduler.registry.records["i0"].backlog.kv.max_cached_tokens = CACHE_TOKENS
    rng = Random(0)
    prompts = [hash_prefixes("m", rng.randbytes(2 * CACHE_TOKENS)) for _ in range(6)]
    for now, prefixes in enumerate(prompts):
        demand = Demand("m", engine=VLLM, prompt_tokens=CACHE_TOKENS // 2, prefixes=prefixes)
        scheduler.place(demand, Failures(), now, rng).finish(now + 0.05, 1)
    hits = {"i0": 1.0}
    assert scheduler.drop_evicted(hits, prompts[0]) == {}
    assert scheduler.drop_evicted(hits, prompts[0], with_stores={"i0"}) == hits
