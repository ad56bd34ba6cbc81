"""Clients that a program drops without closing them."""

import gc
import weakref
from pathlib import Path

import numpy as np

import kvferry
from kvferry.workers.mooncake.store import MooncakeDistributedStore
from tests.client.conftest import SPEC, wait_until


def count_arena_mappings():
    """Count the mappings that are still in use. The kernel may list one in several parts, of which the first has offset 0."""
    gc.collect()
    lines = Path("/proc/self/maps").read_text().splitlines()
    return sum("kvferry-arena" in line and int(line.split()[2], 16) == 0 for line in lines)


def test_dropped_mooncake_store_ends_its_session_and_leaves_its_values(open_mooncake):
    reader = open_mooncake()
    store = MooncakeDistributedStore()
    assert store.setup() == 0
    assert store.put("key", b"value") == 0
    client = weakref.ref(store._client)
    num_mappings = count_arena_mappings()
    del store
    wait_until(lambda: count_arena_mappings() < num_mappings and client() is None)
    assert reader.get("key") == b"value"


def test_dropped_client_frees_its_pool_for_the_next(start_sidecar):
    path = start_sidecar().path
    kvferry.Client(SPEC, path).put_value("key", b"value")
    assert kvferry.Client(SPEC, path).get_value("key") == b"value"


async def test_dropped_async_client_finishes_its_call_first(start_sidecar):
    path = start_sidecar().path
    await kvferry.AsyncClient(SPEC, path).put_value("key", b"value")
    assert await kvferry.AsyncClient(SPEC, path).get_value("key") == b"value"


def test_dropped_client_goes_on_serving_its_weights(start_sidecar, connect):
    client = kvferry.Client(address=start_sidecar().path)
    handle = client.publish_weights("v", {"a": np.ones(4)})
    publisher = weakref.ref(client)
    del client
    weights = {"a": np.zeros(4)}
    connect().fetch_weights(handle, weights)
    assert weights["a"].all()
    publisher().close()
