"""Which prompts with media a router takes for evicted. tests/vllm/router/test_computed_once.py checks this on a real engine."""

import math
from random import Random
from string import ascii_letters

import pytest

from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.history import hash_prefixes
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool

NUM_TOKENS = 10_000


class Instance:
    """Its cache holds three conversations. The routing history claims that it has all of them."""

    def __init__(self, system_prompt=b""):
        self.scheduler = create_pool([Role.BOTH])
        self.backlog = self.scheduler.registry.records["i0"].backlog
        self.backlog.kv.max_cached_tokens = 3 * NUM_TOKENS
        self._system_prompt = system_prompt

    def start(self, name):
        return self.scheduler.place(self._describe(name), Failures(), 0.0, Random(0))

    def serve(self, names):
        for name in names:
            self.start(name).finish(0.0, 10)

    def predict_hit(self, name):
        return 1 - self.scheduler.estimate(self._describe(name), 0.0).uncached_tokens / NUM_TOKENS

    def list_cached(self, names):
        return "".join(name for name in names if self.predict_hit(name) > 0.9)

    def _describe(self, name):
        prefixes = hash_prefixes("m", self._system_prompt.ljust(4 * NUM_TOKENS, name.encode()))
        return Demand("m", engine=VLLM, prompt_tokens=NUM_TOKENS, num_media=1, prefixes=prefixes, hit_ratios={"i0": 1.0})


@pytest.mark.parametrize(("served", "cached"), [("abcd", "bcd"), ("abcad", "acd"), ("abcda", "acd"), ("dabbbbbbc", "abc")])
def test_least_recently_used_conversation_is_evicted(served, cached):
    instance = Instance()
    instance.serve(served)
    assert instance.list_cached("abcd") == cached


def test_end_of_a_prompt_takes_room_although_it_has_no_hash():
    instance = Instance()
    instance.backlog.kv.max_cached_tokens = 51 * NUM_TOKENS
    instance.serve(ascii_letters)
    assert instance.predict_hit("a") < 0.2
    assert instance.list_cached("bc") == "bc"


def test_cache_holds_more_prompts_if_they_take_less_kv_than_expected():
    instance = Instance()
    instance.backlog.kv.kv_share = 0.5
    instance.serve("abcde")
    assert instance.list_cached("abcde") == "abcde"


def test_shared_system_prompt_counts_once_and_stays():
    instance = Instance(bytes(2 * NUM_TOKENS))
    instance.serve("abcdefgh")
    assert instance.list_cached("efgh") == "efgh"
    assert instance.predict_hit("a") == pytest.approx(0.5, abs=0.06)


def test_history_stands_for_an_unknown_cache_size():
    instance = Instance()
    instance.backlog.kv.max_cached_tokens = math.inf
    instance.serve("abcde")
    assert instance.list_cached("abcde") == "abcde"
