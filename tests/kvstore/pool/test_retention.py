"""Retained blocks outlast other cached blocks, within limits."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool, idle
from kvferry.kvstore.pool.retention import RetainedPrefixes
from kvferry.types import Eviction, Pin


def chain(text):
    return [text[:end].encode() for end in range(1, len(text) + 1)]


def use(pool, text, now=0.0, seconds=0.0, namespace=""):
    pool.seal("o", pool.acquire("o", chain(text), len(text), None, now, namespace).blocks, chain(text))
    pool.retain("o", seconds)
    pool.release("o")
    pool.check_invariants()


def churn(pool, now, namespace=""):
    """Store and hit enough one-block prompts to replace every unprotected block."""
    for number in range(4 * len(pool.slots)):
        for _ in range(3):
            use(pool, chr(0x100 + number), now, namespace=namespace)


def count(pool, *texts):
    return [sum(key in pool.stored() for key in chain(text)) for text in texts]


@pytest.mark.parametrize("eviction", Eviction)
def test_prefix_is_retained_until_the_latest_deadline_that_any_request_set(eviction):
    pool = BlockPool(8, policy_of(eviction, 8, ttl=1.0))
    use(pool, "abc", 0, 60)
    use(pool, "ab", 50, 60)
    use(pool, "abc", 55)
    use(pool, "abc", 56, 1)
    for now, expected in ((59, 3), (61, 2), (111, 0)):
        churn(pool, now)
        use(pool, chr(0x200 + now) * pool.num_unprotected, now)  # The adaptive policy learns to evict only the churn.
        assert count(pool, "abc") == [expected]


def test_retention_time_starts_when_the_request_releases_its_blocks():
    pool = BlockPool(8)
    pool.seal("o", pool.acquire("o", (), 2, None, 0).blocks, chain("ab"))
    pool.retain("o", 10)
    pool.pass_time(100)
    pool.release("o")
    churn(pool, 109)
    assert (count(pool, "ab"), idle.estimate_idle(pool, 1000)) == ([2], 0)


def test_full_pool_evicts_the_earliest_retention_deadline_first_and_soft_pins_last():
    pool = BlockPool(12)
    use(pool, "late", 0, 90)
    use(pool, "er", 1, 30)
    use(pool, "pin")
    pool.pin(chain("pin"), Pin.SOFT)
    use(pool, "xyz", 2)
    pool.acquire("big", (), 4, None, 3)
    assert count(pool, "xyz", "er", "late", "pin") == [0, 1, 4, 3]
    pool.extend("big", 5)
    assert count(pool, "er", "late", "pin") == [0, 0, 3]


def test_without_quotas_eviction_protection_is_capped_at_half_the_pool_at_the_largest_tenants_expense():
    pool = BlockPool(16)
    use(pool, "ab", 0, 10, "modest")
    use(pool, "g" * 12, 0, 1000, "greedy")
    churn(pool, 1)
    assert count(pool, "ab", "g" * 12) == [2, 6]


def test_tenant_can_retain_blocks_up_to_its_quota():
    pool = BlockPool(16, quotas={"acme": 12})
    use(pool, "a" * 6, 0, 100, "acme")
    use(pool, "b" * 4, 0, 50, "acme")
    churn(pool, 1, "acme")
    assert count(pool, "a" * 6, "b" * 4) == [6, 4]
    use(pool, "c" * 5, 2, 500, "acme")
    churn(pool, 3)
    assert (count(pool, "a" * 6, "b" * 4, "c" * 5), pool.quotas.blocks("acme")) == ([6, 1, 5], 12)


STEPS = st.tuples(st.text("ab", min_size=1, max_size=5), st.sampled_from([0, 0, 2, 7]), st.sampled_from("rrrrhpue"))


@settings(max_examples=60)
@given(st.sampled_from(Eviction), st.lists(STEPS, max_size=30))
def test_cached_block_always_has_a_cached_parent_after_any_retention_pinning_and_eviction(eviction, steps):
    pool = BlockPool(14, policy_of(eviction, 14, ttl=5.0), {"b": 6})
    for now, (text, seconds, action) in enumerate(steps):
        if action == "r":
            use(pool, text, now, seconds, text[0])
        elif action == "h":  # A hold that spans later steps.
            pool.release("reader")
            pool.lease("reader", chain(text), 1e9, now, text[0])
            pool.retain("reader", seconds)
        else:
            {"p": lambda keys: pool.pin(keys, Pin.SOFT), "u": lambda keys: pool.unpin_prefix(keys[0]), "e": pool.evict}[action](
                chain(text)[-1:]
            )
        pool.check_invariants()
        assert all(key[:-1] in pool.stored() for key in pool.stored() if len(key) > 1)
        assert (
            sum(block.namespace == "a" and block.retained_until > 0 and not (block.holders or block.pin) for block in pool.slots)
            <= 7
        )


def test_prefixes_whose_retention_expires_last_are_kept_when_the_disk_retention_quota_is_exceeded():
    prefixes = RetainedPrefixes()
    for text, tenant, deadline in (("ab", "", 10), ("abcd", "", 20), ("xyz", "", 15), ("qrstu", "acme", 12), ("k", "", 5)):
        prefixes.add(chain(text), tenant, deadline)
    assert prefixes.trim(0, 8, {"acme": 5}) == [b"abcd", b"xyz", b"qrstu", b"k"]
    assert prefixes.trim(5, 6, {"acme": 5}) == [b"abcd", b"qrstu"]
