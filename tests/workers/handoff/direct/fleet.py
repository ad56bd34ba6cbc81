"""A model of a fleet's loads under ``auto``. The oracle knows each path's true speed, and always takes the fastest.

Run this file to print what trials cost. With an older checkout in ``PYTHONPATH``, it prints that release's cost.
"""

from collections import defaultdict
from random import Random
from statistics import mean
from typing import NamedTuple

from kvferry.types import DevicePath
from kvferry.workers.handoff.direct import speeds

RDMA = DevicePath.RDMA
NIXL = DevicePath.NIXL
STAGED = DevicePath.STAGED
LONG = 3_250_000_000  # One of eight ranks' KV for 100,000 tokens of Qwen3-32B.
# Assumed seconds for each transfer. Its report includes the latency, but not the request.
LATENCIES = {RDMA: 0.0002, NIXL: 0.0005, STAGED: 0.0004}
REQUEST_SECONDS = 0.0003


def run_load(rank, source, load_bytes, usable, name, time_transfer, neighbors=()):
    """Send a load as a receiver does. Return the path of its last part, and whether that has taken the lead."""
    num_left = load_bytes
    timings = []
    if hasattr(rank, "choose_trial"):
        tried = []
        while (trial := rank.choose_trial(source, load_bytes, usable, name, tried)) and trial.num_bytes < num_left:
            timings.append((trial, trial.num_bytes / time_transfer(*trial)))
            rank.add_trial(source, load_bytes, *timings[-1])
            tried.append(trial.path)
            num_left -= trial.num_bytes
        order = [trial.path] if trial else rank.choose_order(source, load_bytes, usable)
    else:
        order = rank.choose_order(source, load_bytes, usable, name)
    path = next(path for path in order if path in usable)
    rate = num_left / time_transfer(path, num_left)
    is_timed = speeds.is_representative(num_left, load_bytes) if timings else speeds.is_timed(load_bytes)
    if timings and is_timed:
        timings.append((speeds.Trial(path, load_bytes), rate))
    for neighbor in neighbors:
        for timing in timings:
            neighbor.borrow(source, load_bytes, *timing)
    return path, is_timed and rank.add(source, load_bytes, path, rate)


class Times(NamedTuple):
    taken: float
    best: float


class Fleet:
    """Other traffic makes a load up to ``noise`` times as slow. ``num_replicas`` instances share each sidecar."""

    def __init__(self, seed, num_ranks=32, num_sources=8, tp_size=1, noise=1.3, latencies=LATENCIES, num_replicas=1):
        self._num_replicas = num_replicas
        self._random = Random(seed)
        self._num_instances = num_ranks // tp_size
        self._num_sources = num_sources
        self._tp_size = tp_size
        self._noise = noise
        self._latencies = latencies
        self._ranks = defaultdict(speeds.PathSpeeds)

    def measure_excess(self, kinds, sizes, num_loads=1000):
        """Return the share by which requests took longer than the oracle's. ``kinds`` has the GB/s of each kind of source."""
        random = self._random
        taken = 0.0
        best = 0.0
        for _ in range(num_loads // self._tp_size):
            instance = random.randrange(self._num_instances)
            source = random.randrange(self._num_sources)
            load = source, random.choice(sizes), kinds[source % len(kinds)], str(random.random())
            times = [self._load(instance, rank, *load) for rank in range(self._tp_size)]
            taken += max(each.taken for each in times)
            best += max(each.best for each in times)
        return taken / best - 1

    def _load(self, instance, rank, source, load_bytes, rates, name):
        slowdown = self._random.uniform(1, self._noise)
        parts = []

        def find_seconds(path, num_bytes):
            return self._latencies[path] + slowdown * num_bytes / (rates[path] * 1e9)

        def time_transfer(path, num_bytes):
            jitter = self._latencies[path] * self._random.uniform(0, self._noise - 1)
            parts.append(find_seconds(path, num_bytes) + jitter)
            return parts[-1]

        first = instance - instance % self._num_replicas
        neighbors = [self._ranks[other, rank] for other in range(first, first + self._num_replicas) if other != instance]
        run_load(self._ranks[instance, rank], source, load_bytes, rates, name, time_transfer, neighbors)
        mean_jitter = (self._noise - 1) / 2
        best = min(find_seconds(path, load_bytes) + self._latencies[path] * mean_jitter for path in rates)
        return Times(sum(parts) + len(parts) * REQUEST_SECONDS, best + REQUEST_SECONDS)


SLOW = 45 / 32
ONE_FAST_PATH = {
    "nixl 45, staged 1.4": [{NIXL: 45, STAGED: SLOW}],
    "nixl 1.4, staged 45": [{NIXL: SLOW, STAGED: 45}],
    "rdma 45, others 1.4": [{RDMA: 45, NIXL: SLOW, STAGED: SLOW}],
    "nixl 45, others 1.4": [{RDMA: SLOW, NIXL: 45, STAGED: SLOW}],
    "staged 45, others 1.4": [{RDMA: SLOW, NIXL: SLOW, STAGED: 45}],
}
OTHERS = {
    "rdma 45, nixl 45, staged 1.4": [{RDMA: 45, NIXL: 45, STAGED: SLOW}],
    "rdma 45, nixl 40, staged 16": [{RDMA: 45, NIXL: 40, STAGED: 16}],
    "rdma 45, nixl 270, staged 16": [{RDMA: 45, NIXL: 270, STAGED: 16}],
    "the last two, by source": [{RDMA: 45, NIXL: 40, STAGED: 16}, {RDMA: 45, NIXL: 270, STAGED: 16}],
}
SIZES = {
    "26 GB": [8 * LONG],
    "3.25 GB": [LONG],
    "mixed": [LONG >> n for n in range(7)],
    "650 MB": [LONG // 5],
    "65 MB": [LONG // 50],
}


def print_costs(num_replicas):
    print(f"Time added to the first 1,000 loads of 32 ranks ({num_replicas} per sidecar) from 8 sources, by bytes per load")
    print("GB/s".ljust(30), *(name.rjust(9) for name in SIZES))
    for title, kinds in (ONE_FAST_PATH | OTHERS).items():
        costs = []
        for sizes in SIZES.values():
            fleets = [Fleet(seed, num_replicas=num_replicas) for seed in range(3)]
            costs.append(mean(fleet.measure_excess(kinds, sizes) for fleet in fleets))
        print(title.ljust(30), *(f"{cost:9.1%}" for cost in costs))


if __name__ == "__main__":
    print_costs(1)
    if hasattr(speeds.PathSpeeds, "borrow"):
        print_costs(8)
