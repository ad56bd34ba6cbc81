"""The README's recipe on ``vllm serve`` with the Ray executor, whose ranks do not have the server's command line."""

import json

import pytest

from tests.sglang.support.servers import Servers, ports, wait_until
from tests.system.stacks.fleet import ENGINE_FLAGS, ENVIRONMENT, RAY_PYTHON, generate_with_vllm_api
from tests.system.stacks.ray_cluster import start_cluster
from tests.vllm.support.readme import read_handoff_recipe

pytestmark = pytest.mark.usefixtures("isolated")

NAME_RESOURCE = """
def apply():
    from vllm.platforms.interface import Platform

    Platform.ray_device_key = "NPU"
"""


def allow_ray_on_cpus(directory):
    """Return the environment of a vLLM that uses Ray's logical NPUs. Its CPU platform names no resource, and so refuses Ray.

    Ray would not offer GPUs, because the plug-in for vLLM's CUDA wheel hides them all.
    """
    info = directory / "ray_on_cpus-0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: ray-on-cpus\nVersion: 0\n")
    (info / "entry_points.txt").write_text("[vllm.platform_plugins]\nray_on_cpus = ray_on_cpus:apply\n")
    (directory / "ray_on_cpus.py").write_text(NAME_RESOURCE)
    return {"PYTHONPATH": f"{directory}:{ENVIRONMENT['PYTHONPATH']}"}


def test_router_finds_instances_whose_ranks_ray_starts(tmp_path, model, expected):
    with Servers(tmp_path, model) as servers:
        router = servers.start_router("router")
        _, environment = start_cluster(servers, '--resources={"NPU": 2}', **allow_ray_on_cpus(tmp_path / "plugin"))
        engines = {}
        for name, role in (("prefill", "kv_producer"), ("decode", "kv_consumer")):
            port = next(ports)
            command = [
                *(RAY_PYTHON, "-m", "vllm.entrypoints.cli.main", "serve", model, "--served-model-name=tiny", *ENGINE_FLAGS),
                *("--host=127.0.0.1", f"--port={port}", "--distributed-executor-backend=ray"),
                f"--kv-transfer-config={json.dumps(read_handoff_recipe(router.directory, role))}",
            ]
            engines[name] = servers.start(name, command, port, environment)
        for engine in engines.values():
            engine.wait()
        wait_until(lambda: router.get("/ready").json()["whole"], "the router uses both instances", 60)

        instances = router.post("/admin/api/ListInstances").json()["instances"]
        assert {each["role"]: each["url"] for each in instances} == {name: each.url for name, each in engines.items()}
        assert generate_with_vllm_api(router) == expected
        received = "vllm:kvferry_received_prompts_total"
        wait_until(lambda: engines["decode"].sum_metric(received) == len(expected), "all hand-offs are counted", 60)
