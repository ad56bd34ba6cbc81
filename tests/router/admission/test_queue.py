"""Fairness of the router's request queue."""

from collections import Counter
from random import Random

import pytest

from kvferry.router.admission.queue import Entry, TenantQueue
from kvferry.router.scheduling.demand import Demand


def add(queue, tenant, cost):
    queue.add(entry := Entry(Demand("m"), tenant, 0.0, cost=cost, prefill_seconds=cost / 1000))
    return entry


def serve(queue):
    queue.remove(entry := queue.peek(), is_served=True)
    return entry


@pytest.mark.parametrize("seed", range(5))
def test_backlogged_tenants_get_tokens_by_weight_whatever_their_prompt_sizes(seed):
    rng = Random(seed)
    sizes = {"small": 50, "large": 5000, "triple": 1000}
    served = Counter()
    queue = TenantQueue({"triple": 3})
    for tenant in [*sizes] * 2:
        add(queue, tenant, sizes[tenant])
    for _ in range(3000):
        entry = serve(queue)
        served[entry.tenant] += entry.cost
        add(queue, entry.tenant, rng.randint(1, sizes[entry.tenant]))
        shares = served["small"], served["large"], served["triple"] / 3
        assert max(shares) - min(shares) <= 5000


def test_tenant_with_one_request_at_a_time_is_still_charged_for_its_tokens():
    queue = TenantQueue({})
    served = Counter()
    for _ in range(500):
        add(queue, "steady", 100)
    add(queue, "serial", 2000)
    for _ in range(400):
        entry = serve(queue)
        served[entry.tenant] += entry.cost
        if entry.tenant == "serial":
            add(queue, "serial", 2000)
    assert abs(served["serial"] - served["steady"]) <= 2000


def test_tenant_gets_no_extra_share_of_the_queue_for_the_time_that_it_was_idle():
    queue = TenantQueue({})
    for _ in range(100):
        add(queue, "early", 100)
    for _ in range(50):
        serve(queue)
    for _ in range(50):
        add(queue, "late", 100)
    assert Counter(serve(queue).tenant for _ in range(10)) == {"early": 5, "late": 5}


def test_a_stream_of_new_tenants_neither_starves_others_nor_accumulates():
    queue = TenantQueue({})
    served = []
    for _ in range(1000):
        add(queue, "steady", 1000)
    add(queue, "first", 100)
    for number in range(2000):
        served.append(serve(queue).tenant)
        if served[-1] != "steady":
            add(queue, str(number), 100)
    assert served[-500:].count("steady") >= 20
    assert len(queue._idle) <= 20


def test_request_removed_from_the_queue_does_not_count_against_its_tenants_fair_share():
    queue = TenantQueue({})
    add(queue, "a", 100), add(queue, "a", 100)
    queue.remove(add(queue, "b", 10**6))
    add(queue, "b", 100)
    assert [serve(queue).tenant for _ in range(3)] == ["b", "a", "a"]
    assert (len(queue), queue.num_tokens) == (0, 0)


@pytest.mark.parametrize("tenant", ["heavy", "light", "new"])
def test_the_predicted_wait_matches_the_order_of_service(tenant):
    queue = TenantQueue({"light": 2})
    for name in ["heavy"] * 60 + ["light"] * 10:
        add(queue, name, 100)
    entry = add(queue, tenant, 100)
    actual = 0.0
    predicted = queue.predict_seconds_ahead(entry)
    while (other := serve(queue)) is not entry:
        actual += other.prefill_seconds
    assert predicted == pytest.approx(actual, abs=0.11)


@pytest.mark.parametrize("seed", range(5))
def test_list_next_predicts_the_order_in_which_queued_requests_are_served(seed):
    rng = Random(seed)
    queue = TenantQueue({"a": 3})
    for tenant in "abcdef":  # Each starts from a different amount of service, so there are no ties.
        add(queue, tenant, rng.randint(1, 9999))
    for _ in range(60):
        add(queue, rng.choice("abcdef"), rng.randint(1, 9999))
    for _ in range(6):
        serve(queue)
    for num_entries in (4, 20):
        assert queue.list_next(num_entries) == [serve(queue) for _ in range(num_entries)]


def test_tenant_that_sent_a_large_prompt_waits_until_other_tenants_have_had_an_equal_share():
    queue = TenantQueue({})
    add(queue, "large", 950)
    for _ in range(20):
        add(queue, "steady", 100)
    assert [serve(queue).tenant for _ in range(3)] == ["large", "steady", "steady"]
    entry = add(queue, "large", 950)
    assert queue.list_next(20).index(entry) == 8
    assert queue.predict_seconds_ahead(entry) == pytest.approx(0.75)


def test_light_tenant_goes_before_a_flood_on_every_visit():
    queue = TenantQueue({})
    for _ in range(20):
        add(queue, "batch", 50_000)
    for _ in range(5):
        assert [serve(queue).tenant for _ in range(2)] == ["batch", "batch"]
        chat = add(queue, "chat", 400)
        assert serve(queue) is chat
