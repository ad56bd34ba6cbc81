"""Clients that a program drops without closing them."""

import gc
import weakref

import numpy as np

import kvferry
from kvferry.workers.mooncake.store import MooncakeDistributedStore
from tests.workers.conftest import SPEC, wait_until


def is_collected(reference):
    if reference() is not None:
        gc.collect()
    return reference() is None


def test_garbage_collected_mooncake_store_ends_its_session_and_keeps_its_values(open_mooncake):
    reader = open_mooncake()
    store = MooncakeDistributedStore()
    assert store.setup() == 0
    assert store.put("key", b"value") == 0
    client = weakref.ref(store._client)
    arena = store._client._store.attachment.arena
    mapping = weakref.ref(arena._map)  # A count of the process's mappings would include those of other clients.
    del store
    wait_until(lambda: arena.fd < 0)
    wait_until(lambda: is_collected(mapping))
    wait_until(lambda: is_collected(client))
    assert reader.get("key") == b"value"


def test_garbage_collected_client_frees_its_pool_for_the_next_client(start_sidecar):
    path = start_sidecar().path
    kvferry.Client(SPEC, path).put_value("key", b"value")
    assert kvferry.Client(SPEC, path).get_value("key") == b"value"


async def test_async_client_call_completes_even_if_the_caller_keeps_no_reference_to_the_client(start_sidecar):
    path = start_sidecar().path
    await kvferry.AsyncClient(SPEC, path).put_value("key", b"value")
    assert await kvferry.AsyncClient(SPEC, path).get_value("key") == b"value"


def test_client_keeps_serving_published_weights_after_the_caller_drops_its_last_reference(start_sidecar, connect):
    client = kvferry.Client(address=start_sidecar().path)
    handle = client.publish_weights("v", {"a": np.ones(4)})
    publisher = weakref.ref(client)
    del client
    weights = {"a": np.zeros(4)}
    connect().fetch_weights(handle, weights)
    assert weights["a"].all()
    publisher().close()
