"""Runs the chart's pods as local processes, with their rendered commands, variables, volumes, users and capabilities."""

import re
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from kvferry.common.values import parse_size
from tests.support.ports import NOTHING, describe_ports
from tests.system.deploy.helm import decode, get_container, render
from tests.system.deploy.pods import Pod
from tests.system.deploy.serving import (
    CPU_ENVIRONMENT,
    VLLM_ARGS,
    check_serving,
    check_stream_survives,
    check_update,
    count_engine_blocks,
    mount_update,
    needs_vllm,
    open_client,
)
from tests.system.deploy.values import RDMA, build_vllm_values

pytestmark = pytest.mark.timeout(1500)


def describe_pod_ports(pod, ca):
    """Return what another pod, without credentials, gets from each port that the pod's address has open."""
    container = next(iter(pod.containers.values()))
    listening = container.execute(["ss", "-Hltn"]).stdout.splitlines()
    places = [line.split()[3].rpartition(":") for line in listening]
    ports = {port for host, _, port in places if "127.0.0.1" not in host}
    return describe_ports(ca, [f"{pod.address}:{port}" for port in ports])


@needs_vllm
def test_vllm_pods_serve_and_drain(runtime, model):
    store = {"storeBytes": "16Mi", "diskBytes": "32Mi", "diskVolume": {"persistent": True}}
    values = build_vllm_values(model) | {
        "rdma": RDMA,
        "prefill": {"engine": {"runAsRoot": True}, "sidecar": store},
        # This makes the sidecar a regular container, which must still outlast the engine's requests.
        "decode": {"pod": {"annotations": {"k8s.v1.cni.cncf.io/networks": "sriov"}}},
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

    ca = decode(objects["Secret", "kvferry-admin-tls"], "ca.crt").encode()
    responses = [describe_pod_ports(pod, ca) for pod in (redis, routers[0], prefill)]
    probes = "HTTP: /health /metrics"  # from the sidecar, and from vLLM
    assert responses == [[NOTHING], ["HTTPS: /health /metrics"], [probes, probes, "data: requires mTLS", NOTHING]]

    num_blocks = 0
    for index, router in enumerate(routers):
        with open_client(objects, router, "admin-key") as http:
            runtime.wait_for(lambda: http.get("/ready").json()["whole"], "the router has both engines", 120)
        with open_client(objects, router, "user-key") as http:
            num_blocks += check_serving(runtime, http, model, "tcp", f"{index} is the number of this router. " * 8) // 32
    metrics = httpx.get(f"http://{decoder.address}:8000/metrics", trust_env=False).text
    assert re.search(r"^vllm:kvferry_received_prompts_total\S* 2.0$", metrics, re.MULTILINE)

    get_container(objects, "verify", "verify")["args"].append("--skip=speed")  # That depends on the machine's load.
    helm_test = Pod(runtime, objects, "kvferry-verify").containers["verify"]
    helm_test.may_exit = True
    assert helm_test.process.wait(600) == 0, helm_test.log.read_text()

    with open_client(objects, routers[0], "admin-key") as http:
        # The second prompt did not pass through this router.
        runtime.wait_for(lambda: min(count_engine_blocks(http).values()) >= num_blocks, "both engines' events arrive", 60)
        assert 'kvferry_pool_pressure{model="tiny",role="decode"}' in http.get("/metrics").text
        check_stream_survives(http, decoder.delete, temperature=0)
    assert "has drained:" in prefill.delete()
    routers[0].delete()
    assert routers[0].containers["router"].process.returncode == 0


@needs_vllm
def test_vllm_pods_are_updated_without_a_development_mode(runtime, model, tmp_path):
    values = build_vllm_values(model)
    mount_update(values, tmp_path / "update")
    objects = render(values)
    _, *engines, router = pods = [Pod(runtime, objects, f"kvferry-{name}") for name in ("redis", "prefill", "decode", "router")]
    for pod in pods:
        runtime.wait_for(pod.is_ready, f"{pod.name} is ready")
    for engine in engines:
        assert httpx.post(f"http://{engine.address}:8000/pause", trust_env=False).status_code in (401, 404)
    with open_client(objects, router, "admin-key") as http:
        runtime.wait_for(lambda: http.get("/ready").json()["whole"], "the router has both engines", 120)
        check_serving(runtime, http, model, "tcp", "Both weights answer this prompt. " * 8)
        check_update(runtime, http, tmp_path / "update", "tcp", "Both weights answer this prompt. " * 8)


@needs_vllm
def test_vllm_engines_that_span_pods_serve_and_drain(runtime, model):
    # Even in eager mode, each tensor-parallel rank would run the C++ compiler in its first step.
    values = build_vllm_values(model, CPU_ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "eth0", "TORCHDYNAMO_DISABLE": "1"})
    values["engine"] |= {"nodes": 2, "connector": {"staging_bytes": "64Mi"}}
    values["prefill"] = {"engine": {"dataParallelSize": 2}}
    values["decode"] = {"engine": {"args": [*VLLM_ARGS, "-tp", 2]}, "sidecar": {"storeBytes": "16Mi"}}
    objects = render(values)
    redis = Pod(runtime, objects, "kvferry-redis")
    router = Pod(runtime, objects, "kvferry-router")
    prefill, decoder = (
        [Pod(runtime, objects, f"kvferry-{role}", 0, index) for index in range(2)] for role in ("prefill", "decode")
    )
    for pod in (redis, *prefill, *decoder, router):
        runtime.wait_for(pod.is_ready, f"{pod.name} is ready")

    with open_client(objects, router, "admin-key") as http:
        runtime.wait_for(lambda: http.get("/ready").json()["whole"], "the router has both engines", 120)
        for index in range(2):  # Idle ranks take turns.
            check_serving(runtime, http, model, "tcp", f"{index} is the number of this prompt. " * 8)
        assert all(sum_metric(pod, "kvferry_sidecar_transfer_bytes_total") for pod in prefill)
        runtime.wait_for(lambda: count_engine_blocks(http)[decoder[0].name], "the router knows the cache", 60)
        for role, pods in (("prefill", prefill), ("decode", decoder)):
            for index, pod in enumerate(pods):
                request = get_container(objects, role, "sidecar", is_worker=index > 0)["resources"]["requests"]["memory"]
                assert parse_size(request) == sum_metric(pod, "kvferry_sidecar_pool_bytes") + (2 << 30)
        # When one pod of a group is deleted, so are the others.
        with ThreadPoolExecutor() as threads:
            check_stream_survives(http, lambda: "".join(threads.map(Pod.delete, reversed(decoder))), 400, temperature=0)


def sum_metric(pod, name):
    metrics = httpx.get(f"http://{pod.address}:9410/metrics", trust_env=False).text
    return sum(map(float, re.findall(rf"^{name}\S* (\S+)", metrics, re.MULTILINE)))
