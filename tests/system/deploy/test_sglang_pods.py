"""Runs the chart's SGLang pods as local processes, with mTLS and API keys."""

import os
from pathlib import Path

import httpx
import pytest

from tests.sglang.support.servers import CPU_ARGUMENTS, CPU_ENVIRONMENT, PYTHON
from tests.system.deploy.helm import render
from tests.system.deploy.pods import Pod
from tests.system.deploy.serving import check_serving, check_stream_survives, count_engine_blocks, open_client

pytestmark = [pytest.mark.timeout(1500), pytest.mark.skipif(not PYTHON, reason="SGLang is not installed")]


def test_sglang_pods_serve_and_drain(runtime, model):
    arguments = [*CPU_ARGUMENTS, "--dtype=float32", "--max-total-tokens=4096", "--max-running-requests=8"]
    variables = {name: value for name, value in CPU_ENVIRONMENT.items() if name not in ("SGLANG_HOST_IP", "TORCH_EXTENSIONS_DIR")}
    variables["PATH"] = f"/image:{Path(PYTHON).parent.resolve()}:/usr/bin:/bin"  # KV events compile an extension with ninja.
    environment = [{"name": name, "value": value} for name, value in variables.items()]
    cores = os.sched_getaffinity(0)
    binding = {"name": "SGLANG_CPU_OMP_THREADS_BIND", "value": f"{min(cores)}|{max(cores)}"}
    values = {
        "model": {"name": "/models/tiny", "servedName": "tiny"},
        "pod": {"volumes": [{"name": "model", "hostPath": {"path": str(model)}}]},
        "engine": {
            "kind": "sglang",
            "args": arguments,
            "env": environment,
            "volumeMounts": [{"name": "model", "mountPath": "/models/tiny", "readOnly": True}],
        },
        "prefill": {"engine": {"pipelineParallelSize": 2, "env": [*environment, binding]}},
        "decode": {"engine": {"args": [*arguments, "--disaggregation-decode-retraction-backup=cpu_tensor"]}},
        "drainSeconds": 280,
    }
    objects = render(values)
    _, prefill, decode, router = pods = [
        Pod(runtime, objects, f"kvferry-{name}") for name in ("redis", "prefill", "decode", "router")
    ]
    for pod in pods:
        runtime.wait_for(pod.is_ready, f"{pod.name} is ready")
    assert httpx.get(f"http://{decode.address}:8000/v1/models", trust_env=False).status_code == 401

    with open_client(objects, router, "admin-key") as http:
        runtime.wait_for(lambda: http.get("/ready").is_success, "the router has both engines", 120)
        num_pages = check_serving(runtime, http, model, "tcp", "SGLang serves this prompt. " * 8) // 64
        runtime.wait_for(lambda: count_engine_blocks(http)[prefill.name] >= num_pages > 0, "the KV events arrive", 60)
        check_stream_survives(http, decode.delete)
    assert "has drained:" in prefill.delete()
