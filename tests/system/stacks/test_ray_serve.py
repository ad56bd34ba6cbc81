"""Ray Serve LLM's prefill/decode application on a local Ray cluster, deployed from the config in the manual."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.sglang.support.servers import Servers, http, ports, wait_until
from tests.support.daemons import ROOT
from tests.support.process_table import find_processes
from tests.system.stacks.fleet import (
    BLOCK_BYTES,
    ENGINE_OPTIONS,
    NUM_BLOCKS,
    NUM_FULL_BLOCKS,
    RAY_PYTHON,
    count_stored_blocks,
    generate_with_vllm_api,
)
from tests.system.stacks.ray_cluster import TOKEN, start_cluster

pytestmark = pytest.mark.usefixtures("isolated")

AWAIT_APPLICATION = """
import time
from ray import serve

while (application := serve.status().applications["default"]).status == "DEPLOYING":
    time.sleep(1)
assert application.status == "RUNNING", application
"""


def build_config(model, port, directory):
    """Return the documented Serve config for the tiny model on a CPU. Only the prefill replica names a sidecar."""
    config = yaml.safe_load(re.search(r"(?s)```yaml\n(applications:.*?)```", (ROOT / "docs/start/stacks.md").read_text())[1])
    arguments = config["applications"][0]["args"]
    replicas = {"num_replicas": 1, "health_check_timeout_s": 300, "graceful_shutdown_wait_loop_s": 0.1}
    for name in ("prefill_config", "decode_config"):
        engine = arguments[name]
        engine["model_loading_config"] = {"model_id": "tiny", "model_source": str(model)}
        engine["accelerator_config"] = {"kind": "cpu"}
        engine["deployment_config"] = dict(replicas)
        engine["engine_kwargs"] |= ENGINE_OPTIONS
    sidecar = {"directory": directory, "store_bytes": "16MiB"}
    arguments["prefill_config"]["engine_kwargs"]["kv_transfer_config"]["kv_connector_extra_config"] = {"sidecar": sidecar}
    arguments["ingress_deployment_config"] = replicas
    return config | {"http_options": {"host": "127.0.0.1", "port": port}}


def test_colocated_replicas_hand_off_through_their_own_sidecars(tmp_path, model, expected):
    with Servers(tmp_path, model) as servers:
        router = servers.start_router("router")
        port = next(ports)
        metrics, environment = start_cluster(servers)
        (config := tmp_path / "serve.yaml").write_text(yaml.safe_dump(build_config(model, port, router.directory)))
        command = [Path(RAY_PYTHON).with_name("serve"), "run", config]
        application = servers.start("serve", command, port, environment, ready_path="/v1/models").wait()
        # The ingress responds before the engines have started.
        subprocess.run([RAY_PYTHON, "-c", AWAIT_APPLICATION], env=os.environ | environment, check=True, timeout=900)

        assert generate_with_vllm_api(application) == expected

        def count(counter):
            lines = http.get(metrics, headers={"authorization": f"Bearer {TOKEN}"}).raise_for_status().text.splitlines()
            return sum(float(line.split()[-1]) for line in lines if line.startswith(f"ray_vllm_kvferry_{counter}_total{{"))

        wait_until(lambda: count("received_prompts") == len(expected), "all KV is counted", 60)
        assert count("received_bytes") == NUM_BLOCKS * BLOCK_BYTES
        assert count("lost_prompts") == 0
        wait_until(lambda: list(count_stored_blocks(router).values()) == [NUM_FULL_BLOCKS], "the prompts are stored", 30)
        assert re.fullmatch(r"Prefill-tiny-\w+", *count_stored_blocks(router))

        assert find_processes("--node=Prefill-tiny-")
        assert find_processes("--node=Decode-tiny-")
        application.signal(signal.SIGINT)
        wait_until(lambda: not find_processes("-tiny-"), "the sidecars have ended with their replicas")
