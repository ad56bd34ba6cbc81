"""A namespace at its quota makes room among its own blocks, and leaves those of others alone."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.config import Quota
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace, derive_namespace
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Removal, Removed
from kvferry.layout import DType, Layout
from kvferry.types import OwnerId, Pin

A = Namespace("a")
B = Namespace("b")
OWNER = OwnerId("r/prefill")


def chain(namespace: Namespace, text: str) -> list[BlockKey]:
    return [BlockKey(f"{namespace}:{text[:end]}".encode()) for end in range(1, len(text) + 1)]


def prefill(
    pool: BlockPool,
    namespace: Namespace,
    text: str,
    *,
    owner: OwnerId = OWNER,
    releases: bool = True,
    asks: Namespace | None = None,
) -> int:
    """Each letter a block; how many were stored already. ``asks``: for whom it is said to be, if not for ``namespace``."""
    keys = chain(namespace, text)
    got = pool.acquire(owner, keys, len(keys), None, 0.0, namespace if asks is None else asks)
    pool.seal(owner, got.blocks, keys)
    if releases:
        pool.release(owner)
    pool.check_invariants()
    return got.cached_blocks


def stored(pool: BlockPool, namespace: Namespace) -> set[str]:
    return {key.decode().partition(":")[2] for key in pool.stored() if key.startswith(f"{namespace}:".encode())}


def test_namespace_at_its_quota_evicts_its_own_least_recently_used_blocks() -> None:
    pool = BlockPool(8, quotas={A: 3})
    prefill(pool, B, "vwxyz")
    prefill(pool, A, "pq")
    prefill(pool, A, "r")
    prefill(pool, A, "pq")
    position = pool.changes(-1).position
    prefill(pool, A, "s")
    assert stored(pool, A) == {"p", "pq", "s"}
    assert pool.changes(position).events[0] == Removed(chain(A, "r")[0], Removal.QUOTA)
    prefill(pool, A, "tuv")
    assert stored(pool, A) == {"t", "tu", "tuv"}
    assert len(stored(pool, B)) == 5


def test_running_requests_may_exceed_the_quota_until_they_end() -> None:
    pool = BlockPool(8, quotas={A: 2})
    prefill(pool, A, "pqrs", releases=False)
    assert pool.quotas.blocks(A) == 4
    pool.release(OWNER)
    pool.check_invariants()
    assert stored(pool, A) == {"p", "pq"}, "what continues a block goes before it"


def test_blocks_stored_without_a_tenant_count_toward_the_quota_of_the_tenant_that_reads_them() -> None:
    """Handed over by another node, and read for its tenant."""
    pool = BlockPool(8, quotas={A: 2})
    prefill(pool, A, "pqrs", asks=NO_NAMESPACE)
    assert pool.quotas.blocks(A) == 0
    assert len(pool.lease(OWNER, chain(A, "pqrs"), 10.0, 0.0, A)) == 4
    assert pool.quotas.blocks(A) == 4
    pool.release(OWNER)
    pool.check_invariants()
    assert stored(pool, A) == {"p", "pq"}


def test_pinned_blocks_are_evicted_for_the_quota_only_once_unpinned() -> None:
    pool = BlockPool(12, quotas={A: 4})
    prefill(pool, A, "pqr")
    pool.pin(chain(A, "pqr"), Pin.SOFT)
    prefill(pool, A, "stu")
    assert stored(pool, A) == {"p", "pq", "pqr", "s"}, "the pinned ones were passed over"
    assert pool.unpin(chain(A, "p")) == 3
    pool.check_invariants()
    prefill(pool, A, "vwx")
    assert stored(pool, A) == {"p", "v", "vw", "vwx"}


def test_restored_blocks_belong_to_the_namespace_that_requests_them() -> None:
    pool = BlockPool(8, quotas={A: 2})
    keys = chain(A, "pqr")
    pool.seal(OWNER, pool.acquire(OWNER, keys, 3, None, 0.0).blocks, keys)
    pool.release(OWNER)
    assert (pool.quotas.blocks(A), pool.quotas.blocks(Namespace(""))) == (0, 3)
    assert prefill(pool, A, "pqr") == 3
    assert (pool.quotas.blocks(A), pool.quotas.blocks(Namespace(""))) == (2, 0)


def test_quota_eviction_also_removes_later_blocks_of_the_prefix_that_count_against_no_quota() -> None:
    pool = BlockPool(12, quotas={A: 2})
    prefill(pool, A, "pqrstu", asks=NO_NAMESPACE)  # as handed over by another node
    prefill(pool, A, "pq")
    assert (stored(pool, A), pool.quotas.blocks(A)) == ({"pqrstu"[:end] for end in range(1, 7)}, 2)
    prefill(pool, A, "v")
    assert (stored(pool, A), pool.quotas.blocks(A), pool.counts().cached) == ({"p", "v"}, 2, 2)


@given(
    st.integers(1, 6),
    st.lists(
        st.tuples(st.sampled_from([A, B]), st.text("xy", min_size=1, max_size=4), st.booleans(), st.booleans()), max_size=20
    ),
)
def test_tenant_is_limited_to_its_quota_and_never_evicts_another_tenants_blocks(
    most: int, asked: list[tuple[Namespace, str, bool, bool]]
) -> None:
    """The pool has room for the quota, all of B's prompts, and what one request of A may have beyond its quota."""
    pool = BlockPool(most + 30 + 8, quotas={A: most})
    theirs: set[str] = set()
    for namespace, text, pinned, held in asked:
        owner = OwnerId("held") if held else OWNER
        pool.release(owner)
        prefill(pool, namespace, text, owner=owner, releases=not held)
        if namespace == B:
            theirs |= {text[:end] for end in range(1, len(text) + 1)}
            if pinned:
                pool.pin(chain(B, text), Pin.SOFT)
        assert stored(pool, B) == theirs
    pool.release(OwnerId("held"))
    pool.check_invariants()
    assert pool.quotas.blocks(A) <= most


