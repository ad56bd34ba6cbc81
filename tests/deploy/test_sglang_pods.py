"""Runs the chart's SGLang pods as local processes, with mTLS and API keys."""

import json

import httpx
import pytest

from tests.deploy.helm import render
from tests.deploy.kubelet import Pod
from tests.deploy.serving import check_serving
from tests.deploy.test_pods import open_client
from tests.sglang.servers import CPU_ARGUMENTS, CPU_ENVIRONMENT, PYTHON

pytestmark = [pytest.mark.timeout(1500), pytest.mark.skipif(not PYTHON, reason="SGLang is not installed")]


def test_sglang_pods_serve_and_drain(runtime, model):
    arguments = [*CPU_ARGUMENTS, "--dtype=float32", "--max-total-tokens=4096", "--max-running-requests=8"]
    variables = {name: value for name, value in CPU_ENVIRONMENT.items() if name not in ("PATH", "SGLANG_HOST_IP")}
    values = {
        "model": {"name": "/models/tiny", "servedName": "tiny"},
        "pod": {"volumes": [{"name": "model", "hostPath": {"path": str(model)}}]},
        "engine": {
            "kind": "sglang",
            "args": arguments,
            "env": [{"name": name, "value": value} for name, value in variables.items()],
            "volumeMounts": [{"name": "model", "mountPath": "/models/tiny", "readOnly": True}],
        },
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

    body = {"model": "tiny", "prompt": "drain", "max_tokens": 950, "ignore_eos": True}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    with open_client(objects, router, "user-key") as http:
        runtime.wait_for(lambda: http.get("/ready").is_success, "the router has both engines", 120)
        check_serving(runtime, http, model, "tcp", "SGLang serves this prompt. " * 8)
        with http.stream("POST", "/v1/completions", json=body) as response:
            events = filter(None, response.raise_for_status().iter_lines())
            next(events)
            assert "has drained:" in decode.delete()
            *_, usage, end = events
    assert (json.loads(usage.removeprefix("data: "))["usage"]["completion_tokens"], end) == (950, "data: [DONE]")
    assert "has drained:" in prefill.delete()
