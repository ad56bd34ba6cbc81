"""Operates the chart under the real controllers and steady traffic. No request may be lost."""

import compileall
import os
import re
import shutil
import signal
import time
from pathlib import Path

import httpx
import pytest

from tests.support import released
from tests.system.deploy.cluster import mock_vllm
from tests.system.deploy.cluster.control import Cluster
from tests.system.deploy.cluster.keda import Keda
from tests.system.deploy.cluster.traffic import PROMPTS, Traffic
from tests.system.deploy.enter import CAPABILITIES
from tests.system.deploy.helm import decode
from tests.system.deploy.serving import CPU_ENVIRONMENT, needs_vllm
from tests.system.deploy.values import RDMA, build_vllm_values
from tests.vllm.support.launchers import forking

pytestmark = pytest.mark.timeout(3000)
RELEASE = released.LATEST
# All nodes share this machine's memory, so the pools are small. Everything else is the chart's default.
VALUES = {"model": {"name": "tiny"}, "sidecar": {"args": ["--pool-bytes=32MiB"]}}
RELEASED_IMAGE = {"image": {"registry": "registry.example.com", "tag": RELEASE}}


def start_with_mocks(runtime, num_nodes, **options):
    runtime.pythons.clear()
    runtime.vllm_script = mock_vllm.__file__
    return Cluster(runtime, num_nodes, **options)


@pytest.fixture
def cluster(runtime):
    return start_with_mocks(runtime, num_nodes=2)


@pytest.fixture
def released_chart(runtime):
    """The last release's chart. Its images run the pure-Python fallback, unless KVFERRY_TEST_RELEASE names a built checkout."""
    tree = Path(os.environ.get("KVFERRY_TEST_RELEASE", runtime.folder / RELEASE))
    if not tree.exists():
        released.check_out(tree, RELEASE, "docker")
        compileall.compile_dir(tree, quiet=1)
    runtime.trees[RELEASE] = tree
    return tree / "docker/chart"


def send_traffic(cluster, lengths=(5, 150), pause_seconds=0):
    """By default, the longer responses take 15 s, which outlasts a router's preStop hook."""
    return Traffic(cluster, mock_vllm.generate, lengths, pause_seconds).running()


def scale(**replicas):
    return {component: {"replicas": count} for component, count in replicas.items()}


def install_on_first_node(cluster, values):
    cluster.cordon("node-1")
    cluster.install(values)
    cluster.cordon("node-1", is_cordoned=False)


def list_releases(cluster):
    """Return for the routers and engines whether their images are the released ones."""
    pods = set(cluster.list_pods()) - set(cluster.list_pods("redis"))
    return {pod.spec["containers"][0]["image"].endswith(RELEASE) for pod in pods}


def check_ipc_lock(sidecar):
    assert (sidecar.read_status("Uid"), sidecar.read_status("NoNewPrivs")) == ("10001", "1")
    assert int(sidecar.read_status("CapEff"), 16) == 1 << CAPABILITIES["IPC_LOCK"]
    # Without the wrapper, the same security context yields no capability.
    assert re.search(r"CapEff:\s+0+\n", sidecar.execute(["cat", "/proc/self/status"]).stdout)


def test_draining_the_node_that_has_every_pod_loses_no_request(cluster):
    """CI starts no other pods, so this also checks that a non-root sidecar gets the capability that RDMA needs."""
    install_on_first_node(cluster, VALUES | {"rdma": RDMA})
    check_ipc_lock(cluster.list_pods("decode")[0].sandbox.containers["sidecar"])
    with send_traffic(cluster, [15]):
        [held_back] = cluster.drain("node-0")
    assert held_back.startswith("kvferry-router")
    assert {pod.spec["nodeName"] for pod in cluster.list_pods()} == {"node-1"}
    assert not cluster.kubelet.incidents


@pytest.mark.extended
def test_upgrade_and_rollback_lose_no_request(cluster, released_chart):
    cluster.install(VALUES | RELEASED_IMAGE, chart=released_chart)
    # A released router that stops closes connections without notice. The pause lets a client see that before it reuses one.
    with send_traffic(cluster, pause_seconds=0.2) as traffic:
        cluster.install(VALUES)
        assert list_releases(cluster) == {False}
        traffic.check()
        cluster.run_helm("rollback")
        assert list_releases(cluster) == {True}
    assert not cluster.kubelet.incidents


