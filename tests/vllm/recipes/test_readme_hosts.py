"""The README's lines on real vLLM, with the router and each engine in a network namespace of its own."""

import json
import os
import re

import pytest

from tests.support.readme_fleets import ReadmeFleet
from tests.support.sites import Site
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import ENVIRONMENT
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.readme import read_handoff_recipe

pytestmark = [
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
    pytest.mark.skipif(os.getuid() != 0, reason="needs root for namespaces"),
]

FLAGS = (
    *("--dtype=float32", "--enforce-eager", "--max-model-len=1024", "--max-num-seqs=8", "--max-num-batched-tokens=256"),
    *("--block-size=32", "--num-gpu-blocks-override=256", "--served-model-name=tiny", "--port=8080"),
)


def test_engines_join_with_the_token_share_their_stores_and_pass_the_verify_command(tmp_path):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    with Site(tmp_path) as site:
        fleet = ReadmeFleet(site)
        transfer = json.dumps(read_handoff_recipe(fleet.directory, "kv_both", store_bytes="16MiB"))
        for name in ("first", "second"):
            host = site.add_host(name)
            variables = {"KVFERRY_TOKEN": fleet.token, "VLLM_HOST_IP": host.ip}
            command = (PYTHON, "-m", "tests.vllm.support.launchers.forking", "serve", model, *FLAGS)
            host.start(*command, f"--kv-transfer-config={transfer}", env=os.environ | ENVIRONMENT | variables)
        site.wait_for(lambda: fleet.head.log.read_text().count("instance is ready") == 2, 900)
        fleet.restart_router()
        site.wait_for(lambda: fleet.list_states() == ["ready", "ready"])
        assert fleet.head.post("/v1/completions", model="tiny", prompt=[5] * 200, max_tokens=4)["choices"]
        output = fleet.run_command("verify", "--skip=speed,load")
        print(output)
        assert output.splitlines()[-1].startswith("Passed")
        for check in ("hand-off", "peer"):
            assert re.search(rf"right +{check}", output)