@given(
    st.integers(1, 4),
    st.lists(st.tuples(st.booleans(), st.text("xy", min_size=1, max_size=5), st.booleans()), min_size=8, max_size=12),
)
def test_blocks_are_never_evicted_before_their_descendants_whoever_stored_them(
    most: int, asked: list[tuple[bool, str, bool]]
) -> None:
    """What another node hands over does not say whose it is; the pool has room for all."""
    pool = BlockPool(80, quotas={A: most})
    for brought, text, held in asked:
        owner = OwnerId("held") if held else OWNER
        pool.release(owner)
        prefill(pool, A, text, owner=owner, releases=not held, asks=NO_NAMESPACE if brought else A)
        there = stored(pool, A)
        assert all(text[:end] in there for text in there for end in range(1, len(text)))


def test_a_quota_is_a_size_or_a_fraction_of_the_pool() -> None:
    layout = Layout(layers=1, tensors=2, heads=1, head_dim=8, dtype=DType.FLOAT32, block_tokens=16, blocks=200)
    for text, blocks in (
        ("acme=4KiB", 4096 // layout.block_bytes),
        ("acme=12.5%", 25),
        ("=1MiB", (1 << 20) // layout.block_bytes),
    ):
        quota = Quota.parse(text)
        assert str(quota) == text
        assert quota.blocks(layout) == blocks
    for wrong in ("acme", "acme=", "acme=0%", "acme=101%", "acme=much"):
        with pytest.raises(ValueError, match=r"expected|must"):
            Quota.parse(wrong)


@pytest.mark.parametrize("name", ["acme", "équipe/a"])
def test_cache_salts_share_the_quota_of_their_tenant(name):
    pool = BlockPool(8, quotas={name: 3})
    prefill(pool, B, "vwxyz")
    for salt in "123":
        assert prefill(pool, derive_namespace(name, salt), "pq") == 0
    assert (pool.quotas.blocks(name), len(stored(pool, B))) == (3, 5)
