"""LMCache's adapter keeps the chunks of different weights apart. tests/system/interop runs it under real LMCache."""

from contextlib import closing

import pytest

from kvferry.errors import ConfigError
from kvferry.workers.lmcache import KvferryAdapter
from tests.workers.conftest import wait_until

KEYS = ["model@0@chunk"]


def complete(adapter, number):
    [(completed, is_successful, _, results)] = wait_until(adapter.drain_completions)
    assert (completed, is_successful) == (number, True)
    return results


def load(adapter):
    chunk = bytearray(3)
    [is_hit] = complete(adapter, adapter.submit_batch_get(KEYS, [memoryview(chunk)]))
    assert complete(adapter, adapter.submit_batch_exists(KEYS)) == [is_hit]
    return bytes(chunk) if is_hit else None


@pytest.mark.parametrize("options", [{}, {"namespace": "acme"}, {"weight_version": ""}, {"weight_version": None}])
def test_adapter_does_not_start_without_a_weight_version(start_sidecar, options):
    with pytest.raises(ConfigError, match="weight_version"):
        KvferryAdapter(str(start_sidecar().path), **options)


def test_only_equal_weight_versions_share_chunks(start_sidecar):
    address = str(start_sidecar(store_bytes="8MiB").path)
    with (
        closing(KvferryAdapter(address, weight_version=0)) as old,
        closing(KvferryAdapter(address, weight_version="0")) as same,
        closing(KvferryAdapter(address, weight_version="1")) as new,
    ):
        complete(old, old.submit_batch_set(KEYS, [memoryview(b"old")]))
        assert (load(same), load(new)) == (b"old", None)
        complete(new, new.submit_batch_set(KEYS, [memoryview(b"new")]))
        assert (load(same), load(new)) == (b"old", b"new")
        complete(old, old.submit_batch_delete(KEYS))
        assert (load(same), load(new)) == (None, b"new")
