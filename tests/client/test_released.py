"""Clients of the latest release use a current sidecar's store, and current clients use that release's."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests import released
from tests.integration.daemons import ROOT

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
"""


@pytest.mark.parametrize("sidecar", ["released", "current"])
@pytest.mark.parametrize("commit", released.COMMITS[2:])
def test_released_and_current_clients_share_a_pool(tmp_path, sidecar, commit):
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
