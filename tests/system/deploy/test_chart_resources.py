"""The resources, flags and ports that the chart derives from its values."""

import json

import pytest

from kvferry.common.options import parse
from kvferry.common.values import parse_size
from kvferry.config import RouterConfig
from kvferry.router.backends.proxy.kv_events import resolve_endpoint
from tests.support import production
from tests.system.deploy.helm import CHART, HelmError, find_workload, get_container, helm, list_pod_templates, render

GPU = "nvidia.com/gpu"
SRIOV = {"k8s.v1.cni.cncf.io/networks": "sriov"}


def get_resources(objects, container, role="prefill"):
    return get_container(objects, role, container)["resources"]


@pytest.mark.parametrize(
    ("engine", "num_gpus", "last_port"),
    [
        ({"tensorParallelSize": 2, "pipelineParallelSize": 2, "dataParallelSize": 2}, 8, 5558),
        ({"args": ["--data-parallel-size=8"]}, 8, 5564),
        ({"tensorParallelSize": 8, "args": ["-tp", 1, "--tensor_parallel_size", 2, "-pcp=2"]}, 4, 5557),
        ({"args": ["-dp", 16, "-dpl", 4]}, 4, 5572),
        ({"tensorParallelSize": 2, "args": ["-tp", "$(TP)"]}, 2, 5557),
        ({"tensorParallelSize": 8, "pipelineParallelSize": 2, "nodes": 2}, 8, 5557),
        ({"dataParallelSize": 16, "nodes": 4}, 4, 5572),
        ({"kind": "sglang", "dataParallelSize": 2, "args": ["--tp", 4]}, 8, 5558),
        ({"kind": "sglang", "tensorParallelSize": 8, "args": ["--dp-size=8", "--enable-dp-attention"]}, 8, 5564),
        ({"kind": "sglang", "tensorParallelSize": 16, "nodes": 2, "args": ["--attn-dp-size=4"]}, 8, 5560),
        ({"kind": "sglang", "tensorParallelSize": 2, "args": ["--pp-size=3"]}, 6, 5557),
        ({"kind": "sglang", "pipelineParallelSize": 4, "nodes": 2}, 2, 5557),
        ({"kind": "sglang", "tensorParallelSize": 8, "pipelineParallelSize": 2, "nodes": 4}, 4, 5557),
    ],
)
def test_each_rank_gets_a_gpu_and_each_kv_event_publisher_a_port(engine, num_gpus, last_port):
    objects = render({"engine": engine})
    assert get_resources(objects, "engine")["limits"] == {GPU: num_gpus}
    ports = objects["NetworkPolicy", "kvferry-prefill"]["spec"]["ingress"][0]["ports"]
    assert [each.get("endPort", 5557) for each in ports if each["port"] == 5557] == [last_port]


@pytest.mark.parametrize(
    ("engine", "limit", "warns"),
    [
        ({}, 2, True),
        ({"args": ["-dp", 2]}, 4, True),
        ({}, 4, False),
        ({}, 0, False),
        ({"nodes": 2}, 2, False),
        ({"gpuResource": ""}, 1, False),
        ({"args": ["--distributed-executor-backend", "ray"]}, 1, False),
        ({"env": [{"name": "NVIDIA_VISIBLE_DEVICES", "value": "all"}]}, 1, False),
    ],
)
def test_chart_keeps_a_gpu_limit_below_the_number_of_ranks_but_warns(engine, limit, warns):
    values = {"engine": engine | {"tensorParallelSize": 4, "resources": {"limits": {GPU: limit}}}}
    assert get_resources(render(values), "engine")["limits"] == {GPU: limit}
    notes = helm("install", "kvferry", CHART, "--dry-run=client", values=values).partition("NOTES:")[2]
    assert notes.count(f"gives it {limit} of {GPU}") == 2 * warns


def test_routers_find_the_kv_event_publishers_of_worker_pods():
    def resolve(pod_ip, **pod):
        [flag] = (each for each in get_container(objects, "decode", "engine", **pod)["args"] if "kv-events-config" in each)
        events = json.loads(flag.partition("=")[2].replace("$(POD_IP)", pod_ip))
        return resolve_endpoint(events["endpoint"], "http://192.0.2.1:8000", events.get("topic", ""))

    objects = render({"engine": {"dataParallelSize": 2, "nodes": 2, "kvEvents": True}})
    assert (resolve("192.0.2.1"), resolve("192.0.2.2", is_worker=True)) == ("tcp://192.0.2.1:5557", "tcp://192.0.2.2:5557")


