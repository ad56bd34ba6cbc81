"""A directory holds a few keys of each prefix, and peers still find every kind of block, also when it is full."""

import shutil
from contextlib import ExitStack
from random import Random
from unittest.mock import patch

import pytest

from kvferry.clock import ManualClock
from kvferry.common.protocol.extra_keys import ExtraKeys
from kvferry.common.protocol.tail_keys import mark_tail
from kvferry.errors import PeerUnavailableError
from kvferry.keys import NAMED_SALT, Fingerprint
from kvferry.kvstore.daemon.replication.holders import locate_more
from kvferry.kvstore.directory import EmbeddedDirectory, Replica, placements, sparse_contents
from kvferry.kvstore.directory.anchors import is_anchor
from kvferry.kvstore.directory.inventory import Inventory
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.pool.journal import Stored
from kvferry.kvstore.redis_directory import RedisDirectory
from tests.kvstore.directory.holders import Holder, draw_keys
from tests.kvstore.directory.redis_rig import SingleRig
from tests.kvstore.directory.replay import replay

PLAIN = [key for key in draw_keys("plain", 80) if not is_anchor(key)]


@pytest.fixture
def embedded():
    return EmbeddedDirectory(ManualClock())


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (apt-get install redis-server)")
    with ExitStack() as stack:
        yield SingleRig(tmp_path_factory.mktemp("redis"), stack)


@pytest.fixture
async def in_redis(server):
    server.flush()
    directory = RedisDirectory(f"{server.url}?socket_timeout=30")
    yield directory
    server.data[0].ask("CONFIG", "SET", "maxmemory", 0)
    await directory.close()


@pytest.fixture(params=["embedded", "in_redis"])
def directory(request):
    return request.getfixturevalue(request.param)


async def list_reported(directory, keys):
    return [key for holder in await directory.locate_each(keys) for key in holder.keys]


def write_to_disk(disk, keys, after=None):
    for key, parent in zip(keys, (after, *keys), strict=False):
        disk.place(Stored(key, parent), 0)


async def test_growing_prefix_is_located_whole_from_its_first_key_anchors_and_last_key(directory):
    holder = await Holder("a", directory, 300).join()
    keys = draw_keys(0, 200)
    for length in (1, 2, 3, 50, 51, 200):
        holder.store(keys[:length])
        await holder.run()
        assert await directory.locate(keys) == (Replica(holder.address, length),)
    assert await list_reported(directory, keys) == [keys[0], *filter(is_anchor, keys[1:-1]), keys[-1]]


@pytest.mark.parametrize("tier", ["memory", "memory before the start", "disk", "disk before the start"])
async def test_values_tails_and_pages_of_extra_pools_are_found_where_their_lookups_start(embedded, tier, monkeypatch):
    monkeypatch.setattr(sparse_contents, "_NUM_REPLAYED_EVENTS", 0)
    prefix = PLAIN[:10]
    value = PLAIN[10:13]
    tail = list(map(mark_tail, PLAIN[13:19]))
    pages = list(ExtraKeys("window", 3).derive(PLAIN[20:30]))
    disk = DiskIndex(64)
    holder = await Holder("a", embedded, 64, disk).join()
    if "before" not in tier:
        await holder.run()
    for keys, after in ((prefix, None), (value, None), (tail, prefix[5]), (pages, None)):
        write_to_disk(disk, keys, after) if "disk" in tier else holder.store(keys, after)
    await holder.run()
    starts = [prefix[0], value[0], tail[0], *pages[::3]]
    assert await list_reported(embedded, starts) == starts
    assert not await list_reported(embedded, prefix[1:6] + prefix[7:-1] + tail[1:-1])  # The tail makes prefix[6] a branch.


@pytest.mark.parametrize("tier", ["memory", "memory before the start", "disk", "disk before the start"])
async def test_short_documents_behind_a_system_prompt_that_many_nodes_have_are_located(embedded, tier, monkeypatch):
    monkeypatch.setattr(sparse_contents, "_NUM_REPLAYED_EVENTS", 0)
    system_prompt = PLAIN[:4]
    for name in "uvwxyz":
        other = await Holder(name, embedded, 64).join()
        other.store(system_prompt)
        await other.run()
    disk = DiskIndex(64)
    holder = await Holder("a", embedded, 64, disk).join()
    prompts = [system_prompt + PLAIN[first : first + 5] for first in (10, 20, 30)]
    for number, keys in enumerate(prompts):
        if "before" not in tier:
            await holder.run()
        if "memory" in tier:
            holder.store(keys)
        elif number:
            write_to_disk(disk, keys[4:], system_prompt[-1])
        else:
            write_to_disk(disk, keys)
    await holder.run()
    for keys in prompts[1:] if tier == "disk" else prompts:  # The first branch reaches a real disk through memory.
        other_question = keys[:-1] + PLAIN[40:42]
        assert [each.address for each in await locate_more(embedded, other_question, 4, max_guesses=4)] == [holder.address]


