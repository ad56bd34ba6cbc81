"""NVIDIA Dynamo's frontend over a prefill and a decode worker, with file discovery."""

import json
import os
import subprocess
from types import SimpleNamespace

import pytest

from tests.sglang.support.servers import Servers, ports, wait_until
from tests.system.stacks.fleet import (
    BLOCK_BYTES,
    DYNAMO_PYTHON,
    ENGINE_FLAGS,
    ENVIRONMENT,
    NUM_BLOCKS,
    NUM_FULL_BLOCKS,
    count_stored_blocks,
    generate_all,
)

pytestmark = pytest.mark.usefixtures("isolated")


def start_dynamo(servers, configure):
    """Start a frontend, two workers whose ``--kv-transfer-config`` is ``configure(role, sidecar)``, and an idle router."""
    hosts = ("DYN_SYSTEM_HOST", "DYN_TCP_RPC_HOST", "DYN_TCP_RESPONSE_STREAM_HOST", "DYN_EVENT_PLANE_HOST")
    environment = ENVIRONMENT | dict.fromkeys((*hosts, "VLLM_NIXL_SIDE_CHANNEL_HOST"), "127.0.0.1")
    environment["DYN_FILE_KV"] = str(servers.directory / "discovery")
    router = servers.start_router("router")
    port = next(ports)
    workers = []
    command = [DYNAMO_PYTHON, "-m", "dynamo.frontend", "--discovery-backend=file", "--http-host=127.0.0.1", f"--http-port={port}"]
    frontend = servers.start("frontend", command, port, environment)
    for mode, role in (("prefill", "kv_producer"), ("decode", "kv_consumer")):
        transfer = configure(role, {"directory": router.directory, "store_bytes": "16MiB", "node": mode})
        command = [
            *(
                DYNAMO_PYTHON,
                "-m",
                "tests.system.stacks.dynamo_worker",
                "--discovery-backend=file",
                f"--disaggregation-mode={mode}",
                *ENGINE_FLAGS,
            ),
            *(f"--model={servers.model}", "--served-model-name=tiny", f"--kv-transfer-config={json.dumps(transfer)}"),
        ]
        port = next(ports)
        own = {"DYN_SYSTEM_PORT": str(port), "VLLM_NIXL_SIDE_CHANNEL_PORT": str(next(ports))}
        workers.append(servers.start(mode, command, port, environment | own))
    prefill, decode = (worker.wait() for worker in workers)
    wait_until(lambda: frontend.wait().get("/v1/models").json()["data"], "the frontend lists the model")
    return SimpleNamespace(frontend=frontend, prefill=prefill, decode=decode, router=router)


def generate(frontend):
    extension = {"extra_fields": ["completion_token_ids"]}
    return generate_all(frontend, lambda response: response["nvext"]["completion_token_ids"], nvext=extension)


def count(worker, counter):
    return worker.sum_metric(f"vllm:{counter}{{")


def configure_kvferry(role, sidecar):
    return {"kv_connector": "KvferryConnector", "kv_role": role, "kv_connector_extra_config": {"sidecar": sidecar}}


def configure_beside_nixl(role, sidecar):
    children = [configure_kvferry(role, sidecar), {"kv_connector": "NixlConnector", "kv_role": role, "kv_buffer_device": "cpu"}]
    return {"kv_connector": "MultiConnector", "kv_role": role, "kv_connector_extra_config": {"connectors": children}}


def test_dynamo_uses_the_protocol_of_the_multi_connector_child_that_does_the_handoffs():
    command = [DYNAMO_PYTHON, "-m", "tests.system.stacks.dynamo_protocols"]
    result = subprocess.run(command, env=os.environ | ENVIRONMENT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_kvferry_hands_off_kv_between_dynamo_workers(tmp_path, model, expected):
    with Servers(tmp_path, model) as servers:
        dynamo = start_dynamo(servers, configure_kvferry)
        assert generate(dynamo.frontend) == expected
        wait_until(lambda: count(dynamo.decode, "kvferry_received_prompts_total") == len(expected), "all KV is counted", 20)
        assert count(dynamo.decode, "kvferry_received_bytes_total") == NUM_BLOCKS * BLOCK_BYTES
        assert count(dynamo.decode, "kvferry_lost_prompts_total") == 0
        wait_until(lambda: count_stored_blocks(dynamo.router).get("prefill") == NUM_FULL_BLOCKS, "the prompts are stored", 30)


def test_nixl_hands_off_kv_while_kvferry_stores_it_under_dynamo(tmp_path, model, expected):
    with Servers(tmp_path, model) as servers:
        dynamo = start_dynamo(servers, configure_beside_nixl)
        assert generate(dynamo.frontend) == expected
        wait_until(lambda: count(dynamo.decode, "nixl_bytes_transferred_count") == len(expected), "NIXL moved all KV", 20)
        assert count(dynamo.decode, "kvferry_received_prompts_total") == 0
        wait_until(lambda: count_stored_blocks(dynamo.router).get("prefill") == NUM_FULL_BLOCKS, "the prompts are stored", 30)