@pytest.mark.parametrize(
    ("engine", "sidecar", "prefill", "decode"),
    [
        ({}, {}, "4Gi", "4Gi"),
        ({"tensorParallelSize": 8}, {"storeBytes": "16Gi"}, "146Gi", "146Gi"),
        ({"tensorParallelSize": 16, "nodes": 2}, {"args": ["--store-bytes", "16G"]}, "146Gi", "146Gi"),
        ({"dataParallelSize": 4, "connector": {"staging_bytes": "1.5 GiB"}}, {"storeBytes": 1 << 30}, "12Gi", "12Gi"),
        ({"tensorParallelSize": 2, "connector": {"staging_bytes": "256Mi"}}, {}, "3328Mi", "3328Mi"),
        ({"tensorParallelSize": 2}, {"args": ["--pool-bytes=8GiB"]}, "18Gi", "18Gi"),
        ({"tensorParallelSize": 8}, {"storeBytes": "128Gi"}, "1069312Mi", "1069312Mi"),
        ({"tensorParallelSize": 8}, {"storeBytes": "128Gi", "diskBytes": "1Ti", "hugePages": "auto"}, "16128Mi", "16128Mi"),
        ({}, {"storeBytes": "1GB"}, "5050Mi", "5050Mi"),
        ({"kind": "sglang", "tensorParallelSize": 4}, {"storeBytes": "8Gi"}, "38Gi", "6Gi"),
        ({}, {"resources": {"limits": {"memory": "3G"}}}, "3G", "3G"),
        ({}, {"resources": {"requests": {"memory": "1Gi"}}}, "1Gi", "1Gi"),
    ],
)
def test_sidecar_memory_request_covers_its_kv_pools(engine, sidecar, prefill, decode):
    objects = render({"engine": engine, "sidecar": sidecar})
    assert [get_resources(objects, "sidecar", role)["requests"]["memory"] for role in ("prefill", "decode")] == [prefill, decode]


def test_sidecar_requests_huge_pages_instead_of_memory_and_ephemeral_storage_for_its_disk_tier():
    sidecar = {"storeBytes": "16Gi", "hugePages": "auto", "diskBytes": "100Gi"}
    objects = render({"engine": {"tensorParallelSize": 8}, "sidecar": sidecar})
    assert get_resources(objects, "sidecar") == {
        "limits": {"hugepages-2Mi": "144Gi"},
        "requests": {"cpu": 1, "memory": "2Gi", "ephemeral-storage": "851Gi"},
    }
    [pod] = list_pod_templates(find_workload(objects, "kvferry-prefill"))
    assert {"name": "disk", "emptyDir": {"sizeLimit": "851Gi"}} in pod["spec"]["volumes"]


def test_chart_accepts_huge_pages_for_one_shared_dp_store_unless_expert_parallelism_is_on():
    values = {"engine": {"dataParallelSize": 4}, "sidecar": {"storeBytes": "8Gi", "hugePages": "16Gi"}}
    assert get_resources(render(values), "sidecar")["limits"] == {"hugepages-2Mi": "16Gi"}
    values["engine"]["args"] = ["--enable-expert-parallel"]
    with pytest.raises(HelmError, match="take up to 40Gi"):
        render(values)


def test_engine_gets_no_default_memory_request_if_its_memory_limit_is_set():
    objects = render({"engine": {"tensorParallelSize": 8}, "decode": {"engine": {"resources": {"limits": {"memory": "20Gi"}}}}})
    assert get_resources(objects, "engine")["requests"] == {"cpu": 9, "memory": "36Gi"}
    assert get_resources(objects, "engine", "decode")["requests"] == {"cpu": 9}


@pytest.mark.parametrize(
    "router",
    [
        {},
        {"args": ["--max-inflight-bytes", "4G"]},
        {"resources": {"limits": {"memory": "1Gi"}}},
    ],
)
def test_router_requests_memory_for_the_bodies_in_flight(router):
    container = get_container(render({"router": router}), "router", "router")
    bound = parse(RouterConfig, container["args"], prog="router").max_inflight_bytes
    assert parse_size(container["resources"]["requests"]["memory"]) == pytest.approx(1.3 * bound + (512 << 20), abs=1 << 20)


