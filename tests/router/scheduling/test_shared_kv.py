"""Requests that run together share the KV of their common prefixes, as an agent's forks do."""

from dataclasses import replace
from random import Random

import pytest

from kvferry.router.admission.room import measure_decode_room
from kvferry.router.estimates.batch import BatchReport
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.history import MIN_FULL_HIT_RATIO, hash_prefixes
from kvferry.router.scheduling.occupancy import measure_occupancy
from kvferry.router.scheduling.shortlists import Shortlists
from kvferry.sim.model.cache import KvCache
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool

PART_TOKENS = 1000
CAPACITY = 25 * PART_TOKENS


def describe(parts):
    """Return a request whose prompt has ``PART_TOKENS`` for each letter."""
    prompt = b"".join(letter.encode() * PART_TOKENS for letter in parts)
    prefixes = hash_prefixes("m", prompt)
    return Demand("m", engine=VLLM, prompt_tokens=len(prompt), prefixes=prefixes, min_output_tokens=10, max_output_tokens=10)


class Pool:
    def __init__(self, num_instances=1, *, shares_prefixes=True):
        self.scheduler = create_pool([Role.BOTH] * num_instances)
        self.records = list(self.scheduler.registry.records.values())
        self.profile = self.scheduler.get_profile(self.records[0].instance)
        for record in self.records:
            record.backlog.kv.capacity_tokens = CAPACITY
            record.backlog.kv.shares_prefixes = shares_prefixes

    def send(self, parts, **fields):
        return self.scheduler.place(replace(describe(parts), **fields), Failures(), 0.0, Random(0))

    def start(self, parts, **fields):
        flight = self.send(parts, **fields)
        flight.first_token(0.0)
        return flight

    def report_queue(self, used_tokens, num_running, max_size=32):
        record = self.records[0]
        record.backlog.kv.used_tokens = used_tokens
        self.scheduler.report_engine_load("i0", record.load, 60.0)
        report = BatchReport(num_running, max_size, has_queue=True, is_full=True, has_worked=True, usage=used_tokens / CAPACITY)
        self.scheduler.report_batch("i0", report, 60.0)

    def measure(self):
        return measure_occupancy(self.records[0], self.profile)

    def has_room(self, parts):
        forecast = self.scheduler._create_forecast(describe(parts), self.records[0], 0.0)
        return forecast.has_room(self.records[0])


@pytest.mark.parametrize("seed", range(20))
def test_counted_kv_follows_a_cache_of_blocks(seed):
    """Hashes are an eighth apart, so the router may miss the last eighth of each shared prefix."""
    rng = Random(seed)
    pool = Pool()
    cache = KvCache(10**9, PART_TOKENS)
    prompts = [""]
    running = []
    for _ in range(60):
        if running and rng.random() < 0.45:
            flight, allocation = running.pop(rng.randrange(len(running)))
            flight.finish(0.0, 10)
            cache.release(allocation)
        else:
            parts = rng.choice(prompts) + "".join(rng.choices("ab", k=rng.randint(1, 6)))
            prompts.append(parts)
            keys = [parts[: index + 1] for index in range(len(parts))]
            allocation = cache.allocate(keys, len(parts) * PART_TOKENS)
            cache.publish(allocation, keys)
            running.append((pool.start(parts), allocation))
        backlog = pool.records[0].backlog
        max_error = (1 - MIN_FULL_HIT_RATIO) * backlog.decodes.decode_tokens
        assert -1 <= backlog.prompt_kv_tokens - cache.num_used_tokens <= max_error
    for flight, _ in running:
        flight.finish(0.0, 10)
    assert (backlog.decodes.shared_tokens, backlog.decodes.prompts.segments) == (0, {})


@pytest.mark.parametrize("shares_prefixes", [True, False])
def test_only_a_fork_fits_beside_requests_that_nearly_fill_the_cache(shares_prefixes):
    pool = Pool(shares_prefixes=shares_prefixes)
    pool.start("a" * 10)
    pool.start("b" * 10)
    assert not pool.has_room("c" * 11)
    assert pool.has_room("a" * 10 + "c") == shares_prefixes


def test_prefix_keeps_its_room_until_its_last_request_has_ended():
    pool = Pool()
    parent = pool.start("a" * 20)
    fork = pool.start("a" * 20 + "b")
    parent.finish(0.0, 10)
    assert not pool.has_room("c" * 10)
    fork.finish(0.0, 10)
    assert pool.has_room("c" * 10)


def test_room_on_a_full_instance_costs_only_for_the_tokens_that_are_not_shared():
    def price_room(parts, hit_ratios):
        pool = Pool(2)
        for name, letters in (("i0", "ab"), ("i1", "cd")):
            for letter in letters:
                pool.start(letter * 12, only=name)
        return pool.send(parts, hit_ratios=hit_ratios).prediction.terms.batch

    assert 0 < price_room("a" * 12 + "yy", {"i0": 12 / 14}) < price_room("z" * 14, {}) / 2


def test_shared_prompts_do_not_hide_the_smallest_batch_from_the_shortlist():
    pool = Pool(8)
    *others, smallest = pool.records
    for record in pool.records:
        for letter in "bcd" if record is smallest else "bcde":
            pool.start("a" * 10 + letter, only=record.instance.name)
    forecast = pool.scheduler._create_forecast(describe("z"), smallest, 0.0)
    assert Shortlists(others, pool.records, forecast, offset=0.0).decodes[0] is smallest


@pytest.mark.parametrize(("num_parts", "max_size", "limit"), [(10, 32, 32), (10, float("inf"), 2), (1, 32, 2)])
def test_measured_batch_size_applies_unless_the_prompts_explain_the_queue(num_parts, max_size, limit):
    """Short prompts fill a cache with their output, whose length the router cannot know."""
    pool = Pool()
    pool.start("a" * num_parts)
    pool.start("b" * num_parts)
    pool.send("c" * num_parts)
    pool.report_queue(20 * PART_TOKENS, 2, max_size)
    assert pool.measure().max_sequences == limit


@pytest.mark.parametrize("leaves_headroom", [False, True])
def test_kv_beside_the_last_whole_slot_admits_a_request_unless_it_is_headroom(leaves_headroom):
    pool = Pool()
    pool.records[0].batch.num_slots = 32
    pool.start("a" * 11)
    pool.start("b" * 11)
    room = measure_decode_room(pool.records[0], pool.profile, num_prefills=1, leaves_headroom=leaves_headroom)
    assert room.is_free != leaves_headroom
