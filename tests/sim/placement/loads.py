"""Draws when requests arrive. Rates follow from a closed-form estimate of the fleet's capacity, and never from a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from statistics import fmean

from kvferry.sim.model.spec import ClosedLoop, ClusterSpec, Request
from tests.sim.placement.scenario import QUIET, WARM_UP, Phase

LOADS = ("steady", "burst", "closed-loop", "overload")
# A steady load replaces its open requests at least this often, because it would otherwise be a burst.
_MIN_ROUNDS = 3


class Capacity:
    """What evenly loaded instances can do for some requests, if ``hit_share`` of the repeated prompt tokens are cached.

    Attributes:
        max_open: The requests that fit into one instance.
    """

    def __init__(self, cluster: ClusterSpec, requests: Sequence[Request], hit_share: float) -> None:
        engine = cluster.engine
        self._cluster = cluster
        seen: set[int] = set()
        prefills = []
        for request in requests:
            num_cached = hit_share * engine.block_tokens * len(seen.intersection(request.keys))
            encoder_seconds = request.media.encoder_seconds if request.media else 0.0
            prefills.append(encoder_seconds + engine.time_tokens(num_cached, request.num_prompt_tokens))
            seen.update(request.keys, request.output_keys)
        lifetimes = [each.num_output_tokens for each in requests]
        self._prefill_seconds = fmean(prefills)
        self._num_steps = fmean(lifetimes) / engine.tokens_per_step
        self._num_samples = fmean([each.num_samples for each in requests], lifetimes)
        self._context = fmean([each.num_prompt_tokens + each.num_output_tokens / 2 for each in requests], lifetimes)
        kv_tokens = fmean([each.num_kv_tokens for each in requests], lifetimes)
        self.max_open = min(engine.max_sequences / self._num_samples, engine.kv_tokens / kv_tokens)

    def estimate_rate(self, num_open: float) -> float:
        """Return the fleet's requests per second while each instance has ``num_open`` requests."""
        num_running = max(1.0, min(num_open, self.max_open))
        num_sequences = round(num_running * self._num_samples)
        step_seconds = self._cluster.engine.time_step(num_sequences, num_sequences * self._context)
        return self._cluster.num_pooled / (self._prefill_seconds + self._num_steps * step_seconds / num_running)

    def estimate_prefill_share(self, num_open: float) -> float:
        """Return the part of the fleet's time that prefills take at that rate."""
        return self._prefill_seconds * self.estimate_rate(num_open) / self._cluster.num_pooled


def draw_phase(rng: Random, load: str, cluster: ClusterSpec, requests: Sequence[Request], start: float) -> tuple[Phase, float]:
    """Give requests their times. Also return about when the fleet will have served them."""
    capacity = Capacity(cluster, requests, hit_share=rng.choice((0.3, 0.9)))
    num_each = len(requests) / cluster.num_pooled
    max_rate = capacity.estimate_rate(num_each)
    min_seconds = len(requests) / max_rate
    if load == "burst":
        spread = rng.choice((0.0, 0.0, min(1.0, min_seconds / 4)))
        timed = [replace(each, seconds=start + spread * index / len(requests)) for index, each in enumerate(requests)]
        return Phase(load, timed, f"Within {spread:.1f} s"), start + min_seconds
    if load == "closed-loop":
        num_open = rng.choice((0.2, 0.5, 1.0)) * min(2 * capacity.max_open, num_each / 2)
        loop = ClosedLoop(requests[0].number, max(2, round(num_open * cluster.num_pooled)))
        timed = [replace(each, seconds=start, loop=loop) for each in requests]
        rate = capacity.estimate_rate(num_open) * min(1.0, loop.max_open / cluster.num_pooled)
        return Phase(load, timed, f"{loop.max_open} clients"), start + len(requests) / rate
    steady_rate = capacity.estimate_rate(num_each / _MIN_ROUNDS)
    rates = {
        QUIET: min(0.3 * capacity.estimate_rate(1), len(requests) / rng.uniform(20, 120)),
        WARM_UP: min(rng.uniform(0.2, 0.7) * steady_rate, len(requests) / 20),
        "steady": rng.uniform(0.5, 0.95) * steady_rate,
        "overload": rng.uniform(1.1, 2.0) * max_rate,
    }
    timed = spread_arrivals(rng, requests, start, rates[load])
    return Phase(load, timed, f"{rates[load]:.3g} requests/s"), max(timed[-1].seconds, start + min_seconds)


def spread_arrivals(rng: Random, requests: Sequence[Request], start: float, rate: float) -> list[Request]:
    """Return the requests as Poisson arrivals."""
    timed = []
    seconds = start
    for request in requests:
        timed.append(replace(request, seconds=seconds))
        seconds += rng.expovariate(rate)
    return timed