@pytest.mark.parametrize(("max_replicas", "expected"), [(100, "1844Mi"), (900, "2572Mi")])
def test_router_requests_memory_for_the_largest_fleet(max_replicas, expected):
    scaled = {"autoscaling": {"enabled": True, "maxReplicas": max_replicas, "query": "q"}}
    objects = render({"prefill": {"replicas": 100}, "decode": scaled, "monitoring": {"prometheusUrl": "http://p"}})
    assert get_container(objects, "router", "router")["resources"]["requests"]["memory"] == expected


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
def test_kv_events_are_off_unless_configured(kind):
    own = ["--kv-events-config", "{}"]
    objects = render({"engine": {"kind": kind}, "decode": {"engine": {"kvEvents": True, "args": own}}})
    found = [
        [word for word in get_container(objects, role, "engine")["args"] if "events" in word] for role in ("prefill", "decode")
    ]
    assert found == [[], own[:1]]


def test_sidecar_with_a_secondary_network_is_the_first_regular_container():
    """The resource injector reads only regular containers, and adds what it finds in none of them to the first."""
    objects = render({"rdma": {"enabled": True, "resources": {"example.com/vf": 1}}, "prefill": {"pod": {"annotations": SRIOV}}})
    prefill, decode = (objects["Deployment", f"kvferry-{role}"]["spec"]["template"]["spec"] for role in ("prefill", "decode"))
    assert [(each["name"], each["resources"]["limits"]) for each in prefill["containers"]] == [
        ("sidecar", {"example.com/vf": 1}),
        ("engine", {GPU: 1}),
    ]
    assert "initContainers" not in prefill
    assert [each["restartPolicy"] for each in decode["initContainers"]] == ["Always"]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {
                "engine": {"tensorParallelSize": 8},
                "sidecar": {"storeBytes": "16Gi", "resources": {"limits": {"memory": "144Gi"}}},
            },
            r"144Gi \(8 x 2Gi for staging \+ 8 x 16Gi for the store\).* is 144Gi. Raise it to 146Gi",
        ),
        (
            {"engine": {"kind": "sglang", "args": ["--speculative-algorithm=NEXTN"]}, "sidecar": {"hugePages": "1Gi"}},
            r"2 x 512Mi for staging \+ 512Mi by which the first pool is larger",
        ),
        ({"sidecar": {"hugePages": "2G"}}, "take up to 2Gi .* but sidecar.hugePages is 2G"),
        ({"sidecar": {"hugePages": "auto", "resources": {"limits": {"memory": 1e8}}}}, "process takes at least 256Mi"),
        ({"sidecar": {"hugePages": "2GiB"}}, "must be a Kubernetes quantity"),
        ({"sidecar": {"storeBytes": "1Gi", "diskBytes": "16Gi", "diskVolume": {"size": "16Gi"}}}, "disk tier needs 18Gi"),
        ({"engine": {"connector": {"staging_bytes": "much"}}}, "staging_bytes is much"),
        ({"engine": {"connector": {"sidecar": True}}}, "Remove engine.connector.sidecar"),
        ({"engine": {"args": ["-tp", "two"]}}, "--tensor-parallel-size in engine.args must be a positive number"),
        ({"engine": {"args": ["--nnodes=2"]}}, "Set engine.nodes instead"),
        ({"engine": {"args": ["--port=9000"]}}, "Remove --port"),
        ({"engine": {"nodes": 2}}, "cannot divide evenly"),
        ({"engine": {"nodes": 2, "tensorParallelSize": 2, "dataParallelSize": 3}}, "cannot divide evenly"),
        ({"engine": {"kind": "sglang", "nodes": 2}}, "cannot divide evenly"),
        ({"engine": {"kind": "sglang", "nodes": 2, "dataParallelSize": 2}}, "replicas cannot span nodes"),
        ({"engine": {"kind": "sglang", "nodes": 2, "tensorParallelSize": 2, "pipelineParallelSize": 3}}, "cannot divide evenly"),
        ({"engine": {"nodes": 2, "tensorParallelSize": 2}, "fullnameOverride": "x" * 40}, "shorter fullnameOverride"),
        ({"engine": {"cacheVolume": {"persistent": True}}}, "needs engine.cacheVolume.size"),
        ({"engine": {"cacheClaim": "a", "cacheVolume": {"persistent": True, "size": "1Gi"}}}, "Set either"),
        ({"decode": {"autoscaling": {"enabled": True}}}, "needs monitoring.prometheusUrl"),
        ({"decode": {"autoscaling": {"enabled": True}}, "monitoring": {"prometheusUrl": "u"}}, "needs monitoring.serviceMonitor"),
        ({"decode": {"autoscaling": {"target": "0"}}}, "target"),
        (
            {"decode": {"autoscaling": {"enabled": True, "query": "q", "minReplicas": 5}}, "monitoring": {"prometheusUrl": "u"}},
            "maxReplicas to at least",
        ),
        ({"httpRoute": {"enabled": True}}, "needs httpRoute.parentRefs"),
        ({"httpRoute": {"enabled": True, "parentRefs": [{}]}, "tls": {"secrets": {"https": "own"}}}, "Set httpRoute.caConfigMap"),
    ],
)
def test_values_that_cannot_work_are_refused(values, message):
    with pytest.raises(HelmError, match=message):
        render(values)


