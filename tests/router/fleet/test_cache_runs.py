"""From an engine's KV events to a router's runs, against a model that counts each block's copies."""

import random
import tracemalloc
from array import array
from collections import Counter
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.common.protocol.cache_runs import Update
from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.backends.proxy.mirrors.search import PromptSearch
from kvferry.router.backends.proxy.rank_events import InstanceMirror
from kvferry.router.fleet.cached_runs import CachedRuns
from kvferry.router.fleet.engine_cache import EngineCache
from kvferry.stored import MapBlocks
from kvferry.workers.feed.log import FeedLog
from kvferry.workers.vllm.compat import cache_feed
from tests.fakes.cache_feed import MockFeed


class Model:
    """A prefix cache. With ``lookahead``, a block's name also covers the next token, as with EAGLE."""

    def __init__(self, size, lookahead=0):
        self.size = size
        self.lookahead = lookahead
        self.copies = Counter()
        self.contents = {}

    def list_names(self, tokens, salt=""):
        names = []
        for end in range(self.size, len(tokens) + 1 - self.lookahead, self.size):
            names.append(hash((len(salt), *tokens[: end + self.lookahead])))
            self.contents[names[-1]] = (salt, tuple(tokens[:end]))
        return names

    def store(self, tokens, start=0, salt=""):
        names = self.list_names(tokens, salt)
        self.copies.update(names[start:])
        return {
            "type": "BlockStored",
            "block_hashes": names[start:],
            "parent_block_hash": names[start - 1] if start else None,
            "token_ids": tokens[start * self.size : len(names) * self.size],
            "block_size": self.size,
            "cache_salt": salt,
        }

    def remove(self, names):
        self.copies -= Counter(names)
        return {"type": "BlockRemoved", "block_hashes": names}

    def count_hit(self, tokens, salt):
        names = self.list_names(tokens, salt)
        return next((index for index, name in enumerate(names) if name not in self.copies), len(names))

    def count_equal(self, tokens, salt, step):
        """Return the leading steps whose last block is cached under any name."""
        cached = {self.contents[name] for name in self.copies}
        ends = range(step, len(tokens) + 1, step)
        return next((index for index, end in enumerate(ends) if (salt, tuple(tokens[:end])) not in cached), len(ends))


class Subscriber:
    def __init__(self, log):
        self.log = log
        self.name = str(random.random())
        self.runs = CachedRuns()
        self.is_waiting = False
        self.next_number = 0

    def request(self):
        if not self.is_waiting:
            self.is_waiting = True
            self.log.request(self.name, self.receive)

    def catch_up(self):
        while not self.is_waiting:
            self.request()
        return self.runs

    def receive(self, encoded):
        assert b"secret" not in encoded
        update = msgspec.msgpack.decode(encoded, type=Update)
        assert update.is_complete
        assert update.number in (0, self.next_number)
        if not update.number:
            self.runs.clear()
        self.runs.update(update.runs)
        self.next_number = update.number + 1
        self.is_waiting = False


def draw_event(rng, model, prompts, has_holes):
    tokens, salt = rng.choice(prompts)
    draw = rng.random()
    if draw < 0.01:
        model.copies.clear()
        return {"type": "AllBlocksCleared"}
    if draw < 0.6:
        kept = tokens if rng.random() < 0.5 else tokens[: rng.randint(0, len(tokens))]
        tokens = kept[:150] + rng.choices(range(3), k=rng.choice((0, 2, 5, 60)))
        prompts.append((tokens, salt))
        num_copied = rng.choice((0, 0, 1, 9)) if has_holes else 0
        return model.store(tokens, max(0, model.count_hit(tokens, salt) - num_copied), salt)
    names = [name for name in model.list_names(tokens, salt) if name in model.copies]
    start = rng.randint(0, len(names))
    return model.remove(names[start : start + 3 if has_holes else None][:: rng.choice((1, -1))])


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 200), marks=pytest.mark.extended)], ids=["few", "many"])
def test_cache_feed_subscribers_see_the_cached_blocks_however_late_or_slowly_they_read(seeds, monkeypatch):
    monkeypatch.setattr("kvferry.workers.feed.log._MAX_RUNS_PER_UPDATE", 5)
    monkeypatch.setattr("kvferry.common.prefixes.mirror.tree.RUN_BLOCKS", 6)
    for seed in seeds:
        rng = random.Random(seed)
        model = Model(size=(1, 2, 5)[seed % 3], lookahead=seed % 2)
        step = 16 if model.size == 1 else model.size
        has_holes = rng.random() < 0.7
        log = FeedLog(has_copies=True)
        subscribers = [Subscriber(log)]
        prompts = [([], ""), ([], "secret")]
        for _ in range(40):
            log.apply([draw_event(rng, model, prompts, has_holes) for _ in range(rng.randint(1, 4))])
            if rng.random() < 0.1:
                subscribers.append(Subscriber(log))
            rng.choice(subscribers).request()
            runs = rng.choice(subscribers).catch_up()
            for tokens, salt in rng.choices(prompts, k=3):
                found = runs.count_leading(hash_blocks((salt,) * bool(salt), tokens, step))
                assert model.count_hit(tokens, salt) * model.size // step <= found <= model.count_equal(tokens, salt, step), seed
        log.apply([model.remove(list(model.copies.elements()))])
        assert not any(each.catch_up().by_key for each in subscribers), seed


