"""Hands off and sketches every kind of state that SGLang's pools register. Most of those models do not run on a CPU."""

import json
import os
import subprocess

import pytest

from tests.sglang.support.servers import CPU_ENVIRONMENT, PRELOADED, Servers

ONLY_ON_NPUS = {"dsv4_c128"}
RESHARDED_SECTIONS = {f"{name}, resharded" for name in ("gated delta net", "Kimi delta attention", "QSA")}


@pytest.mark.sglang_ci
def test_every_sglang_state_type_is_handed_off_without_changing_other_memory(tmp_path):
    with Servers(tmp_path, None) as servers:
        sidecars = [servers.start_sidecar(name, "--pool-bytes=1MiB", "--grow-pool") for name in ("prefill", "decode")]
        command = [PRELOADED, "-m", "tests.sglang.cache.state_handoffs", *(each.socket_dir for each in sidecars)]
        environment = os.environ | CPU_ENVIRONMENT | {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr[-5000:]
    results = json.loads(process.stdout.splitlines()[-1])
    assert not results["errors"], "\n".join(f"{name}: {error}" for name, error in results["errors"].items())
    for option in "--enable-kv-cache-sharding", "--enable-dsa-cache-layer-split", "--cp-kv-layout", "--dcp-size":
        assert option in results["refused"]
    assert {name for name, is_direct in results["direct"].items() if not is_direct} == RESHARDED_SECTIONS
    assert results["known"] == results["defined"]
    assert set(results["defined"]) - {kind for kinds in results["sent"].values() for kind in kinds} == ONLY_ON_NPUS