def get_pod(objects, component):
    return list_pod_templates(find_workload(objects, f"kvferry-{component}"))[0]["spec"]


@pytest.mark.parametrize("is_sidecar_native", [True, False])
def test_lists_in_pod_specs_are_added_to_those_of_the_chart(is_sidecar_native):
    names = ("initContainers", "containers", "volumes", "imagePullSecrets")
    spec = {name: [{"name": name.lower()}] for name in names}
    annotations = {} if is_sidecar_native else SRIOV
    common = {"image": {"registry": "r", "pullSecrets": [{"name": "ours"}]}, "rdma": {"enabled": True, "resources": {"a/b": 1}}}
    plain = render(common | {"pod": {"annotations": annotations}})
    pod = {"spec": spec | {"hostNetwork": True}, "annotations": annotations}
    merged = render(common | {"pod": pod, "router": {"pod": pod}, "redis": {"pod": pod}})
    for component in ("prefill", "decode", "router", "redis"):
        before = get_pod(plain, component)
        after = get_pod(merged, component)
        assert after["initContainers"] == spec["initContainers"] + before.get("initContainers", [])
        assert [after[name] for name in names[1:]] == [before[name] + spec[name] for name in names[1:]]
        assert (before.get("dnsPolicy"), after["dnsPolicy"]) == (None, "ClusterFirstWithHostNet")


def test_vllm_waits_for_its_engines_as_long_as_the_startup_probe():
    own = {"name": "VLLM_ENGINE_READY_TIMEOUT_S", "value": "7"}
    objects = render({"engine": {"startupSeconds": 3600}, "decode": {"engine": {"env": [own]}}})
    for role, expected in (("prefill", "3608"), ("decode", "7")):
        assert [each["value"] for each in get_container(objects, role, "engine")["env"] if each["name"] == own["name"]] == [
            expected
        ]


def test_max_unavailable_value_reaches_the_stateful_set_update_strategy_unless_it_is_zero():
    engine = {"cacheVolume": {"persistent": True, "size": "1Gi"}}
    objects = render({"engine": engine, "decode": {"engine": {"rollingUpdate": {"maxUnavailable": "25%"}}}})
    assert objects["StatefulSet", "kvferry-decode"]["spec"]["updateStrategy"]["rollingUpdate"] == {"maxUnavailable": "25%"}
    assert "updateStrategy" not in objects["StatefulSet", "kvferry-prefill"]["spec"], "Kubernetes refuses 0"


@pytest.mark.parametrize(
    "args",
    [
        ['--kv-events-config={"replay_endpoint": "tcp://*:7000", "endpoint": "tcp://*:6000"}'],
        ["--kv_events_config", '{"endpoint":"tcp://*:6000","topic":"kv@$(POD_IP)"}'],
        ["--kv-events-config.endpoint", "tcp://*:6000"],
    ],
)
def test_network_policy_admits_a_custom_port_for_kv_events(args):
    objects = render({"engine": {"dataParallelSize": 2, "args": args}})
    assert {"port": 6000, "endPort": 6001} in objects["NetworkPolicy", "kvferry-prefill"]["spec"]["ingress"][0]["ports"]


def test_default_router_grace_period_lets_long_streams_finish():
    objects = render({})
    assert parse(RouterConfig, get_container(objects, "router", "router")["args"], prog="router").stop_seconds == 1800
    assert [get_pod(objects, each)["terminationGracePeriodSeconds"] for each in ("router", "decode")] == [1830, 1808 + 150]


