"""Clients of the latest release use a current sidecar's store, and current clients use that release's."""

import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

from kvferry.workers.mooncake.client import MooncakeClient
from kvferry.workers.mooncake.store import MooncakeDistributedStore
from tests.support import released
from tests.support.daemons import ROOT

pytestmark = pytest.mark.slow

# It runs one rank of a shared pool, and a client of values, through the supported API only.
CLIENT = """
import sys, numpy as np, kvferry

address, rank = sys.argv[1], int(sys.argv[2])
spec = kvferry.KVSpec("m", layers=2, heads=1, head_dim=8, dtype="float32", block_tokens=4, latent=True, tp_rank=rank, tp_size=2)
kv, tokens = np.random.default_rng(0).random((2, 2, 1, 12, 1, 8), np.float32), [range(12), range(1, 13)]
with kvferry.Client(spec, address, ranks_per_sidecar=2) as client, kvferry.Client(None, address, local_rank=2) as values:
    client.put(tokens[rank], kv[rank])
    values.put_value(f"rank {rank}", kv[rank].tobytes())
    print("stored", flush=True)
    input()
    assert client.shares_store()
    assert np.array_equal(client.get(tokens[1 - rank]), kv[1 - rank])
    assert values.get_value(f"rank {1 - rank}") == kv[1 - rank].tobytes()
    for size in (70_000, 10):
        values.put_values(["a", "b"], [bytes([rank]) * size, b"b"])
        assert values.get_values(["b", "absent", "a", "b"]) == [b"b", None, bytes([rank]) * size, b"b"]
    assert values.delete_values(["b", "absent"]) == [True, False]
"""


@pytest.mark.parametrize("sidecar", ["released", "current"])
@pytest.mark.parametrize("commit", released.mark_for_ci(released.COMMITS[2:]))
def test_clients_of_an_earlier_and_the_current_release_share_a_pool(tmp_path, sidecar, commit):
    versions = {"released": released.check_out(tmp_path / "old", commit), "current": ()}
    with ExitStack() as stack:

        def start(version, *arguments, **pipes):
            process = stack.enter_context(subprocess.Popen([*versions[version], sys.executable, *arguments], cwd=ROOT, **pipes))
            stack.callback(process.kill)
            return process

        start(sidecar, "-m", "kvferry.cli", "daemon", f"--socket-dir={tmp_path}/s", "--pool-bytes=4KiB", "--store-bytes=1MiB")
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        clients = [start(version, "-c", CLIENT, tmp_path / "s", str(rank), **pipes) for rank, version in enumerate(versions)]
        assert [client.stdout.readline() for client in clients] == ["stored\n"] * 2
        for client in clients:
            client.communicate("\n")
            assert client.returncode == 0


@pytest.mark.parametrize("commit", released.mark_for_ci(released.COMMITS[-2:]))
def test_mooncake_api_works_with_a_sidecar_of_an_earlier_release(tmp_path, commit, monkeypatch):
    flags = f"--socket-dir={tmp_path}/s", "--pool-bytes=4KiB", "--store-bytes=4MiB"
    command = [*released.check_out(tmp_path / "old", commit), sys.executable, "-m", "kvferry.cli", "daemon", *flags]
    monkeypatch.setenv("KVFERRY_SOCKET_DIR", f"{tmp_path}/s")
    monkeypatch.setenv("KVFERRY_MOONCAKE_NAMESPACE", "model")
    with ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(command, cwd=ROOT)).kill)
        store = stack.enter_context(closing(MooncakeDistributedStore()))
        assert store.setup() == 0
        large = bytes(range(256)) * 600
        assert [store.put("a", b"first"), store.put("b", large), store.put("a", b"second")] == [0, 0, 0]
        assert store.batch_is_exist(["a", "absent", "b", "a"]) == [1, 0, 1, 1]
        assert store.get_batch(["b", "absent", "a"]) == [large, b"", b"first"]
        assert (store.remove("a", force=True), store.is_exist("a"), store.get_size("b")) == (0, 0, len(large))


@pytest.mark.extended
@pytest.mark.parametrize("commit", released.COMMITS[3:])
def test_value_stored_during_a_version_rollback_is_not_deleted_by_an_earlier_remove_all(tmp_path, commit):
    @contextmanager
    def serve(*version):
        folders = f"--socket-dir={tmp_path}/s", f"--disk-dir={tmp_path}/disk"
        sizes = "--pool-bytes=4KiB", "--store-bytes=1MiB", "--disk-bytes=4MiB"
        with subprocess.Popen([*version, sys.executable, "-m", "kvferry.cli", "daemon", *folders, *sizes], cwd=ROOT) as sidecar:
            try:
                with MooncakeClient(f"{tmp_path}/s", "default", timeout=120.0) as client:
                    yield client
            finally:
                sidecar.terminate()

    value = bytes(range(256)) * 600
    with serve() as client:
        client.put_values(["removed", "stored again"], [b"old", b"old"])
        client.clear(keeps_leased=False)
    with serve(*released.check_out(tmp_path / "old", commit)) as client:
        client.put_value("stored again", value)
    with serve() as client:
        assert client.get_values(["removed", "stored again"]) == [None, value]
