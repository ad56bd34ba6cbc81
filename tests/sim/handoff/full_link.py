"""Hand-offs that compete for a full link: the plans, the link, and the checks of the order in which they end."""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from dataclasses import replace
from random import Random

from tests.sim.data_net import SimLink, Violation
from tests.sim.handoff.plan import EngineSpec, Plan, Prompt

_TOKENS_PER_SECOND = 300
# The parts in flight and a probe of the link's capacity, which weigh much in so short a run.
_SLACK_SECONDS = 0.3
_MAX_MEAN_RATIO = 1.15
_MAX_STARVED_SECONDS = 2.0
# A sender with several receivers has a queue of its own, in which a part may wait again after its receiver has requested it.
_SENDER_GRACE_SECONDS = 1.0
_SLOW_SHARE = 0.1
_BURST = 8
_WARM_UP_SECONDS = 0.3
_send_now = SimLink._send


def draw_full_link_plan(seed):
    """One engine's link limits all hand-offs. They are a burst, a stream that overtakes a long one, or have a slow peer."""
    random = Random(f"full link {seed}")
    workload = random.choice(("burst", "burst", "stream", "slow peer"))
    uses_client = random.random() < 0.3
    num_peers = random.choice((2, 3) if workload == "slow peer" else (1, 2, 3))
    tp_size = random.choice((1, 1, 1, 2))
    slots = (16, 32, 64) if uses_client else (0, 0, 16, 32, 64)
    engines = tuple(
        EngineSpec(f"engine{n}", tp_size, 4, random.choice(slots), 1024, 0.002, host=f"host{n}", pause_seconds=0.005)
        for n in range(1 + num_peers)
    )
    is_sender = random.random() < 0.5
    pairs = tuple((0, peer) if is_sender else (peer, 0) for peer in range(1, len(engines)))
    if workload == "burst":
        prompts = [Prompt(random.random() * 0.2, random.choice((48, 80, 112)), random.choice(pairs)) for _ in range(_BURST)]
        prompts.append(Prompt(0.5 + random.random() / 2, 4, random.choice(pairs)))
    elif workload == "stream":
        prompts = [Prompt(0.0, 160, pairs[0])]
        prompts += [Prompt(0.1 + 0.12 * n, 64, random.choice(pairs)) for n in range(12)]
    else:
        prompts = [Prompt(0.0, 80, pairs[0])]
        prompts += [Prompt(0.1, 120, random.choice(pairs[1:])) for _ in range(4)]
    warm_ups = [Prompt(0.0, 4, pair) for pair in pairs]  # A peer's first hand-off in place is not split.
    prompts = [replace(each, arrival=_WARM_UP_SECONDS + each.arrival) for each in prompts] + warm_ups
    return Plan(
        seed,
        engines,
        pairs,
        uses_client,
        num_requests=len(prompts),
        early=random.choice((0.0, 1.0)),
        cached=0.0,
        part_bytes=384 // tp_size,
        prompts=tuple(prompts),
        slow_engine=1 if workload == "slow peer" else None,
    )


def find_best_ends(jobs):
    """Return when each job of (arrival, seconds) ends if the one with the least time left always runs, which is optimal."""
    left = {index: seconds for index, (_, seconds) in enumerate(jobs)}
    ends = {}
    now = 0.0
    while left:
        next_arrival = min((arrival for arrival, _ in jobs if arrival > now), default=math.inf)
        running = min((index for index in left if jobs[index][0] <= now), key=left.get, default=None)
        if running is not None and now + left[running] <= next_arrival:
            now += left.pop(running)
            ends[running] = now
            continue
        if running is not None:
            left[running] -= next_arrival - now
        now = next_arrival
    return [ends[index] for index in range(len(jobs))]


