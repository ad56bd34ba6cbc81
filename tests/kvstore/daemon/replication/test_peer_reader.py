"""Parts of a prompt that came from several neighbours are one prompt then, up to the first that is missing."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import cast

from hypothesis import given
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.handoff import Grant
from kvferry.keys import NO_NAMESPACE, BlockKey, Fingerprint
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.replication.peer_reader import StripedRead
from kvferry.kvstore.daemon.replication.puller import Reservation
from kvferry.layout import DType, Layout
from kvferry.transfer.receive.windows import Windows
from kvferry.types import OwnerId, RequestId, decode_owner

LAYOUT = Layout(layers=1, tensors=2, heads=1, head_dim=1, dtype=DType.FLOAT32, block_tokens=1, blocks=20)
KEYS = [BlockKey(bytes([number]) * 16) for number in range(12)]


@given(
    stored=st.integers(0, 3),
    sizes=st.lists(st.integers(1, 3), min_size=1, max_size=3),
    failed=st.sets(st.integers(0, 2), max_size=1),
    gone=st.sets(st.integers(0, 2), max_size=1),
    order=st.randoms(use_true_random=False),
)
def test_peer_read_caches_only_the_blocks_before_the_first_failed_range(
    stored: int, sizes: list[int], failed: set[int], gone: set[int], order: Random
) -> None:
    """A part has ``failed``, or its blocks are ``gone`` with the worker, and they come in any order."""
    store = Store(LAYOUT, Fingerprint("m", "r", "float32"), GrantNumbers(order), ManualClock(), cast("Windows", None), 0, print)
    if stored:
        store.seal(OwnerId("before"), store.acquire(OwnerId("before"), (), stored).blocks, KEYS[:stored])
    parts = [(stored + sum(sizes[:number]), size, number) for number, size in enumerate(sizes)]
    reading = StripedRead(KEYS, stored, 1.0, NO_NAMESPACE)
    for first, size, number in order.sample(parts, len(parts)):
        if number not in failed:
            name = RequestId(f"part-{number}")
            owner = decode_owner(name)
            there = 0 if number else stored  # who brings the first part holds what comes before it
            keys = KEYS[first - there : first + size]
            ticket = SimpleNamespace(grant=Grant(0, 0, name, store.acquire(owner, keys, len(keys)).blocks, len(keys), there))
            state = SimpleNamespace(store_or_none=store)
            gate = SimpleNamespace(read_version=lambda _: None)  # There are no values to check.
            reading.take(first, first + size, Reservation(state, gate, store, ticket, keys, NO_NAMESPACE, is_source_current=True))
            if number in gone:
                store.release(owner)

    whole = next((first for first, _, number in parts if number in failed | gone), stored + sum(sizes))
    assert reading.seal() == whole
    reading.close()
    store.release(OwnerId("before"))
    store.check_invariants()
    assert store.counts().free == LAYOUT.blocks
    assert store.counts().cached == whole
    assert store.ask(lambda pool, _: pool.stored_prompts()) == ((tuple(KEYS[:whole]),) if whole else ())
    if whole:
        store.acquire(OwnerId("others"), (), LAYOUT.blocks - 1)
        assert store.find(KEYS[:1]) != (None,), "the beginning goes last"