def test_user_supplied_variables_mounts_and_volumes_replace_those_of_the_chart(apiserver):
    own = {
        "env": [{"name": "HOME", "value": "/own"}, {"name": "KVFERRY_LOG_FORMAT", "value": "text"}],
        "volumeMounts": [{"name": "own", "mountPath": "/tmp"}, {"name": "own", "mountPath": "/dev/shm"}],
    }
    pod = {"volumes": [{"name": "own", "emptyDir": {}}, {"name": "tmp", "emptyDir": {"medium": "Memory"}}]}
    namespace = apiserver.create_namespace("restricted")
    apiserver.install(namespace, {"engine": own, "sidecar": own, "pod": pod, "router": own | {"pod": pod}})
    objects = {("Deployment", name): each for name, each in apiserver.list("Deployment", namespace).items()}
    for component, name in (("router", "router"), ("decode", "engine"), ("decode", "sidecar")):
        assert {field: get_container(objects, component, name)[field][-2:] for field in own} == own
        assert get_pod(objects, component)["volumes"][-2:] == pod["volumes"]


def test_router_and_helm_test_pods_inherit_pull_secrets_spread_constraints_and_startup_time():
    spec = {"topologySpreadConstraints": [{"topologyKey": "zone"}], "imagePullSecrets": [{"name": "own"}]}
    objects = render({"router": {"pod": {"spec": spec}}, "decode": {"engine": {"startupSeconds": 7200}}})
    constraints = get_pod(objects, "router")["topologySpreadConstraints"]
    assert [each["topologyKey"] for each in constraints] == ["kubernetes.io/hostname", "zone"]
    assert get_pod(objects, "verify")["imagePullSecrets"] == spec["imagePullSecrets"]
    assert objects["Deployment", "kvferry-router"]["spec"]["progressDeadlineSeconds"] > 7200


def test_network_policies_admit_custom_ports_and_pods_on_the_host_network():
    engine = {
        "kind": "sglang",
        "args": ["--disaggregation-bootstrap-port", 9000],
        "connector": {"device_path": "nixl"},
        "env": [{"name": "UCX_TCP_PORT_RANGE", "value": "100-200"}],
    }
    values = {
        "engine": engine,
        "sidecar": {"args": ["--listen=$(POD_IP):1", "--data-listen", "$(POD_IP):2"]},
        "decode": {"pod": {"spec": {"hostNetwork": True}}},
        "networkPolicy": {"nodeCidrs": ["10.0.0.0/16"]},
    }
    objects = render(values)
    routers, peers, _ = objects["NetworkPolicy", "kvferry-prefill"]["spec"]["ingress"]
    [members] = objects["NetworkPolicy", "kvferry-redis"]["spec"]["ingress"]
    assert [each["port"] for each in peers["ports"]] == [1, 2, 9000, 8000, 100]
    assert [{"ipBlock": {"cidr": "10.0.0.0/16"}} in rule["from"] for rule in (routers, peers, members)] == [False, True, True]


def test_drain_seconds_value_also_limits_the_prestop_wait_for_a_replacement_pod():
    objects = render({"drainSeconds": 100, "fullnameOverride": "x" * 53})
    pod = objects["Deployment", "x" * 53 + "-prefill"]["spec"]["template"]["spec"]
    prefix, seconds = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][3:5]
    assert (seconds, pod["terminationGracePeriodSeconds"]) == ("50", 130)
    assert len(objects["Service", f"{prefix}-ready"]["metadata"]["name"]) == 63


def test_production_recipe_has_a_store_and_keeps_the_admission_defaults():
    rendered = helm("template", "kvferry", CHART, *production.HELM[-2:])
    for setting in ("--store-bytes=16Gi", "KVFERRY_MTLS_DIR", "--http-cert-file", "--api-keys-file", "KVFERRY_AUDIT_KEY"):
        assert setting in rendered
    for flag in ("--max-queue", "--max-requests", "--max-inflight-bytes", "--idle-timeout", "--placement"):
        assert flag not in rendered


@pytest.mark.parametrize("kind", ["requests", "limits"])
def test_automatic_store_fills_the_memory_of_the_sidecar(kind):
    values = {"engine": {"tensorParallelSize": 4}, "sidecar": {"storeBytes": "auto", "resources": {kind: {"memory": "266Gi"}}}}
    # Staging takes 4 x 2Gi, the process 2Gi, and the blocks' state 1Gi.
    assert f"--store-bytes={255 * 1024 // 4}Mi" in get_container(render(values), "prefill", "sidecar")["args"]
    values["sidecar"]["resources"][kind]["memory"] = "10Gi"
    with pytest.raises(HelmError, match="needs 10Gi without a store"):
        render(values)
