"""The search for a link's number of streams, on generated networks whose best rate is known."""

import math
import os
from dataclasses import dataclass
from random import Random
from statistics import fmean

import pytest

from kvferry.transfer.transports import stream_budget, stream_search
from kvferry.transfer.transports.stream_search import RateSampler, Sample, StreamSearch

MAX_STREAMS = 32
TICK = 0.025
NUM_SEEDS = int(os.environ.get("KVFERRY_TEST_SEARCH_SEEDS", "4"))


@dataclass
class Network:
    """All streams share ``capacity`` equally, and ``num_needed`` of them fill it."""

    capacity: float
    num_needed: float
    round_trip: float
    noise: float

    @classmethod
    def draw(cls, random, num_needed=None):
        num_needed = num_needed or random.choice([1, 2, 16, random.uniform(3, 30)])
        return cls(10 ** random.uniform(8, 10.3), num_needed, random.choice([0.0001, 0.001, 0.005]), random.uniform(0, 0.08))


class Sender:
    def __init__(self, now=0.0):
        self.nbytes = 0
        self.now = now
        self.restart()

    def restart(self):
        self.sampler = RateSampler()
        self.search = StreamSearch(2)
        self.num_streams = 2

    def send(self, stream_rate, round_trip):
        self.now += TICK
        self.nbytes += int(self.num_streams * stream_rate * TICK)
        if self.search.check_expiry(self.now):
            self.restart()
        elif sample := self.sampler.update(self.num_streams, self.nbytes, self.now, round_trip):
            self.num_streams = self.search.choose(sample, MAX_STREAMS)
            assert 2 <= self.num_streams <= MAX_STREAMS


def run(senders, network, seconds, random):
    """Return the mean share of the capacity that was used, and the mean number of streams per sender."""
    shares = []
    counts = []
    for _ in range(int(seconds / TICK)):
        total = sum(sender.num_streams for sender in senders)
        shares.append(min(1, total / network.num_needed))
        counts.append(total / len(senders))
        for sender in senders:
            error = random.uniform(1 - network.noise, 1 + network.noise)
            sender.send(error * network.capacity / max(total, network.num_needed), network.round_trip)
    return fmean(shares), fmean(counts)


def check_changing_network(seed):
    random = Random(seed)
    senders = [Sender()]
    for seconds_to_adapt in (0.75, 60, 60):
        network = Network.draw(random)
        run(senders, network, seconds_to_adapt, random)
        share, num_streams = run(senders, network, 10, random)
        assert share >= 0.95, (seed, network)
        assert num_streams <= 2 * math.ceil(network.num_needed) + 1, (seed, network)


def test_link_is_filled_within_a_second_and_follows_changes(run_seed):
    for seed in range(run_seed, run_seed + NUM_SEEDS):
        check_changing_network(seed)


@pytest.mark.parametrize(("name", "value"), [("_GROWTH", 1), ("_HEADROOM", 0.8), ("_HEADROOM", 4)])
def test_generator_finds_a_planted_bug(monkeypatch, name, value):
    monkeypatch.setattr(stream_search, name, value)
    with pytest.raises(AssertionError):
        list(map(check_changing_network, range(20)))


@pytest.mark.parametrize("num_senders", [2, 8])
def test_senders_to_one_receiver_do_not_outbid_each_other(num_senders):
    random = Random(num_senders)
    network = Network.draw(random, num_needed=1)
    senders = []
    for _ in range(num_senders):
        clock_error = random.uniform(-0.01, 0.01)
        senders.append(Sender(senders[0].now + clock_error if senders else 0.0))
        run(senders, network, random.uniform(TICK, 1), random)
    run(senders, network, 120, random)
    _, num_streams = run(senders, network, 60, random)
    assert num_streams < 8


# With 16, each stream is at its own limit all along, so only the next probe shows that there is room.
@pytest.mark.parametrize(("num_needed", "seconds_to_adapt"), [(8, 0.75), (16, 5)])
def test_sender_fills_the_link_soon_after_the_others_finish(num_needed, seconds_to_adapt):
    random = Random(0)
    network = Network(1e9, num_needed, 0.001, 0.05)
    senders = [Sender() for _ in range(8)]
    assert run(senders, network, 10, random)[0] > 0.99
    run(senders[:1], network, seconds_to_adapt, random)
    assert run(senders[:1], network, 2, random)[0] > 0.95


def test_skipped_traffic_is_no_part_of_a_sample():
    sampler = RateSampler()
    sampler.update(2, 0, 0.0, 0.0)
    sampler.update(2, 10**9, 1.0, 0.0)
    sampler.skip(2 * 10**9, 100.0)
    assert sampler.update(2, 2 * 10**9, 100.0, 0.0) is None
    assert sampler.update(2, 3 * 10**9, 101.0, 0.0).rate == 1e9


def test_budget_bounds_the_extra_streams_of_all_links(monkeypatch):
    monkeypatch.setattr(stream_budget.open_files, "count_usable", lambda: 400)
    budget = stream_budget.StreamBudget()
    assert [budget.hold(link, 30) for link in "abc"] == [30, 20, 0]
    budget.release("a")
    assert budget.hold("b", 25) == budget.hold("c", 30) == 25
    for link in range(128):
        budget.mark(link, is_busy=True)
    assert budget.fair_share == 2


def test_sender_that_gets_the_link_to_itself_keeps_no_streams_that_gain_nothing():
    search = StreamSearch(2)
    samples = [(2, 30), (8, 30), (2, 120), (8, 120)]
    assert [search.choose(Sample(*each, n * TICK), MAX_STREAMS) for n, each in enumerate(samples)] == [8, 2, 8, 2]