@pytest.mark.extended
def test_no_request_is_lost_to_scaling_to_a_drain_or_to_the_loss_of_redis(cluster):
    cluster.install(VALUES)
    with send_traffic(cluster) as traffic:
        cluster.install(VALUES | scale(router=3, prefill=2, decode=3))
        traffic.check()
        cluster.delete(*cluster.list_pods("redis"))
        traffic.check()
        nodes = [pod.spec["nodeName"] for pod in cluster.list_pods("decode")]
        held_back = cluster.drain(max(nodes, key=nodes.count))
        assert any(name.startswith("kvferry-decode") for name in held_back)
        traffic.check()
        cluster.install(VALUES | scale(router=1, prefill=1, decode=1))
    assert not cluster.kubelet.incidents


@pytest.mark.extended
def test_moving_from_fixed_roles_to_one_pool_and_deleting_its_pods_loses_no_request(cluster):
    cluster.install(VALUES)
    with send_traffic(cluster) as traffic:
        traffic.expects_handoffs = False
        cluster.install(VALUES | {"roles": ["prefill", "decode", "both"]})
        cluster.install(VALUES | {"roles": ["both"]})
        cluster.wait_for(lambda: not cluster.list_pods("prefill") + cluster.list_pods("decode"), "the fixed roles have gone")
        traffic.check()
        cluster.delete(*cluster.list_pods("both"))
    assert len(cluster.list_pods("both")) == 2
    assert not cluster.kubelet.incidents


@pytest.mark.extended
def test_stateful_set_with_host_network_and_an_init_container_rolls_over(runtime):
    cluster = start_with_mocks(runtime, num_nodes=4)  # An engine takes its host's ports.
    for index in range(2):
        volume = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        cluster.api.create("/api/v1/persistentvolumes", {"metadata": {"name": f"cache-{index}"}, "spec": volume})
    mount = {"name": "cache", "mountPath": "/cache"}
    download = {"name": "download", "image": "tools:1", "command": ["touch", "/cache/weights"], "volumeMounts": [mount]}
    pool = {"replicas": 2, "engine": {"cacheVolume": {"persistent": True, "size": "1Gi"}}}
    values = VALUES | {"pod": {"spec": {"hostNetwork": True, "initContainers": [download]}}, "decode": pool}
    cluster.install(values)
    before = cluster.list_pods("decode")
    assert before[0].sandbox.containers["engine"].execute(["ls", "/var/cache/engine"]).stdout == "weights\n"
    with send_traffic(cluster):
        cluster.install(values | {"engine": {"args": ["--seed=1"]}})
    assert all(pod.deleted.is_set() for pod in before)
    assert not cluster.kubelet.incidents


@pytest.mark.extended
def test_terminating_pods_do_not_wait_for_a_replacement_after_scale_to_zero_or_uninstall(cluster):
    cluster.install(VALUES | scale(router=1, prefill=2))
    prefills = cluster.list_pods("prefill")
    [decoder] = cluster.list_pods("decode")
    cluster.install(VALUES | scale(router=1, prefill=0))
    cluster.run_helm("uninstall")
    assert all("because no replacement is starting" in read_log(pod) for pod in prefills)
    assert re.search("because the pool( was deleted|'s Service cannot be resolved)", read_log(decoder))
    assert not cluster.kubelet.incidents


@pytest.mark.extended
def test_following_the_needed_instances_to_zero_and_back_loses_no_request(runtime):
    cluster = start_with_mocks(runtime, num_nodes=2, has_custom_kinds=True)
    scaled = {"autoscaling": {"enabled": True, "minReplicas": 0, "maxReplicas": 1}}
    monitoring = {"serviceMonitor": True, "prometheusUrl": "http://prometheus:9090"}
    cluster.install(VALUES | scale(router=1) | {"roles": ["both"], "both": scaled, "monitoring": monitoring})
    with Keda(cluster, "both").running():
        with send_traffic(cluster, [5]) as traffic:
            traffic.expects_handoffs = False
        cluster.wait_for(lambda: not cluster.list_pods("both"), "the idle model has no pod")
        cluster.delete(*cluster.list_pods("router"))  # Its successor has never seen an instance.
        assert not cluster.list_pods("both")
        with send_traffic(cluster, [5]) as traffic:
            traffic.expects_handoffs = False
            assert cluster.list_pods("both")
    assert not cluster.kubelet.incidents