@pytest.mark.parametrize("page_tokens", [1, 16])
def test_router_needs_less_than_a_byte_per_cached_token(page_tokens):
    feed = MockFeed(page_tokens)
    feed.store(array("q", range(64_000)))
    tracemalloc.start()
    runs = Subscriber(feed.log).catch_up()
    num_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(runs) == 4000
    assert num_bytes < 64_000


def test_block_reported_as_stored_twice_is_gone_after_one_removal_event(monkeypatch):
    model = Model(2)
    stored = model.store([1, 2, 3, 4])
    queue = [stored]

    def take_events():
        events = queue.copy()
        queue.clear()
        return events

    core = SimpleNamespace()
    monkeypatch.setattr(cache_feed, "require_on_stack", lambda _: core)
    pool = SimpleNamespace(enable_kv_cache_events=True, take_events=take_events, emit_cached_block_events=queue.append)
    cache_feed.follow_pool(pool, [None])
    pool.emit_cached_block_events(stored)
    queue.append(model.remove(stored["block_hashes"]))
    assert len(pool.take_events()) == 3
    assert msgspec.msgpack.decode(core.kvferry_request_cache_update("a").result(), type=Update).runs == {}


def test_unreadable_kv_event_turns_the_cache_feed_off_without_raising_in_the_engine(monkeypatch):
    reports = []
    monkeypatch.setattr("kvferry.workers.feed.log.report_off", lambda feature, _: reports.append(feature))
    log = FeedLog(has_copies=True)
    replies = []
    for _ in range(2):
        log.request("early", replies.append)
    log.apply([{"type": "BlockStored"}])
    log.request("late", replies.append)
    assert replies[1:] == [b"", b""]
    assert reports == ["cache_feed"]


def create_instance(num_ranks=1):
    """Return a monitor with mirrors of KV events, which are applied by hand."""
    cache = EngineCache()
    mirror = InstanceMirror(["inproc://unused"] * num_ranks, cache, CacheMirror)
    for rank in mirror.ranks:
        rank.close()
    cache.has_events = True
    return SimpleNamespace(cache=cache, mirror=mirror, apply=mirror.ranks[-1]._apply)


def search(tokens, **monitors):
    found = PromptSearch((), np.array(tokens, np.uint32))
    found.run(monitors)
    return found


@pytest.mark.parametrize("size", [1, 16])
async def test_router_matches_cached_blocks_whose_parent_block_it_never_saw_until_they_are_evicted(size):
    model = Model(size)
    instance = create_instance()
    tokens = list(range(400))
    start = 101 // size
    instance.apply(model.store(tokens[:200], start), model.store(tokens[:300], 200 // size))
    assert 284 < search(tokens, a=instance).num_inferred["a"] <= 300
    assert not search(tokens[:120] + [0] * 200, a=instance).num_inferred
    instance.apply(model.remove(list(model.copies)))
    assert not search(tokens, a=instance).num_inferred


async def test_duplicate_kv_events_leave_no_stale_blocks_in_the_routers_view_of_the_prefix_cache():
    model = Model(2)
    instance = create_instance()
    instance.cache.num_blocks = 3
    first = model.store([1, 2, 3, 4])
    instance.apply(first)
    instance.apply(first, model.store([1, 2, 3, 4, 5, 6], 2))
    instance.apply(model.remove(list(model.copies)))
    assert not len(instance.cache)

    instance.apply(first)
    instance.apply(first)  # Only the capacity shows that this is no second copy.
    instance.apply(model.remove(first["block_hashes"]), model.store([7, 8, 9, 10]))
    assert not search([1, 2, 3, 4], a=instance).num_cached


async def test_prefix_hit_ends_at_the_first_missing_block():
    model = Model(2)
    instance = create_instance()
    tokens = list(range(600))
    instance.apply({"type": "AllBlocksCleared"}, model.store(tokens), model.remove([model.list_names(tokens)[5]]))
    assert search(tokens, a=instance).num_cached == {"a": 10}


async def test_block_map_locates_a_prefix_among_the_blocks_of_all_dp_ranks():
    instance = create_instance(num_ranks=2)
    instance.cache.num_blocks = 64
    instance.mirror.ranks[0]._apply(Model(1).store([9] * 16))
    instance.apply(Model(1).store(list(range(35)), salt="acme"))
    assert instance.cache.find_slots(hash_blocks(("acme",), range(40), 1)) == list(range(16, 48))
    drawn = instance.cache.build_map(MapBlocks(max_cells=4), 0)
    assert list(drawn.fill) == [255, 255, 255, 0]
    assert "acme" in drawn.tenants
