"""Released callers pass a whole ``Cluster`` or pool to code that now takes only some of its attributes."""

# ruff: noqa: F811 - pytest passes the imported fixtures as arguments
import inspect
import math
from importlib import import_module

import pytest

from kvferry._released.aliases import _CLUSTER_POSITIONS, _POOL_POSITIONS
from kvferry.clock import ManualClock
from kvferry.common.metrics import Metrics
from kvferry.config import RouterConfig
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto.codec.channels import Channels
from kvferry.router.api.exchange import Admission
from kvferry.router.fleet.cluster import Cluster
from tests.kvstore.daemon.small_node import node  # noqa: F401 - a fixture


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


def find_required_parts(positions):
    required = set()
    for module, names in positions.items():
        for name in names:
            target = getattr(import_module(module), name)
            function = inspect.unwrap(target.__init__ if inspect.isclass(target) else target)
            required |= set(inspect.getfullargspec(function).kwonlyargs) - set(function.__kwdefaults__ or ())
    return required


async def test_cluster_has_every_part_that_replaced_it(cluster):
    assert find_required_parts(_CLUSTER_POSITIONS) - set(dir(cluster)) == {"is_predictive"}  # Released callers pass this one.


async def test_pool_has_every_part_that_replaced_it(node):
    assert find_required_parts(_POOL_POSITIONS) <= set(dir(node))