@needs_vllm
@pytest.mark.extended
def test_upgrade_over_real_vllm_loses_no_request(runtime, released_chart, model):
    cluster = Cluster(runtime)
    values = prepare_vllm(runtime, model)
    cluster.api.install(cluster.namespace, values | RELEASED_IMAGE, chart=released_chart)
    lengths = (4, 60)
    answers = compute_answers(model, lengths)
    cluster.settle()
    with Traffic(cluster, lambda *key: answers[key], lengths, pause_seconds=2).running():
        cluster.install(values)
    assert list_releases(cluster) == {False}
    assert not cluster.kubelet.incidents


@needs_vllm
@pytest.mark.extended
def test_hung_vllm_is_restarted_and_a_paused_one_is_not(runtime, model):
    cluster = Cluster(runtime)
    settings = {"VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS": "10", "VLLM_SERVER_DEV_MODE": "1"}
    cluster.install(prepare_vllm(runtime, model, **settings) | scale(router=1, prefill=0))
    [pod] = cluster.list_pods("decode")
    key = decode(cluster.get("Secret", "kvferry-auth"), "engine-api-key")
    headers = {"authorization": f"Bearer {key}"}
    with httpx.Client(base_url=f"http://{pod.sandbox.address}:8000", headers=headers, trust_env=False, timeout=60) as http:
        http.post("/pause").raise_for_status()
        time.sleep(15)
        assert http.get("/health").is_success
        http.post("/resume").raise_for_status()
        hung = pod.sandbox.containers["engine"]
        os.kill(int(re.search(r"EngineCore\w* pid=(\d+)", read_log(pod))[1]), signal.SIGSTOP)
        cluster.wait_for(lambda: http.get("/health").status_code == 503, "/health fails", 40)
    cluster.wait_for(lambda: pod.sandbox.containers["engine"] is not hung, "the engine restarts")
    assert cluster.kubelet.incidents[0] == f"{pod.name}/engine failed its livenessProbe"
    cluster.settle()  # The router is ready only if it can use the engine.


def prepare_vllm(runtime, model, **variables):
    """Make the engine image start vLLM quickly, and return the chart's values for it."""
    runtime.vllm_script = forking.__file__
    # The model then runs in the engine core's process, as it does on one GPU.
    variables |= {"VLLM_ENABLE_V1_MULTIPROCESSING": "0", "VLLM_CACHE_ROOT": "/cache"}
    values = VALUES | build_vllm_values(model, CPU_ENVIRONMENT | variables)
    # vLLM starts one process less if it has seen the model's class before.
    cache = runtime.create_directory(0o777)
    if (known := Path.home() / ".cache/vllm/modelinfos").exists():
        copy = shutil.copytree(known, cache / known.name, copy_function=shutil.copyfile)
        copy.chmod(0o777)
    values["pod"]["volumes"].append({"name": "shared", "hostPath": {"path": str(cache)}})
    values["engine"]["volumeMounts"].append({"name": "shared", "mountPath": "/cache"})
    del values["drainSeconds"]
    values["engine"]["connector"] = {"staging_bytes": "32Mi"}
    return values


def read_log(pod):
    return pod.sandbox.containers["engine"].log.read_text()


def compute_answers(model, lengths):
    """Return the text that Transformers generates, by prompt and number of tokens."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    network = AutoModelForCausalLM.from_pretrained(model)
    answers = {}
    for prompt in PROMPTS:
        inputs = tokenizer(prompt, return_tensors="pt")
        output = network.generate(**inputs, max_new_tokens=max(lengths), do_sample=False, eos_token_id=None)
        tokens = output[0, inputs.input_ids.shape[1] :]
        for length in lengths:
            answers[prompt, length] = tokenizer.decode(tokens[:length], skip_special_tokens=True)
    return answers
