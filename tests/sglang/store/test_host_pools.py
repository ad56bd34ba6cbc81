"""Stores SGLang's own host pools as bytes, across parallel sizes and releases. Most of those models do not run on a CPU."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sglang.support.servers import CPU_ENVIRONMENT, PYTHON
from tests.support import released


@pytest.mark.sglang_ci
def test_every_sglang_host_pool_type_loads_its_stored_pages_including_those_of_earlier_releases(tmp_path):
    for commit in released.COMMITS[1:]:
        released.check_out(tmp_path / commit, commit)
    # The process numbers its ports from the start again, so it needs a network namespace without the other tests' servers.
    command = [Path(__file__).parents[1] / "run", PYTHON, "-m", "tests.sglang.store.host_stores", tmp_path, sys.executable]
    env = os.environ | CPU_ENVIRONMENT
    process = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr[-5000:]
    results = json.loads(process.stdout.splitlines()[-1])
    assert not results["errors"], "\n".join(f"{name}: {error}" for name, error in results["errors"].items())
    assert results["known"] == results["defined"]
    stored = {name for pools in results["stored"].values() for name in pools}
    assert stored >= {"kv", "swa", "mamba", "indexer", "draft", "deepseek_v4_c4", "deepseek_v4_c128", "deepseek_v4_c4_state"}
