"""A real scheduler over instances with modelled prefill and transfer times."""

from collections import Counter
from random import Random
from types import SimpleNamespace

from kvferry.router.fleet.instances import VLLM, Instance, KvFormat
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.least_cost import LeastCost
from kvferry.router.scheduling.least_load import LeastLoad
from kvferry.router.scheduling.plugins import GuardedPolicy
from kvferry.router.scheduling.policy import Choice, Demand, Failures
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

KV_BYTES = 300_000
BANDWIDTH = 10e9
STEP = 0.02


def time_prefill(num_tokens, num_cached=0):
    return 0.01 + 1e-4 * (num_tokens - num_cached) + 4e-9 * (num_tokens**2 - num_cached**2) / 2


class Fleet:
    """Instances whose names give their role and their rack, as in ``p1``."""

    def __init__(self, names, policy=None):
        self.registry = Registry()
        self.now = 0.0
        self.rng = Random(0)
        self.scheduler = Scheduler(self.registry, policy or LeastCost())
        roles = {"p": Role.PREFILL, "d": Role.DECODE}
        self.instances = {
            name: Instance(name, roles[name[0]], ("m",), KvFormat(engine=VLLM), rack=name[1:]) for name in names.split()
        }
        self.registry.set_instances(list(self.instances.values()), 0)
        for status in self.registry.statuses():
            self.registry.record_probe(status.pair, None, 0)

    def place(self, num_tokens=8000, failures=None, **fields):
        demand = Demand("m", engine=VLLM, prompt_tokens=num_tokens, **fields)
        return self.scheduler.place(demand, failures or Failures(), self.now, self.rng)

    def choose(self, **fields):
        flight = self.place(**fields)
        flight.finish(self.now)
        return flight

    def count_choices(self, **fields):
        return Counter("-".join(self.choose(**fields).pair.key) for _ in range(40))

    def train(self, get_bandwidth=lambda *_: BANDWIDTH, **fields):
        """Serve uncached requests on random pairs, one at a time, without telling the scheduler their lengths."""
        policy = self.scheduler.policy
        pick = self.rng.choice
        self.scheduler.policy = guard(lambda each: Choice(pick(each.prefills), pick(each.decodes)))
        for _ in range(32):
            length = self.rng.randrange(1000, 12_000)
            flight = self.place(0, prompt_bytes=3 * length, **fields)
            prefilled = self.now + time_prefill(length)
            wire = length * KV_BYTES / get_bandwidth(*flight.pair.key)
            flight.prefill_done(prefilled, length, 0)
            flight.first_token(first := prefilled + wire + STEP)
            flight.transfer_done(first, length, length * KV_BYTES, wire, wire)
            self.now = first + 49 * STEP
            flight.finish(self.now, 50)
        self.scheduler.policy = policy
        return self


def guard(choose, **methods):
    return GuardedPolicy("test", SimpleNamespace(choose=lambda _, candidates, *__: choose(candidates), **methods), LeastLoad())
