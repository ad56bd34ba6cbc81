"""Block maps, lock-free listings and key links, each against a plain model."""

import asyncio
from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.control import ListPrompts
from kvferry.keys import Fingerprint, block_keys
from kvferry.kvstore.daemon.blocks import catalog
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.pool import BlockPool, key_links, prompts
from kvferry.kvstore.pool.block_map import Columns, build_map
from kvferry.kvstore.pool.journal import Stored
from kvferry.stored import MapBlocks, StoredPrompts


def store(pool, tokens, now=0.0):
    keys = block_keys("", Fingerprint("m", "r", "float32"), 1, tokens)
    pool.seal("r", pool.acquire("r", keys, len(keys), None, now).blocks, keys)
    pool.release("r")
    return keys


@settings(max_examples=50)
@given(st.lists(st.tuples(st.integers(0, 5), st.sampled_from("ab"), st.sampled_from((0, 1, 7))), min_size=1, max_size=32))
def test_each_block_map_cell_reports_the_occupancy_state_tenant_and_age_of_its_blocks(slots):
    def describe(sample):
        states, tenants, values = zip(*sample, strict=True)
        return Columns(states, tenants, values, values)

    found = build_map("host", slots, describe, MapBlocks(max_cells=4))
    scale = {0: 0, 1: 8, 7: 24}
    cells = [slots[at : at + found.blocks_per_cell] for at in range(0, len(slots), found.blocks_per_cell)]
    for cell, fill, state, tenant, age, heat in zip(
        cells, found.fill, found.state, found.tenant_index, found.age, found.heat, strict=True
    ):
        used = [slot for slot in cell if slot[0]]
        values = [scale[slot[2]] for slot in used] or [255]
        votes = Counter(slot[1] for slot in used)
        assert (fill, state, age, heat) == (-(-255 * len(used) // len(cell)), max(cell)[0], min(values), max(values))
        assert votes[found.tenants[tenant]] == max(votes.values()) if used else tenant == 255


@given(st.integers(0, 10**7), st.integers(0, 10**4), st.integers(0, 10**7), st.integers(0, 10**4))
def test_dashboard_map_of_a_full_tier_shows_it_as_full_from_a_bounded_sample_of_blocks(size, start, end, max_cells):
    def describe(sample):
        assert len(sample) <= 8193
        return Columns([1] * len(sample), [None] * len(sample))

    found = build_map("disk", range(size), describe, MapBlocks("", start, end, max_cells))
    assert found.fill == b"\xff" * len(range(found.start, found.end, found.blocks_per_cell))
    assert len(found.state) == len(found.tenant_index) == len(found.age) == len(found.fill) <= (max_cells or 256)


def scan_prompts(stored, digits, now):
    """List the whole prefixes that have a key which starts with ``digits``, by following the parents of every block."""
    chains = {}
    for last in stored:
        chain = [last]
        while chain[-1] in stored:
            chain.append(stored[chain[-1]].parent)
        if chain.pop() is None:
            chains[last] = chain
    parents = {stored[key].parent for key in chains}
    ends = [last for last in chains.keys() - parents if any(key.hex().startswith(digits) for key in chains[last])]
    ends.sort(key=lambda key: prompts.rank_by_recency(stored[key]))
    return StoredPrompts(tuple(prompts.describe_prefix(key, stored[key], len(chains[key]), now) for key in ends), len(ends))


@settings(max_examples=50)
@given(st.lists(st.lists(st.integers(0, 2), min_size=1, max_size=6), max_size=12), st.sampled_from(["", "a", "3"]))
def test_prompt_catalog_lists_the_same_prompts_as_a_full_scan_of_memory_and_disk(sequences, digits):
    pool = BlockPool(10)
    disk = DiskIndex(20)
    for now, tokens in enumerate(sequences):
        keys = store(pool, tokens, now)
        for key, parent in zip(keys, (None, *keys), strict=False):
            if now % 3 and key not in disk:
                disk.place(Stored(key, parent), 0)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        listed = runner.run(catalog.Catalog(pool, disk).list_prompts(ListPrompts(digits, 0), 99))
    assert listed == scan_prompts({**disk.records(), **pool.stored()}, digits, 99)


async def test_prompt_listing_completes_while_blocks_are_stored_and_evicted(monkeypatch):
    monkeypatch.setattr(catalog, "_SLICE", 4)
    pool = BlockPool(300)
    for first in range(100):
        store(pool, [first, 0, 0])
    listing = asyncio.create_task(catalog.Catalog(pool, None).list_prompts(ListPrompts("", 0), 0))
    num_turns = 0
    while not listing.done():
        num_turns += 1
        store(pool, [1000 + num_turns // 8, 0, 0])
        await asyncio.sleep(0)
    assert num_turns > 75
    assert {each.blocks for each in listing.result().prompts} >= {3}


def test_evicted_blocks_are_dropped_from_the_table_that_links_block_keys_across_ranks(monkeypatch):
    monkeypatch.setattr(key_links, "_MIN_LINKS", 8)
    group = key_links.RankGroup()
    ranks = [key_links.KeyLinks() for _ in range(3)]
    keys = [n.to_bytes(16) for n in range(300)]
    for rank, links in enumerate(ranks):
        links.join(group, rank, 3)
    ranks[0].is_stored = keys[0].__eq__
    for request in range(100):
        for rank in (2, 0, 1):
            ranks[rank].record(str(request), [keys[100 * rank + request]])
    assert ranks[0].find_rank_keys(keys[0]) == (keys[100], keys[200])
    assert sum(bool(ranks[0].find_rank_keys(key)) for key in keys) <= 9
