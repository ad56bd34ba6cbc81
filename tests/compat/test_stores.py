"""Checks that the releases' values, shared and striped pools, hybrid tails and pins open whole. Never re-record them."""

import contextlib
import shutil

import numpy as np
import pytest

from kvferry.errors import ConfigError
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, read_records
from kvferry.proto.codec import api
from tests.compat import snapshots, stores
from tests.kvstore.daemon.conftest import POOL
from tests.workers.conftest import wait_until


@pytest.fixture(params=snapshots.list_releases("stores"))
def release(request):
    return request.param


@pytest.fixture
def open_store(tmp_path, release):
    """Return a function that runs a sidecar on a copy of one tier of a recorded store."""
    with contextlib.ExitStack() as stack:

        def open_recorded(name, tier="disk"):
            shutil.copytree(snapshots.RELEASED / release / "stores" / name / tier, tmp_path / tier)
            return stack.enter_context(stores.run_sidecar(tmp_path))

        yield open_recorded


@pytest.fixture
def hybrid(open_store, release):
    """An engine that has opened the hybrid store, and the chain and tail of its hard-pinned, soft-pinned and other prompt."""
    prompts = snapshots.load("hybrid", release)["prompts"]
    with contextlib.closing(stores.HybridEngine(open_store("hybrid"))) as engine:
        engine.worker.wait_for_disk(21)
        yield engine, [[tuple(map(bytes.fromhex, prompt[part])) for part in ("chain", "tail")] for prompt in prompts]


@pytest.mark.parametrize("case", stores.VALUE_CLIENTS)
def test_values_stored_by_earlier_releases_are_readable(open_store, case):
    keys = list(stores.VALUE_SIZES)
    with stores.open_values(open_store(f"values-{case}"), case) as client:
        wait_until(lambda: None not in client.lookup_values(keys))
        assert client.get_values(keys) == [stores.make_bytes(*each) for each in stores.VALUE_SIZES.items()]
        assert client.get_value("deleted") is None


@pytest.mark.parametrize("release", snapshots.list_releases("stores/mooncake"))
def test_each_tenant_can_read_and_remove_what_an_earlier_release_stored_through_the_mooncake_api(open_store):
    sidecar = open_store("mooncake")
    for tenant, sizes in stores.MOONCAKE_SIZES.items():
        with stores.open_mooncake(sidecar, tenant) as store:
            for key, size in sizes.items():
                wait_until(lambda store=store, key=key: store.is_exist(key) == 1)
                assert store.put(key, b"the first put wins") == 0
                assert store.get(key) == stores.make_bytes((tenant, key), size)
            assert store.is_exist("removed") == 0
            assert store.remove_all(force=True) == len(sizes)
            assert store.batch_is_exist(list(sizes)) == [0] * len(sizes)


@pytest.mark.parametrize("release", snapshots.list_releases("disk_indexes.json"))
def test_disk_indexes_of_earlier_releases_decode_to_their_recorded_contents(release):
    assert stores.describe_indexes(snapshots.RELEASED / release) == snapshots.load("disk_indexes", release)


@pytest.mark.parametrize("case", stores.SHARED_SPECS)
@pytest.mark.parametrize(("tier", "num_tokens"), [("disk", len(stores.TOKENS)), ("objects", 32)])
def test_shared_store_pools_of_earlier_releases_are_readable(open_store, case, tier, num_tokens):
    sidecar = open_store(case, tier)
    with contextlib.ExitStack() as stack:
        for rank in reversed(range(stores.SHARED_SPECS[case].tp_size)):
            client = stack.enter_context(stores.open_rank(sidecar, case, rank))
            wait_until(lambda client=client: client.lookup(stores.TOKENS) == num_tokens)
            assert np.array_equal(client.get(stores.TOKENS), stores.make_rank_kv(case, rank)[:, :, :num_tokens])


@pytest.mark.parametrize(("name", "counts"), [("mla-tp2", [12, 3]), ("gqa-tp4", [12, 3, 12, 3]), ("hybrid", [12, 9])])
def test_store_fixtures_of_earlier_releases_have_the_expected_records_in_each_disk_directory(release, name, counts):
    indexes = sorted((snapshots.RELEASED / release / "stores" / name).glob("disk/*/index"))
    assert [len(list(read_records(path.read_bytes()[DESCRIPTION_BYTES:]))) for path in indexes] == counts


def test_hybrid_model_prefixes_and_states_stored_by_earlier_releases_still_hit(hybrid):
    engine, prompts = hybrid
    wait_until(lambda: [engine.count_hits(keys) for prompt in prompts for keys in prompt] == [4, 3] * 3)
    assert engine.worker.status().disk.damaged == 0


def test_evicting_a_hybrid_models_prefix_also_evicts_its_window_and_state_blocks(hybrid):
    engine, (*_, (chain, tail)) = hybrid
    assert engine.worker.sidecar.call(api.EVICT_PROMPT, chain[-1].hex(), POOL) == 7
    assert engine.worker.probe(chain + tail) == [False] * 7


def test_blocks_pinned_by_earlier_releases_are_still_pinned(hybrid, release):
    engine, ((chain, tail), *_) = hybrid
    prefixes = snapshots.load("hybrid", release)["prefixes"]
    assert sorted(str(pin) for _, pin in prefixes.values()) == ["None", "hard", "soft"]
    wait_until(lambda: engine.list_prefixes() == prefixes)
    wait_until(lambda: [engine.worker.count_in_memory(keys) for keys in (chain, tail)] == [4, 3])
    with pytest.raises(ConfigError, match="no blocks were evicted"):
        engine.worker.sidecar.call(api.EVICT_PROMPT, chain[-1].hex(), POOL)
