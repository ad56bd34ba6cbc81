"""Released callers pass a whole ``Cluster`` to code that now takes only some of its attributes."""

import inspect
import math
from importlib import import_module

import pytest

from kvferry._released.aliases import _CLUSTER_POSITIONS
from kvferry.clock import ManualClock
from kvferry.common.metrics import Metrics
from kvferry.config import RouterConfig
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto.codec.channels import Channels
from kvferry.router.api.exchange import Admission
from kvferry.router.fleet.cluster import Cluster


@pytest.fixture
async def cluster():
    clock = ManualClock()
    return Cluster(EmbeddedDirectory(clock), Channels(clock, math.inf), clock, Metrics())


async def test_cluster_is_accepted_by_position_and_by_keyword(cluster):
    config = RouterConfig()
    for admission in (Admission(config, cluster), Admission(config=config, cluster=cluster)):
        assert admission.cluster is cluster
        assert admission.gate is cluster.gate
    with pytest.raises(TypeError, match="cluster"):
        Admission(config)


async def test_cluster_has_every_part_that_replaced_it(cluster):
    required = set()
    for module, names in _CLUSTER_POSITIONS.items():
        for name in names:
            target = getattr(import_module(module), name)
            function = inspect.unwrap(target.__init__ if inspect.isclass(target) else target)
            required |= set(inspect.getfullargspec(function).kwonlyargs) - set(function.__kwdefaults__ or ())
    assert required - set(dir(cluster)) == {"is_predictive"}  # Released callers pass this one.
