"""LMCache's storage manager, configured by its own flags, keeps chunks in a sidecar."""

import json
import warnings
from contextlib import ExitStack

import pytest
import torch

from tests.workers.conftest import wait_until

with warnings.catch_warnings(action="ignore"):
    from lmcache.v1.distributed import config
    from lmcache.v1.distributed.api import GroupedObjectKeys, MemoryLayoutDesc, ObjectKey, PrefetchTaskSpec
    from lmcache.v1.distributed.storage_manager import StorageManager

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

SHAPE = torch.Size([2, 4, 256, 64])  # 256 KiB, which takes two blocks
LAYOUT = MemoryLayoutDesc([SHAPE], [torch.bfloat16])


def list_keys(*numbers, salt=""):
    return [ObjectKey(number.to_bytes(8, "big"), "model", 0, cache_salt=salt) for number in numbers]


def compute(key):
    return torch.randn(SHAPE, generator=torch.Generator().manual_seed(int.from_bytes(key.chunk_hash))).bfloat16()


class Cache:
    """One LMCache server's storage."""

    def __init__(self, sidecar, weight_version="step-1"):
        adapter = {"type": "native_plugin", "module_path": "kvferry.workers.lmcache", "class_name": "KvferryAdapter"}
        adapter["adapter_params"] = {"socket_dir": str(sidecar.path), "weight_version": weight_version}
        flags = ["--l1-size-gb=0.02", "--no-l1-use-lazy", "--eviction-policy=LRU", f"--l2-adapter={json.dumps(adapter)}"]
        settings = config.parse_args(flags)
        settings.l1_manager_config.memory_config.shm_name = ""  # The default is one name for the whole process.
        self.manager = StorageManager(settings)
        ((_, self.adapter),) = self.manager.l2_adapters()

    def store(self, keys):
        """Write chunks, and wait until LMCache has passed them on and dropped its own copies."""
        expected = self.adapter.get_usage().total_bytes_used + len(keys) * SHAPE.numel() * 2
        for key, chunk in self.manager.reserve_write(keys, LAYOUT).items():
            chunk.tensor.copy_(compute(key))
        self.manager.finish_write(keys)
        wait_until(lambda: self.adapter.get_usage().total_bytes_used == expected)
        wait_until(lambda: self.manager.delete_l1_keys(keys)[1] == 0)

    def load(self, keys, layout=LAYOUT):
        """Check the prefix of ``keys`` that LMCache loads from the adapter, and return its length."""
        handle = self.manager.submit_prefetch_task(PrefetchTaskSpec([GroupedObjectKeys(keys, 0, layout)]))
        assert self.manager.wait_prefetch_status(handle, 60)
        hits = keys[: self.manager.query_prefetch_status(handle).l2_hit_count]
        if hits:
            with self.manager.read_prefetched_results(hits) as chunks:
                assert all(torch.equal(chunk.tensor, compute(key)) for key, chunk in zip(hits, chunks, strict=True))
            self.manager.finish_read_prefetched(hits)
            self.manager.delete_l1_keys(hits)
        return len(hits)


@pytest.fixture
def sidecar(start_sidecar):
    return start_sidecar(store_bytes="8MiB")


@pytest.fixture
def start_cache(sidecar):
    with ExitStack() as stack:

        def start(**options):
            cache = Cache(sidecar, **options)
            stack.callback(cache.manager.close)
            return cache

        yield start


def test_new_server_loads_what_a_closed_one_stored(sidecar, start_cache):
    first = Cache(sidecar)
    first.store(list_keys(1, 2, 3))
    first.manager.close()
    second = start_cache()
    assert second.load(list_keys(1, 2, 3, 4)) == 3
    assert second.load(list_keys(1, 2, 3, salt="tenant")) == 0
    assert start_cache(weight_version="step-2").load(list_keys(1, 2, 3)) == 0


def test_delete_is_visible_to_another_lmcache_server_on_the_same_sidecar(start_cache):
    first = start_cache()
    second = start_cache()
    first.store(list_keys(1, 2, 3))
    first.adapter.delete(list_keys(2))
    assert (second.load(list_keys(1, 2, 3)), second.load(list_keys(3))) == (1, 1)
    assert first.adapter.get_usage().total_bytes_used == 2 * SHAPE.numel() * 2


@pytest.mark.parametrize("num_tokens", [128, 512])
def test_loading_a_chunk_with_a_different_token_count_than_was_stored_is_a_miss(start_cache, num_tokens):
    cache = start_cache()
    cache.store(list_keys(1))
    assert cache.load(list_keys(1), MemoryLayoutDesc([torch.Size([2, 4, num_tokens, 64])], [torch.bfloat16])) == 0


def test_lost_sidecar_is_a_miss_until_it_returns(sidecar, start_cache):
    cache = start_cache()
    cache.store(list_keys(1))
    sidecar.stop()
    assert cache.load(list_keys(1)) == 0
    sidecar.start()
    start_cache().store(list_keys(2))
    wait_until(lambda: cache.load(list_keys(2)))
