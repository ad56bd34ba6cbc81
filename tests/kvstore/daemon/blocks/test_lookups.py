"""What a daemon remembers of the blocks that requests asked its pool for."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

from kvferry.clock import ManualClock
from kvferry.errors import Stage
from kvferry.keys import BlockKey, Fingerprint, Namespace, derive_namespace
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.layout import DType, Layout
from kvferry.stored import LookupPart, MissCount, MissReason, NamespaceUse
from kvferry.types import OwnerId, RequestId
from tests.kvstore.daemon.blocks.store_rig import FakeWindows

LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4, blocks=4)
KEYS = tuple(BlockKey(bytes([number])) for number in range(8))
ACME = Namespace("acme")


class World:
    def __init__(self) -> None:
        self.clock = ManualClock(50.0)
        self.lookups = Lookups(self.clock)
        self.use(LAYOUT)

    def use(self, layout: Layout) -> None:
        numbers = GrantNumbers(Random(1))
        self.store = Store(layout, Fingerprint("m", "r", "float32"), numbers, self.clock, FakeWindows(), 3, lambda grant: None)
        self.lookups.serve(self.store)

    def prefill(self, request: str, keys: tuple[BlockKey, ...], namespace: Namespace = ACME) -> None:
        """Ask for the blocks, compute what is missing, let go."""
        owner = OwnerId(f"{request}/prefill")
        got = self.store.acquire(owner, keys, len(keys))
        self.lookups.answered(owner, namespace, keys)
        self.store.seal(owner, got.blocks, keys)
        self.store.release(owner)

    def parts(self, request: str) -> tuple[LookupPart, ...]:
        (lookup,) = self.lookups.of(request)
        return lookup.parts


def test_miss_on_an_evicted_block_is_attributed_to_eviction_and_counted() -> None:
    world = World()
    world.prefill("r1-1", KEYS[:3])
    world.clock.advance(5)
    world.prefill("r2-1", KEYS[:3])
    world.prefill("r3-1", KEYS[4:8])
    world.clock.advance(7)
    world.prefill("r4-1", KEYS[:3], Namespace("other"))
    assert world.parts("r1-1") == (LookupPart(0, 3, MissReason.NEVER_STORED),)
    assert world.parts("r2") == (LookupPart(0, 3),)
    assert world.parts("r4") == (LookupPart(0, 3, MissReason.EVICTED, "the pool was full", 7.0),)
    (lookup,) = world.lookups.of("r1")
    assert (lookup.request, lookup.stage, lookup.namespace, lookup.age_seconds) == ("r1-1", Stage.PREFILL, ACME, 12.0)
    assert world.lookups.uses() == (
        NamespaceUse(ACME, 3, (MissCount(MissReason.NEVER_STORED, 7),)),
        NamespaceUse(Namespace("other"), 0, (MissCount(MissReason.EVICTED, 3),)),
    )


def test_sent_bytes_are_counted_by_namespace() -> None:
    world = World()
    world.prefill("r1-1", KEYS[:1])
    for namespace in (ACME, ACME, Namespace("other")):
        world.lookups.sent(namespace, 1000)
    assert [(use.namespace, use.sent_bytes) for use in world.lookups.uses()] == [(ACME, 2000), ("other", 1000)]


def test_miss_after_a_layout_change_is_attributed_to_the_layout() -> None:
    world = World()
    world.prefill("r1-1", KEYS[:2])
    world.clock.advance(1)
    world.use(replace(LAYOUT, dtype=DType.FLOAT16))
    world.prefill("r2-1", KEYS[:3])
    layout, never = world.parts("r2-1")
    assert (layout.first, layout.blocks, layout.missed, layout.seconds_before) == (0, 2, MissReason.LAYOUT, 0.0)
    assert "dtype" in layout.detail
    assert never == LookupPart(2, 1, MissReason.NEVER_STORED)


def test_lookup_statistics_ignore_probe_requests_and_keep_a_bounded_number_of_namespaces() -> None:
    world = World()
    world.prefill("probe-1-1", KEYS[:2])
    assert world.lookups.uses() == ()
    assert world.lookups.of(RequestId("probe-1-1")) == ()
    for number in range(100):
        world.prefill(f"r{number}-1", KEYS[:1], Namespace(str(number)))
    assert [use.namespace for use in world.lookups.uses()] == [str(number) for number in range(36, 100)]


def test_cache_salts_are_counted_under_their_tenant():
    world = World()
    salted = derive_namespace(ACME, "alice")
    world.prefill("r1-1", KEYS[:1])
    world.prefill("r2-1", KEYS[1:3], salted)
    world.lookups.sent(salted, 7)
    [use] = world.lookups.uses()
    assert (use.namespace, use.missed, use.sent_bytes) == (ACME, (MissCount(MissReason.NEVER_STORED, 3),), 7)
    assert world.lookups.of("r2")[0].namespace == salted


async def test_miss_is_attributed_to_eviction_even_after_a_burst_of_thousands_of_evictions() -> None:
    world = World()
    world.use(replace(LAYOUT, blocks=4096))
    following = asyncio.create_task(world.lookups.run())
    await asyncio.sleep(0)
    keys = tuple(BlockKey(number.to_bytes(16)) for number in range(8192))
    world.prefill("r1-1", keys[:4096])
    world.prefill("r2-1", keys[4096:])
    for _ in range(10):
        await asyncio.sleep(0)
    world.prefill("r3-1", keys[:1])
    following.cancel()
    assert [part.missed for part in world.parts("r3")] == [MissReason.EVICTED]
