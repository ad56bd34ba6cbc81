"""SGLang's KV events, as the router reads them. tests/sglang/recipes/test_up.py checks them against a real server."""

import pytest

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.router.backends.proxy.kv_events import CacheMirror, resolve_endpoint
from kvferry.router.fleet.engine_cache import EngineCache


@pytest.mark.parametrize("pages", [[[1, 2], [3, 4]], [[[1, 2], [2, 3]], [[3, 4], [4, 5]]]], ids=["tokens", "bigrams"])
async def test_mirrored_blocks_are_scoped_by_cache_salt_and_survive_eviction_from_the_cpu_tier(pages):
    mirror = CacheMirror("inproc://unused", cache := EngineCache())
    mirror.close()
    stored = {"type": "BlockStored", "block_size": 2, "medium": "GPU", "cache_salt": "acme"}
    mirror._apply(stored | {"block_hashes": [-7], "parent_block_hash": None, "token_ids": pages[0]})
    mirror._apply(stored | {"block_hashes": [8], "parent_block_hash": -7, "token_ids": pages[1]})
    mirror._apply({"type": "BlockRemoved", "block_hashes": [8], "medium": "CPU_PINNED"})
    assert [cache.get_namespace(each) for each in hash_blocks(("acme",), [1, 2, 3, 4], 2)] == ["acme"] * 2
    assert not cache.find_slots(hash_blocks((), [1, 2, 3, 4], 2))


@pytest.mark.parametrize(
    ("bound", "url", "expected"),
    [
        ("tcp://*:5557", "http://[::1]:30000", "tcp://[::1]:5557"),
        ("ipc:///run/events", "http://127.0.0.1:30000", "ipc:///run/events"),
        ("ipc:///run/events", "http://192.0.2.1:30000", ""),
        ("inproc://events", "http://127.0.0.1:30000", ""),
    ],
)
def test_publisher_is_reached_on_the_host_of_its_instance(bound, url, expected):
    assert resolve_endpoint(bound, url) == expected


@pytest.mark.parametrize(
    ("bound", "topic", "expected"),
    [
        ("tcp://192.0.2.7:40001", "", "tcp://192.0.2.7:40001"),
        ("tcp://[2001:db8::7]:40001", "", "tcp://[2001:db8::7]:40001"),
        ("tcp://*:5558", "host=192.0.2.7", "tcp://192.0.2.7:5558"),
        ("tcp://*:5558", "192.0.2.7", "tcp://leader:5558"),
        ("tcp://*:5558", "host=$(POD_IP)", "tcp://leader:5558"),
        ("tcp://[::]:5558", "host=127.0.0.1", "tcp://leader:5558"),
        ("ipc:///run/events", "host=192.0.2.7", ""),
    ],
)
def test_publisher_on_another_host_is_reached_at_the_address_that_it_reports(bound, topic, expected):
    assert resolve_endpoint(bound, "http://leader:8000", topic) == expected
