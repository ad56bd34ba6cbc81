"""A real scheduler on the default placement, over a pool of vLLM instances named ``i0``, ``i1`` and so on."""

from kvferry.config import Placement
from kvferry.router.fleet.instances import VLLM, Instance, KvFormat
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.plugins import create_policy
from kvferry.router.scheduling.scheduler import Scheduler

ADAPTERS = ("a", "b", "c")


def create_pool(roles, tpot_objective=0.0):
    """Return the scheduler. Each instance serves the model ``m`` and its adapters."""
    kv_format = KvFormat(engine=VLLM)
    instances = [Instance(f"i{n}", role, ("m", *ADAPTERS), kv_format) for n, role in enumerate(roles)]
    registry = Registry()
    registry.set_instances(instances, 0)
    for status in registry.statuses():
        registry.record_probe(status.pair, None, 0)
    return Scheduler(registry, create_policy(Placement.AUTO, tpot_objective=tpot_objective))