@pytest.mark.parametrize(("dtype", "num_reported"), [("float32", 9), ("float32, HiCache layer_first", 2)])
async def test_blocks_that_a_client_names_are_reported_one_by_one_unless_it_is_sglang(embedded, dtype, num_reported):
    holder = await Holder("a", embedded, 16).join()
    holder.reporter.note_write(f"{NAMED_SALT}00", Fingerprint("m", "r", dtype))
    holder.store(PLAIN[:9])
    await holder.run()
    assert len(await list_reported(embedded, PLAIN)) == num_reported


async def test_holder_of_a_few_more_blocks_is_suggested_unless_many_hold_the_same_prefix(embedded):
    holders = [await Holder(name, embedded, 64).join() for name in "abc"]
    for holder in holders:
        holder.store(PLAIN[:20])
        await holder.run()
    assert len(await locate_more(embedded, PLAIN[:15], 10, max_guesses=3)) == 3
    assert not await locate_more(embedded, PLAIN[:15], 10, max_guesses=2)


@pytest.mark.parametrize("seed", range(4))
async def test_directory_follows_evictions_disk_writes_and_overflowing_journals(embedded, seed, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.pool.journal._MAX_EVENTS", 64)
    monkeypatch.setattr(sparse_contents, "_KEYS_PER_STEP", 3)
    random = Random(seed)
    chains = [draw_keys(number, 40) for number in range(6)]
    disk = DiskIndex(50)
    holder = await Holder("a", embedded, 70, disk).join()
    for _ in range(30):
        for _ in range(random.randint(1, 5)):
            keys = random.choice(chains)[: random.randint(1, 40)]
            holder.store(keys) if random.random() < 0.7 else write_to_disk(disk, keys)
        await holder.run()
        for chain in chains:
            stored = {key for key in chain if key in holder.pool.stored() or key in disk}
            needed = {key for key in stored if is_anchor(key) or key == chain[0]}
            assert needed <= set(await list_reported(embedded, chain)) <= stored


async def test_full_directory_takes_new_prefixes_is_named_and_is_refilled_once_it_has_room(embedded, monkeypatch):
    holder = await Holder("a", embedded, 4000).join()
    chains = [draw_keys(number, 100) for number in range(30)]
    monkeypatch.setattr(placements, "_MAX_PLACEMENTS", 80)
    for chain in chains:
        holder.store(chain)
        why = await holder.run(4)
        assert await embedded.locate(chain) == (Replica(holder.address, 100),)
    assert "directory is full" in why
    assert not await embedded.locate(chains[0])
    monkeypatch.setattr(placements, "_MAX_PLACEMENTS", 1000)
    assert not await holder.run(300)
    for chain in chains:
        assert await embedded.locate(chain) == (Replica(holder.address, 100),)


async def test_resync_into_a_full_directory_keeps_the_newest_prefix(embedded, monkeypatch):
    monkeypatch.setattr(placements, "_MAX_PLACEMENTS", 5)
    holder = await Holder("a", embedded, 64).join()
    for first in range(0, 40, 5):
        holder.store(PLAIN[first : first + 5])
    await holder.run(6)
    assert await embedded.locate(PLAIN[35:40]) == (Replica(holder.address, 5),)


@pytest.mark.slow
async def test_redis_at_its_maxmemory_takes_new_prefixes_and_is_named(in_redis, server):
    redis = server.data[0]
    holder = await Holder("a", in_redis, 90_000).join()
    holder.store(draw_keys("old", 80_000))
    await holder.run()
    redis.ask("CONFIG", "SET", "maxmemory", redis.ask("INFO", "memory")["used_memory"] - 100_000)
    holder.store(keys := draw_keys("new", 100))
    assert "has no memory" in await holder.run()
    for _ in range(30):
        await holder.run()
        if found := await in_redis.locate(keys):
            break
    assert found == (Replica(holder.address, 100),)


async def test_reports_that_keep_failing_are_named_until_one_succeeds(embedded):
    holder = await Holder("a", embedded, 8).join()
    with patch.object(embedded, "report", side_effect=PeerUnavailableError("NOPERM")):
        assert not await holder.run(2)
        assert "NOPERM" in await holder.run(5)
    assert not await holder.run(2)


async def test_resync_handles_only_the_keys_that_it_reports(embedded):
    holder = await Holder("a", embedded, 20_000).join()
    for number in range(40):
        holder.store(draw_keys(number, 500))
    with patch.object(Inventory, "update", autospec=True, side_effect=Inventory.update) as update:
        await holder.run()
    assert update.call_count < 20_000 / 12
    assert len(embedded._placements) < 20_000 / 12


async def test_conversations_hit_as_often_as_with_an_entry_for_each_block():
    random = Random(0)
    sessions = [draw_keys("system prompt", 50) for _ in range(10)]
    prompts = []
    for turn in range(150):
        keys = random.choice(sessions)
        keys[len(keys) - random.randint(0, 2) :] = draw_keys(turn, random.randint(1, 60))
        prompts.append(list(keys))
    totals = await replay(prompts, 2000)
    assert totals["hits, sparse"] > 0.995 * totals["hits, every key"] > 1.5 * totals["local hits"]
    assert totals["its best host has, sparse"] > 0.98 * totals["hits, every key"]
