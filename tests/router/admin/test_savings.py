"""SGLang does not say which tier served a hit, so the router estimates that from the store's counters."""

import random
from types import SimpleNamespace as Fake

from kvferry.common.metrics import Metrics
from kvferry.router.admin.savings import Savings
from kvferry.router.fleet.engine_cache import PromptTotals


def test_savings_count_each_hit_once_even_if_the_prefill_estimate_changes(run_seed):
    rng = random.Random(run_seed)
    savings = Savings(Metrics())
    num_hit = 0
    status = Fake(info=Fake(address="a"), disk=Fake(restored=0), reads=[], objects=None, reuse=None, namespaces=[])
    status.predicted_hit_ratios = []
    member = Fake(is_follower=False, is_reference=False, error="", model="m", worker=None, engines=[0], block_tokens=16)
    member.stores = {0: [Fake(status=status)]}
    for step in range(1, 100):
        num_hit += rng.choice((0, 1600))
        status.disk.restored += rng.choice((0, 70))
        member.cache = Fake(totals=PromptTotals("engine", 2000 * step, {}, 0.001, num_stored_tokens=num_hit))
        savings.update([member])
        assert sum(each.num_tokens for each in savings.describe([], is_admin=True).saved) == num_hit
