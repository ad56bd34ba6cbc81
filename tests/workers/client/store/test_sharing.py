"""Ranks that hold the same heads share one store pool."""

from dataclasses import replace

import numpy as np
import pytest

import kvferry
from kvferry import errors
from tests.workers.conftest import SPEC, random_kv, wait_until

TOKENS = range(12)
KV = random_kv(12)[:, :, :, :2]  # two heads
LATENT = KV[:, :1, :, :1]


def latent(rank):
    return replace(SPEC, latent=True, heads=1, tp_rank=rank, tp_size=2)


def list_pools(socket_dir):
    return sorted(path.name for path in socket_dir.glob("store*"))


def test_kv_head_replicated_on_several_tp_ranks_is_stored_once(connect, start_sidecar):
    sidecar = start_sidecar()
    ranks = [connect(replace(SPEC, heads=2, tp_rank=rank, tp_size=4), sidecar, ranks_per_sidecar=4) for rank in range(4)]
    ranks[1].put(TOKENS, KV[:, :, :, :1])
    for client in ranks[2:]:
        client.put(TOKENS, KV[:, :, :, 1:])
    for rank, client in enumerate(ranks):
        assert client.shares_store()
        assert np.array_equal(client.get(TOKENS)[:, :, :, 0], KV[:, :, :, rank // 2])
    assert list_pools(sidecar.path) == ["store0", "store2"]
    for pool in list_pools(sidecar.path):
        counts = sidecar.status(pool).pool
        assert (counts.cached + counts.leased, counts.free + counts.leased) == (3, (2 << 20) // ranks[0].spec.layout.block_bytes)


def test_ranks_rejoin_a_restarted_sidecar(connect, start_sidecar):
    sidecar = start_sidecar()
    ranks = [connect(latent(rank), sidecar, ranks_per_sidecar=2) for rank in range(2)]
    assert [client.lookup(TOKENS) for client in ranks] == [0, 0]
    sidecar.stop()
    wait_until(lambda: not any(client._store.attachment for client in ranks))
    with pytest.raises(errors.PeerUnavailableError):
        ranks[0].lookup(TOKENS)
    sidecar.start()
    wait_until(lambda: all(client._store.attachment for client in ranks))
    ranks[1].put(TOKENS, LATENT)
    ranks[1].close()
    assert np.array_equal(ranks[0].get(TOKENS), LATENT)


@pytest.mark.parametrize("writer", [0, 1])
def test_ranks_that_start_sharing_a_pool_can_read_what_one_of_them_stored_on_disk_before(
    connect, start_sidecar, tmp_path, writer
):
    sidecar = start_sidecar(disk_dir=tmp_path / "disk", disk_bytes="1MiB")
    with connect(latent(writer), sidecar) as alone:
        alone.put(TOKENS, LATENT)
        wait_until(lambda: (disk := sidecar.status(f"store{writer}").disk) and disk.written == 3)
    sidecar.stop()
    sidecar.start()
    assert np.array_equal(connect(latent(1 - writer), sidecar, ranks_per_sidecar=2).get(TOKENS), LATENT)


@pytest.mark.parametrize("options", [{"ranks_per_sidecar": 3}, {"ranks_per_sidecar": 2, "local_rank": 0}])
def test_client_refuses_inconsistent_rank_options(options):
    with pytest.raises(errors.InvalidRequestError, match="rank"):
        kvferry.Client(latent(1), "unused", **options)