class FullLink:
    """The NICs of the first engine's ranks. Connections share a NIC equally, and so do the writes of a connection."""

    def __init__(self, world):
        self.mean_ratio = 0.0
        self.utilization = 0.0
        self._world = world
        self._plan = plan = world.plan
        layout = plan.make_layout(plan.engines[0], 0)
        self._rate = _TOKENS_PER_SECOND * layout.block_bytes / layout.block_tokens
        self._left = {}
        self._rates = {}
        self._updated_at = 0.0
        self._version = 0
        self._ready_at = {}
        self._deliveries = defaultdict(list)  # by request and rank
        self._reported_seconds = Counter()

    def send(self, write):
        self._left[write] = write.nbytes
        self._update(self._version)

    def note_ready(self, number):
        """Record that one more condition for a hand-off holds: its prefill or its decode request has been submitted."""
        self._ready_at[number] = self._world.loop.time()

    def note_reports(self, reports):
        for report in reports:
            rank = int(report.target.node.partition(".")[2])
            self._reported_seconds[_read_number(report.request), rank] += report.queue_seconds + report.transfer_seconds

    def check(self):
        plan = self._plan
        numbers = [number for number, prompt in enumerate(plan.prompts) if prompt.arrival and plan.slow_engine not in prompt.pair]
        jobs = [(self._ready_at[number], plan.prompts[number].num_tokens / _TOKENS_PER_SECOND) for number in numbers]
        ranks = range(plan.engines[0].tp_size)
        ends = [max(self._deliveries[number, rank][-1] for rank in ranks) for number in numbers]
        best_ends = find_best_ends(jobs)
        start = min(arrival for arrival, _ in jobs)
        utilization = (max(best_ends) - start) / (max(ends) - start)
        self.utilization = utilization
        if plan.slow_engine is not None:
            if utilization < 0.5:  # It takes a tenth of the link, and a few parts pass until it is known to be slow.
                Violation(f"a slow peer holds up the others, which fill {utilization:.0%} of the link")
            return
        if utilization < 0.9:
            Violation(f"hand-offs fill only {utilization:.0%} of the link")
        self._check_order(jobs, ends, best_ends)
        self._check_starvation(numbers)
        self._check_reports()

    def _check_order(self, jobs, ends, best_ends):
        arrivals = sum(arrival for arrival, _ in jobs)
        mean = (sum(ends) - arrivals) / len(jobs)
        best = (sum(best_ends) - arrivals) / len(jobs)
        self.mean_ratio = mean / best
        is_burst = len(jobs) == _BURST + 1  # In a stream, the oldest hand-off's share delays all others.
        if is_burst and mean > _MAX_MEAN_RATIO * best + _SLACK_SECONDS:
            Violation(f"out of order: the mean completion time is {mean:.2f} s instead of {best:.2f} s")
        for (arrival, seconds), end in zip(jobs, ends, strict=True):
            if seconds < _SLACK_SECONDS / 10 and end - arrival > 1.5 * _SLACK_SECONDS:
                Violation(f"out of order: a short hand-off took {end - arrival:.2f} s")

    def _check_starvation(self, numbers):
        first, second, *_ = sorted(numbers, key=self._ready_at.get)
        if self._ready_at[second] - self._ready_at[first] < 0.04:  # The ranks may have seen them in the other order.
            return
        num_receivers = len({receiver for _, receiver in self._plan.pairs})
        max_seconds = _MAX_STARVED_SECONDS + (_SENDER_GRACE_SECONDS if num_receivers > 1 else 0.0)
        previous = self._ready_at[first]
        for time in self._deliveries[first, 0]:
            if time - previous > max_seconds:
                Violation(f"the oldest hand-off starves for {time - previous:.2f} s")
            previous = time

    def _check_reports(self):
        for (number, rank), times in self._deliveries.items():
            seconds = times[-1] - self._ready_at[number]
            reported = self._reported_seconds[number, rank]
            if abs(reported - seconds) > _SLACK_SECONDS:
                Violation(f"r{number} took {seconds:.2f} s, but reports {reported:.2f} s")

    def _update(self, version):
        if version != self._version:
            return
        now = self._world.loop.time()
        for write, rate in self._rates.items():
            self._left[write] -= rate * (now - self._updated_at)
            if self._left[write] < 1e-3:
                del self._left[write]
                target = write.link.target
                self._deliveries[_read_number(target.requests[write.batch.scope]), target.rank.info.rank].append(now)
                _send_now(write.link, write)
        self._updated_at = now
        self._version += 1
        self._rates = self._share()
        if self._left:
            seconds = min(self._left[write] / rate for write, rate in self._rates.items())
            self._world.control.at(now + seconds, None, self._update, self._version)

    def _share(self):
        num_writes = Counter(write.link for write in self._left)
        num_links = Counter(link.target.rank.info.rank for link in num_writes)
        unused = dict.fromkeys(num_links, self._rate)
        rates = {}
        for link in sorted(num_writes, key=self._find_limit):
            nic = link.target.rank.info.rank
            rates[link] = min(self._find_limit(link), unused[nic] / num_links[nic])
            unused[nic] -= rates[link]
            num_links[nic] -= 1
        return {write: rates[write.link] / num_writes[write.link] for write in self._left}

    def _find_limit(self, link):
        is_slow = f"engine{self._plan.slow_engine}" in (link.source.rank.spec.name, link.target.rank.spec.name)
        return self._rate * (_SLOW_SHARE if is_slow else 1)


def _read_number(request):
    return int(re.match(r"r(\d+)", request)[1])
