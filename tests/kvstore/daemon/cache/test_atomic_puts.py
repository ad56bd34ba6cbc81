"""A put of many blocks is found whole or not at all, whatever workers and peers say, in any order, right or wrong."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, TypeVar

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvferry.clock import ManualClock
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.handoff import Grant, PagesReady
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.pool import BlockPool
from kvferry.types import BlockId, OwnerId, RequestId, decode_owner
from tests.kvstore.daemon.blocks.store_rig import FINGERPRINT, KEYS, LAYOUT, REGION, FakeWindows

T = TypeVar("T")

REQUESTS = [RequestId(name) for name in "ab"]
OWNERS = [OwnerId("w"), OwnerId("x"), *map(decode_owner, REQUESTS)]
owners = st.sampled_from(OWNERS)
chains = st.tuples(st.integers(0, 3), st.integers(0, 8)).map(lambda ends: KEYS[ends[0] : ends[1]])
any_keys = chains | st.lists(st.sampled_from(KEYS), max_size=4).map(tuple)


class Puts(RuleBasedStateMachine):
    """``put``: the keys of all puts that went well."""

    def __init__(self) -> None:
        super().__init__()
        self.windows = FakeWindows()
        self.store = Store(
            LAYOUT, FINGERPRINT, GrantNumbers(Random(1)), ManualClock(0.0), self.windows, REGION, lambda grant: None
        )
        self.put: set[BlockKey] = set()
        self.grants: list[Grant] = []

    def seen(self) -> Any:
        """All that others can see."""

        def look(pool: BlockPool, _: float) -> Any:
            stored = {key: (block.id, block.state, block.parent) for key, block in pool.stored().items()}
            return stored, pool.counts(), {owner: pool.blocks_of(owner) for owner in pool.owners()}, pool.changes(-1).position

        return self.store.ask(look), dict(self.windows.open)

    def whole(self, call: Callable[[], T]) -> T | None:
        """What ``call`` answers; None where it was refused, which has changed nothing."""
        before = self.seen()
        try:
            return call()
        except KvferryError:
            assert self.seen() == before
            return None

    @rule(owner=owners, keys=any_keys, blocks=st.integers(0, 9))
    def acquire(self, owner: OwnerId, keys: Sequence[BlockKey], blocks: int) -> None:
        got = self.whole(lambda: self.store.acquire(owner, keys, blocks))
        assert got is None or len(got.blocks) == blocks

    @rule(
        owner=owners,
        first=st.integers(0, 2),
        count=st.integers(1, 8),
        shift=st.integers(0, 1),
        wrong=st.none() | st.integers(0, 7),
    )
    def seal(self, owner: OwnerId, first: int, count: int, shift: int, wrong: int | None) -> None:
        """As a worker does that has computed so many blocks more; perhaps the last one is ``wrong``, or the keys are others."""
        held = list(self.store.ask(lambda pool, _: pool.blocks_of(owner))[first : first + count])
        if wrong is not None:
            held[-1:] = [BlockId(wrong)]
        keys = KEYS[first + shift : first + shift + len(held)]

        def sealed() -> bool:
            self.store.seal(owner, held, keys)
            return True

        if self.whole(sealed):
            assert None not in self.store.find(keys)
            self.put.update(keys)

    @rule(owner=owners, keys=any_keys)
    def lease(self, owner: OwnerId, keys: Sequence[BlockKey]) -> None:
        got = self.whole(lambda: self.store.lease(owner, keys, 60.0))
        assert got is None or got == self.store.find(keys)[: len(got)]

    @rule(request=st.sampled_from(REQUESTS), tokens=st.integers(1, 40), keys=any_keys)
    def open_grant(self, request: RequestId, tokens: int, keys: tuple[BlockKey, ...]) -> None:
        grant = self.whole(lambda: self.store.open_grant(request, tokens, keys, 60.0))
        self.grants += [grant] if grant else []

    @precondition(lambda self: self.grants)
    @rule(layer=st.integers(0, 1), data=st.data())
    def arrive(self, layer: int, data: st.DataObject) -> None:
        """Some pages of a grant, of one layer at least."""
        grant = data.draw(st.sampled_from(self.grants))
        first = data.draw(st.integers(grant.cached_tokens, grant.tokens))
        if first < grant.tokens:
            span = PagesReady(layer, LAYOUT.layers - layer, first, grant.tokens - first)
            self.store.arrived(grant.grant, grant.epoch, span, span.layers * span.tokens * 2 * LAYOUT.token_bytes)

    @precondition(lambda self: self.grants)
    @rule(data=st.data())
    def adopt(self, data: st.DataObject) -> None:
        grant = data.draw(st.sampled_from(self.grants))
        blocks = self.whole(lambda: self.store.adopt(grant.grant, grant.epoch))
        assert blocks is None or blocks == grant.blocks

    @rule(owner=owners)
    def release(self, owner: OwnerId) -> None:
        self.whole(lambda: self.store.release(owner))

    @rule()
    def kill_the_worker(self) -> None:
        """What it had not put yet is nowhere."""
        self.store.worker_left(PeerUnavailableError("killed"))

    @invariant()
    def nothing_is_found_that_was_not_put(self) -> None:
        self.store.check_invariants()
        assert self.store.ask(lambda pool, _: set(pool.stored())) <= self.put


TestPuts = Puts.TestCase
TestPuts.settings = settings(max_examples=60, stateful_step_count=30)
