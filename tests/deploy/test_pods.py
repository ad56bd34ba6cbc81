"""Runs the chart's pods as local processes, with their rendered commands, variables, volumes, users and capabilities."""

import json
import re

import httpx
import pytest

from tests.deploy.enter import CAPABILITIES
from tests.deploy.helm import decode, render
from tests.deploy.kubelet import Pod
from tests.deploy.serving import CPU_ENVIRONMENT, VLLM_ARGS, check_serving, connect, needs_vllm

pytestmark = pytest.mark.timeout(1500)
RDMA = {"enabled": True, "resources": {"rdma/hca": 1}, "allowTcpFallback": True}


def test_non_root_sidecar_gets_ipc_lock_and_registers(runtime):
    objects = render({"rdma": RDMA, "sidecar": {"args": ["--pool-bytes=8MiB"]}})
    [engine] = objects["Deployment", "kvferry-decode"]["spec"]["template"]["spec"]["containers"]
    engine.update(image="idle:1", command=["sleep", "infinity"], args=[])
    redis = Pod(runtime, objects, "kvferry-redis")
    runtime.wait_for(redis.is_ready, "Redis is ready", 120)
    router, pod = Pod(runtime, objects, "kvferry-router"), Pod(runtime, objects, "kvferry-decode")
    sidecar = pod.containers["sidecar"]
    assert (sidecar.read_status("Uid"), sidecar.read_status("NoNewPrivs")) == ("10001", "1")
    assert int(sidecar.read_status("CapEff"), 16) == 1 << CAPABILITIES["IPC_LOCK"]
    # Without the wrapper, the same security context yields no capability.
    assert re.search(r"CapEff:\s+0+\n", sidecar.execute(["cat", "/proc/self/status"]).stdout)

    def is_listed():
        try:
            return pod.name in http.get("/admin/state.json").text
        except httpx.TransportError:
            return False

    with open_client(objects, router, "admin-key") as http:
        runtime.wait_for(is_listed, "the router lists the sidecar", 120)
    assert "has drained" in pod.delete()


@needs_vllm
def test_vllm_pods_serve_and_drain(runtime, model):
    values = {
        "model": {"name": "/models/tiny", "servedName": "tiny"},
        "pod": {"volumes": [{"name": "model", "hostPath": {"path": str(model)}}]},
        "engine": {
            "args": VLLM_ARGS,
            "env": [{"name": name, "value": value} for name, value in CPU_ENVIRONMENT.items()],
            "volumeMounts": [{"name": "model", "mountPath": "/models/tiny", "readOnly": True}],
        },
        "prefill": {"engine": {"runAsRoot": True}, "sidecar": {"storeBytes": "16Mi", "diskBytes": "32Mi"}},
        "router": {"args": ["--stall-timeout=none"]},  # The first step is slow on a busy CPU.
        "drainSeconds": 280,
    }
    objects = render(values)
    redis, prefill, decoder = (Pod(runtime, objects, f"kvferry-{name}") for name in ("redis", "prefill", "decode"))
    routers = [Pod(runtime, objects, "kvferry-router", index) for index in range(2)]
    for pod in (redis, prefill, decoder, *routers):
        runtime.wait_for(pod.is_ready, f"{pod.name} is ready")
    assert [each.read_status("Uid") for pod in (prefill, decoder) for each in pod.containers.values()] == [
        "10001",
        "0",
        "10001",
        "10001",
    ]
    assert httpx.get(f"http://{decoder.address}:8000/v1/models", trust_env=False).status_code == 401

    for index, router in enumerate(routers):
        with open_client(objects, router, "admin-key") as http:
            runtime.wait_for(lambda: http.get("/ready").json()["whole"], "the router has both engines", 120)
        with open_client(objects, router, "user-key") as http:
            check_serving(runtime, http, model, "tcp", f"{index} is the number of this router. " * 8)
    metrics = httpx.get(f"http://{decoder.address}:8000/metrics", trust_env=False).text
    assert re.search(r"^vllm:kvferry_received_prompts_total\S* 2.0$", metrics, re.MULTILINE)

    body = {"model": "tiny", "prompt": "drain " * 10, "max_tokens": 950, "ignore_eos": True, "temperature": 0}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    with open_client(objects, routers[0], "user-key") as http, http.stream("POST", "/v1/completions", json=body) as response:
        events = filter(None, response.raise_for_status().iter_lines())
        next(events)
        assert "has drained:" in decoder.delete()
        *_, usage, end = events
    assert (json.loads(usage.removeprefix("data: "))["usage"]["completion_tokens"], end) == (950, "data: [DONE]")
    assert "has drained:" in prefill.delete()
    routers[0].delete()
    assert routers[0].containers["router"].process.returncode == 0


def open_client(objects, router, key):
    ca = decode(objects["Secret", "kvferry-https-tls"], "ca.crt")
    return connect(router.address, "kvferry-router.default.svc", ca, decode(objects["Secret", "kvferry-auth"], key))
