"""The README's lines on real vLLM, with the router and each engine in a network namespace of its own."""

import json
import os
import re
from functools import partial

import pytest

from tests.support.readme_fleets import ReadmeFleet, serves_request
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


@pytest.mark.parametrize("has_redis", [False, True], ids=["one router", "two routers on Redis"])
def test_engines_join_with_the_token_outlast_their_routers_and_certificates_and_are_updated(tmp_path, has_redis):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    with Site(tmp_path) as site:
        fleet = ReadmeFleet(site, has_redis=has_redis, expires_soon=True)
        transfer = json.dumps(read_handoff_recipe(fleet.directory, "kv_both", store_bytes="16MiB"))
        hosts = [site.add_host(name) for name in ("first", "second")]
        for host in hosts:
            variables = {"VLLM_HOST_IP": host.ip}
            command = (PYTHON, "-m", "tests.vllm.support.launchers.forking", "serve", model, *FLAGS)
            host.start(*command, f"--kv-transfer-config={transfer}", env=fleet.admit(os.environ | ENVIRONMENT | variables))
        site.wait_for(lambda: fleet.head.log.read_text().count("instance is ready") >= 2, 900)
        fleet.let_certificates_expire()
        site.wait_for(lambda: fleet.has_renewed(hosts), 300)
        site.wait_for(lambda: fleet.list_states() == ["ready", "ready"])
        for head in fleet.heads:
            site.wait_for(partial(serves_request, head))
        output = fleet.run_command("verify", "--skip=speed,load")
        print(output)
        assert output.splitlines()[-1].startswith("Passed")
        for check in ("hand-off", "peer"):
            assert re.search(rf"right +{check}", output)
        checkpoint = tiny_llama(tmp_path / "step-1", seed=1, head_dim=32)
        output = fleet.run_command("weights", "step-1", f"--checkpoint={checkpoint}")
        assert output.splitlines()[-1] == "2 of 2 instances have step-1", output
        fleet.restart_router()
        site.wait_for(lambda: "tiny: step-1 is wanted" in fleet.run_command("weights"))
