"""Listings, searches and evictions in a large store work in short pieces, and leave unrelated blocks alone."""

import gc
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvferry.common.protocol.tail_keys import mark_tail
from kvferry.control import EvictPrompt, ListPrompts
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks import catalog
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.daemon.cache import admin as blocks
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Stored
from kvferry.node import NodeStatus
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import api, rpc
from kvferry.router.admin.control import placement
from kvferry.router.admin.control.fleet import Fleet, Member, Pool
from kvferry.stored import StoredPrompt, StoredPrompts
from kvferry.types import OwnerId, Pin, PoolCounts
from tests.kvstore.daemon.local_sidecars import daemons, store
from tests.support.daemons import CALL_SECONDS, Worker, worker_info

SYSTEM = BlockKey(b"system prompt...")


def make_chain(conversation, length):
    return [BlockKey(conversation.to_bytes(8) + place.to_bytes(8)) for place in range(1, length + 1)]


def cache(pool, keys, now=0.0):
    owner = OwnerId("writer")
    acquired = pool.acquire(owner, keys, len(keys), None, now)
    pool.seal(owner, acquired.blocks[acquired.cached_blocks :], keys[acquired.cached_blocks :])
    pool.release(owner)


def count_calls(coroutine):
    """Run a coroutine, and return its result with the number of Python calls between each two of its pauses."""
    counts = []

    def count(frame, event, _):
        counts[-1] += event == "call"

    try:
        while True:
            counts.append(0)
            gc.disable()  # A collection would add the calls of other tests' finalizers.
            sys.setprofile(count)
            try:
                coroutine.send(None)
            finally:
                sys.setprofile(None)
                gc.enable()
    except StopIteration as end:
        return end.value, counts


@pytest.fixture(autouse=True)
def short_pieces(monkeypatch):
    monkeypatch.setattr(catalog, "_SLICE", 32)


@pytest.mark.parametrize("tier", ["memory", "disk"])
def test_long_prefix_is_walked_in_pieces(tier):
    keys = make_chain(1, 2000)
    pool = BlockPool(2000)
    disk = DiskIndex(2000)
    if tier == "memory":
        cache(pool, keys)
    else:
        for key, parent in zip(keys, (None, *keys), strict=False):
            disk.place(Stored(key, parent), 0)
    first, counts = count_calls(Catalog(pool, disk).find_evictable(keys[-1].hex()))
    assert first == keys[0]
    assert max(counts) < sum(counts) / 10
    chain, counts = count_calls(Catalog(pool, disk).find_chain(keys[-1].hex()))
    assert chain == tuple(keys)
    assert max(counts) < sum(counts) / 10
    listed, _ = count_calls(Catalog(pool, disk).list_prompts(ListPrompts("", 1), 0))
    assert listed.prompts[0].blocks == 2000


def test_prefixes_on_disk_that_share_blocks_get_their_exact_lengths():
    disk = DiskIndex(1000)
    for conversation in range(2, 5):
        keys = make_chain(1, 300) + make_chain(conversation, conversation)
        for key, parent in zip(keys, (None, *keys), strict=False):
            disk.place(Stored(key, parent), 0)
    listed, _ = count_calls(Catalog(BlockPool(1), disk).list_prompts(ListPrompts("", 0, order="size"), 0))
    assert [each.blocks for each in listed.prompts] == [304, 303, 302]


def test_search_by_key_and_search_for_tails_do_not_visit_other_prefixes():
    totals = []
    for length in (10, 10, 1000):  # The first round fills Python's caches.
        pool = BlockPool(4096)
        for conversation, keys in enumerate((make_chain(1, length), make_chain(2, length), make_chain(3, 4))):
            tail = mark_tail(make_chain(10 + conversation, 1)[0])
            cache(pool, [*keys, tail])
            pool.add_tail(keys[-1], [tail])
        listed, search_counts = count_calls(Catalog(pool, None).list_prompts(ListPrompts(keys[1].hex(), 0), 0))
        assert [each.key for each in listed.prompts] == keys[-1:]
        tails, tail_counts = count_calls(Catalog(pool, None).find_tails(keys[:1]))
        assert tails == [tail]
        totals.append((sum(search_counts), sum(tail_counts)))
    assert totals[1] == totals[2]


@pytest.mark.parametrize(("order", "first"), [("recent", 999), ("size", 500)])
def test_listing_of_many_branches_is_exact_and_works_in_pieces(order, first, monkeypatch):
    monkeypatch.setattr(catalog, "_NUM_SPARE_ENDS", 4, raising=False)
    pool = BlockPool(1024)
    for conversation in range(1000):
        cache(pool, [SYSTEM, *make_chain(conversation, 3 if conversation == 500 else 1)], conversation)
    listed, counts = count_calls(Catalog(pool, None).list_prompts(ListPrompts("", 3, order=order, shared=True), 1000))
    assert listed.total == 1001
    conversations = [each for each in listed.prompts if each.key != SYSTEM]
    assert int.from_bytes(conversations[0].key[:8]) == first
    assert max(counts) < 2000


