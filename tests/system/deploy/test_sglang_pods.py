"""Runs the chart's SGLang pods as local processes, with mTLS and API keys."""

import os
from pathlib import Path

import httpx
import pytest

from tests.sglang.support.servers import CPU_ARGUMENTS, CPU_ENVIRONMENT, PYTHON
from tests.system.deploy.helm import render
from tests.system.deploy.pods import Pod
from tests.system.deploy.serving import (
    check_serving,
    check_stream_survives,
    check_update,
    count_engine_blocks,
    mount_update,
    open_client,
)

pytestmark = [pytest.mark.timeout(1500), pytest.mark.skipif(not PYTHON, reason="SGLang is not installed")]

ARGUMENTS = [*CPU_ARGUMENTS, "--dtype=float32", "--max-total-tokens=4096", "--max-running-requests=8"]
PROMPT = "SGLang serves this prompt. " * 8


def build_values(model):
    variables = {name: value for name, value in CPU_ENVIRONMENT.items() if name not in ("SGLANG_HOST_IP", "TORCH_EXTENSIONS_DIR")}
    variables["PATH"] = f"/image:{Path(PYTHON).parent.resolve()}:/usr/bin:/bin"  # KV events compile an extension with ninja.
    return {
        "model": {"name": "/models/tiny", "servedName": "tiny"},
        "pod": {"volumes": [{"name": "model", "hostPath": {"path": str(model)}}]},
        "engine": {
            "kind": "sglang",
            "args": ARGUMENTS,
            "env": [{"name": name, "value": value} for name, value in variables.items()],
            "volumeMounts": [{"name": "model", "mountPath": "/models/tiny", "readOnly": True}],
        },
        "drainSeconds": 280,
    }


def test_sglang_pool_serves_stores_is_updated_and_drains(runtime, model, tmp_path):
    hicache = ["--hicache-io-backend=direct", "--hicache-mem-layout=page_first_direct"]  # The defaults need CUDA.
    both = {"engine": {"args": [*ARGUMENTS, *hicache]}, "sidecar": {"storeBytes": "16Mi"}}
    values = build_values(model) | {"roles": ["both"], "both": both}
    mount_update(values, tmp_path / "update")
    objects = render(values)
    _, server, router = pods = [Pod(runtime, objects, f"kvferry-{name}") for name in ("redis", "both", "router")]
    for pod in pods:
        runtime.wait_for(pod.is_ready, f"{pod.name} is ready")

    with open_client(objects, router, "admin-key") as http:
        num_pages = check_serving(runtime, http, model, None, PROMPT) // 64
        runtime.wait_for(lambda: count_engine_blocks(http)[server.name] >= num_pages > 0, "the router knows the cache", 60)
        runtime.wait_for(lambda: count_engine_blocks(http, "host")[server.name] >= num_pages, "the prompt is stored", 60)
        check_update(runtime, http, tmp_path / "update", None, PROMPT)
        check_stream_survives(http, server.delete)


def test_sglang_pods_serve_and_drain(runtime, model):
    values = build_values(model)
    cores = os.sched_getaffinity(0)
    binding = {"name": "SGLANG_CPU_OMP_THREADS_BIND", "value": f"{min(cores)}|{max(cores)}"}
    values["prefill"] = {"engine": {"pipelineParallelSize": 2, "env": [*values["engine"]["env"], binding]}}
    values["decode"] = {"engine": {"args": [*ARGUMENTS, "--disaggregation-decode-retraction-backup=cpu_tensor"]}}
    objects = render(values)
    _, prefill, decode, router = pods = [
        Pod(runtime, objects, f"kvferry-{name}") for name in ("redis", "prefill", "decode", "router")
    ]
    for pod in pods:
        runtime.wait_for(pod.is_ready, f"{pod.name} is ready")
    assert httpx.get(f"http://{decode.address}:8000/v1/models", trust_env=False).status_code == 401

    with open_client(objects, router, "admin-key") as http:
        runtime.wait_for(lambda: http.get("/ready").is_success, "the router has both engines", 120)
        num_pages = check_serving(runtime, http, model, "tcp", PROMPT) // 64
        runtime.wait_for(lambda: count_engine_blocks(http)[prefill.name] >= num_pages > 0, "the router knows the cache", 60)
        check_stream_survives(http, decode.delete)
    assert "has drained:" in prefill.delete()
