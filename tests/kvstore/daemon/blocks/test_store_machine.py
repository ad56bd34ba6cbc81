"""Any order of what worker, router and peers may do to a store, against what must hold whatever happens.

No page that a write may still change is given to anybody else; a grant completes once all its pages are in and none can
change any more, and is told of once; when all is over, every block is free.
"""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvferry.clock import ManualClock
from kvferry.errors import KvferryError, OutOfBlocksError, PeerUnavailableError
from kvferry.handoff import Grant, PagesReady
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.layout import DType, Layout
from kvferry.transfer.plan import Offsets
from kvferry.types import BlockId, GrantId, OwnerId, RequestId, decode_owner

LAYOUT = Layout(layers=2, tensors=1, heads=1, head_dim=1, dtype=DType.FLOAT32, block_tokens=2, blocks=8)
KEYS = tuple(BlockKey(bytes([i])) for i in range(2))
LOST = PeerUnavailableError("lost")


class Windows:
    """``restless``: the next window that is closed is not quiet at once. Pages are (layer, block)."""

    def __init__(self) -> None:
        self.restless = False
        self.open: dict[int, set[tuple[int, int]]] = {}
        self.closing: dict[int, set[tuple[int, int]]] = {}

    def open_window(self, window: int, epoch: int, region: int, offsets: Offsets, lengths: Offsets) -> None:
        pages = {
            divmod(byte // LAYOUT.page_bytes, LAYOUT.blocks)
            for start, length in zip(offsets.tolist(), lengths.tolist(), strict=True)
            for byte in range(start, start + length)
        }
        assert pages.isdisjoint(self.changing())
        self.open[window] = pages

    def close_window(self, window: int) -> bool:
        pages = self.open.pop(window)
        if self.restless:
            self.closing[window] = pages
        return not self.restless

    def changing(self) -> set[tuple[int, int]]:
        """Pages that a write may change."""
        return set().union(*self.open.values(), *self.closing.values())


class StoreMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.clock = ManualClock(0.0)
        self.windows = Windows()
        self.told: list[GrantId] = []
        self.store = Store(
            LAYOUT, Fingerprint("m", "r", "float32"), GrantNumbers(Random(1)), self.clock, self.windows, 0, self.told.append
        )
        self.numbers = 0
        self.grants: dict[GrantId, Grant] = {}  # not adopted, perhaps over
        self.missing: dict[GrantId, set[tuple[int, int]]] = {}
        self.owners: dict[OwnerId, tuple[BlockId, ...]] = {}

    def require_unchanging(self, blocks: tuple[BlockId, ...]) -> None:
        assert self.windows.changing().isdisjoint((layer, block) for layer in range(LAYOUT.layers) for block in blocks)

    def any_grant(self, data: st.DataObject) -> Grant:
        return self.grants[data.draw(st.sampled_from(sorted(self.grants)))]

    @rule(tokens=st.integers(1, 7), shares=st.booleans(), seconds=st.integers(1, 20))
    def open(self, tokens: int, shares: bool, seconds: int) -> None:
        self.numbers += 1
        keys = KEYS if shares else ()
        try:
            grant = self.store.open_grant(RequestId(f"r{self.numbers}"), tokens, keys, seconds)
        except OutOfBlocksError:
            return
        self.grants[grant.grant] = grant
        self.missing[grant.grant] = {(layer, token) for layer in range(2) for token in range(grant.cached_tokens, tokens)}
        self.require_unchanging(grant.blocks[: grant.cached_tokens // LAYOUT.block_tokens])

    @rule(blocks=st.integers(1, 3), seals=st.booleans())
    def acquire(self, blocks: int, seals: bool) -> None:
        self.numbers += 1
        owner = OwnerId(f"w{self.numbers}")
        try:
            got = self.store.acquire(owner, KEYS if seals else (), blocks).blocks
        except OutOfBlocksError:
            return
        self.require_unchanging(got)
        self.owners[owner] = got
        if seals:
            count = min(blocks, len(KEYS))
            self.store.seal(owner, got[:count], KEYS[:count])

    @precondition(lambda self: self.grants)
    @rule(data=st.data(), layer=st.integers(0, 1), rest=st.booleans())
    def arrive(self, data: st.DataObject, layer: int, rest: bool) -> None:
        grant = self.any_grant(data)
        first = grant.cached_tokens if rest else data.draw(st.integers(0, grant.tokens - 1))
        span = PagesReady(layer, 1, first, grant.tokens - first)
        self.store.arrived(grant.grant, grant.epoch, span, span.tokens * LAYOUT.token_bytes)
        self.missing[grant.grant] -= {(layer, token) for token in range(first, grant.tokens)}

    @precondition(lambda self: self.windows.closing)
    @rule(data=st.data())
    def quiet(self, data: st.DataObject) -> None:
        window = data.draw(st.sampled_from(sorted(self.windows.closing)))
        del self.windows.closing[window]
        self.store.quiet(GrantId(window), self.grants[GrantId(window)].epoch)

    @rule(restless=st.booleans())
    def let(self, restless: bool) -> None:
        self.windows.restless = restless

    @precondition(lambda self: self.grants)
    @rule(data=st.data(), how=st.sampled_from(["revoke", "peer", "release"]))
    def give_up(self, data: st.DataObject, how: str) -> None:
        grant = self.any_grant(data)
        match how:
            case "revoke":
                self.store.revoke(grant.grant, grant.epoch, LOST)
            case "peer":
                self.store.peer_failed(grant.grant, grant.epoch, LOST)
            case _:
                self.store.release(decode_owner(grant.request))

    @precondition(lambda self: self.grants)
    @rule(data=st.data())
    def adopt(self, data: st.DataObject) -> None:
        grant = self.any_grant(data)
        try:
            blocks = self.store.adopt(grant.grant, grant.epoch)
        except KvferryError:
            return
        if blocks is None:
            assert grant.grant not in self.told
            return
        assert not self.missing[grant.grant]
        assert self.told.count(grant.grant) == 1
        self.require_unchanging(blocks)
        self.owners[decode_owner(grant.request)] = blocks
        del self.grants[grant.grant]

    @precondition(lambda self: self.owners)
    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        owner = data.draw(st.sampled_from(sorted(self.owners)))
        self.store.release(owner)
        del self.owners[owner]

    @rule(seconds=st.integers(0, 15))
    def sweep(self, seconds: int) -> None:
        self.clock.advance(seconds)
        self.store.expire()

    @rule()
    def lose_the_worker(self) -> None:
        self.store.worker_left(LOST)
        self.owners.clear()

    @invariant()
    def books_agree(self) -> None:
        self.store.check_invariants()
        for owner, blocks in self.owners.items():
            assert self.store.blocks_of(owner) == blocks
        held = {block for blocks in self.owners.values() for block in blocks} | {page[1] for page in self.windows.changing()}
        assert self.store.counts().free <= LAYOUT.blocks - len(held)

    def teardown(self) -> None:
        self.windows.restless = False
        self.store.worker_left(LOST)
        for window in sorted(self.windows.closing):
            self.store.quiet(GrantId(window), self.grants[GrantId(window)].epoch)
        self.store.check_invariants()
        assert self.store.counts().free == LAYOUT.blocks
        for grant in self.grants.values():
            assert grant.grant in self.told
            with pytest.raises(KvferryError):
                self.store.adopt(grant.grant, grant.epoch)


TestStoreMachine = StoreMachine.TestCase
TestStoreMachine.settings = settings(max_examples=80, stateful_step_count=40)