@pytest.mark.parametrize("filters", [{}, {"order": "hits"}, {"order": "size"}, {"tenant": ""}], ids=str)
def test_python_work_of_a_listing_does_not_grow_with_the_number_of_values(filters, monkeypatch):
    monkeypatch.setattr(catalog, "_NUM_SPARE_ENDS", 4)
    totals = []
    for num_values in (50, 50, 2000):  # The first round fills Python's caches.
        pool = BlockPool(2000)
        for number in range(num_values):
            cache(pool, make_chain(number, 1), number)
        listed, counts = count_calls(Catalog(pool, None).list_prompts(ListPrompts("", 3, shared=True, **filters), num_values))
        assert [int.from_bytes(each.key[:8]) for each in listed.prompts] == [num_values - age for age in (1, 2, 3)]
        assert listed.total == num_values
        totals.append(sum(counts))
    assert totals[2] == totals[1]


def test_listing_counts_a_value_in_both_tiers_once_and_finds_an_old_pinned_one(monkeypatch):
    monkeypatch.setattr(catalog, "_NUM_SPARE_ENDS", 4)
    pool = BlockPool(100)
    disk = DiskIndex(100)
    for number in range(100):
        [key] = make_chain(number, 1)
        cache(pool, [key], number)
        disk.place(Stored(key, None), 0)
    pool.pin(make_chain(0, 1), Pin.SOFT)
    listed, _ = count_calls(Catalog(pool, disk).list_prompts(ListPrompts("", 3, shared=True), 100))
    assert listed.total == 100
    listed, _ = count_calls(Catalog(pool, disk).list_prompts(ListPrompts("", 3, pinned_only=True), 100))
    assert [each.key for each in listed.prompts] == make_chain(0, 1)


async def test_eviction_of_a_shared_prefix_removes_its_descendants_in_pieces(tmp_path, monkeypatch):
    monkeypatch.setattr(blocks, "_EVICTION_BLOCKS", 4, raising=False)
    evict = BlockPool.evict
    pieces = []

    def evict_and_record(pool, *arguments):
        pieces.append(evict(pool, *arguments))
        return pieces[-1]

    monkeypatch.setattr(BlockPool, "evict", evict_and_record)
    async with daemons(tmp_path, "n") as (_, (daemon,)), Worker(daemon.socket_dir, worker_info()) as worker:
        for conversation in range(3):
            await store(worker, "writer", [SYSTEM, *make_chain(conversation, 3)], seed=1)
        await store(worker, "writer", make_chain(9, 2), seed=1)
        assert await rpc.call(daemon.channel(), api.EVICT_PROMPT, EvictPrompt(SYSTEM.hex()), CALL_SECONDS, "n") == 10
        assert daemon.node.status().pool.cached == 2
    assert max(pieces) <= 4


def test_router_merges_the_listings_of_many_instances_in_pieces(monkeypatch):
    listed = {}
    for instance in range(100):
        member = Member(f"n{instance}", ())
        prompts = [StoredPrompt(key, 1, "", 100 * place + instance, None) for place, key in enumerate(make_chain(instance, 200))]
        listed[member] = StoredPrompts(tuple(prompts), 1000)

    async def select(_):
        return []

    async def fan_out(members, _):
        return {} if members else listed, []

    monkeypatch.setattr(placement, "fan_out", fan_out)
    response, counts = count_calls(placement.list_prefixes(SimpleNamespace(select=select), pb.ListPrefixesRequest(page_size=3)))
    assert [each.key for each in response.prefixes] == [make_chain(instance, 1)[0].hex() for instance in range(3)]
    assert response.total_size == 100_000
    assert max(counts) < sum(counts) / 5


async def test_deadline_of_a_scan_grows_with_the_store(monkeypatch):
    async def get_deadline(channel, method, request, seconds, peer):
        return seconds

    monkeypatch.setattr(rpc, "call", get_deadline)
    fleet = Fleet(SimpleNamespace(to=str), dict, None)
    small = NodeStatus(None, PoolCounts(8, 8, 0, 0), (), ())
    large = replace(small, pool=PoolCounts(1 << 22, 1 << 22, 0, 0, cached=1 << 22))
    assert await fleet.call(Pool("n", "n:1", small), api.LIST_PROMPTS, None) == 5
    assert await fleet.call(Pool("n", "n:1", large), api.LIST_PROMPTS, None) > 40
    assert await fleet.call(Pool("n", "n:1", large), api.MAP_BLOCKS, None) == 5
