"""Installs the chart's optional workloads and routes into a real kube-apiserver, and upgrades the released chart."""

import pytest
import yaml
from cryptography import x509

from tests.support import released
from tests.system.deploy.helm import HelmError, decode, list_pod_templates
from tests.system.deploy.values import ALL_VALUES, NIXL

# The file has moved between releases, so this is a Git pathspec.
RELEASED_VALUES = ":(glob)tests/**/deploy/all-values.yaml"
STORE = {"storeBytes": "1Gi", "diskBytes": "16Gi", "diskVolume": {"persistent": True, "storageClass": "local-nvme"}}
MONITORING = {"serviceMonitor": True, "prometheusUrl": "http://prometheus.monitoring:9090"}


@pytest.fixture(scope="module")
def released_chart(tmp_path_factory):
    folder = tmp_path_factory.mktemp("released")
    released.extract(folder, released.LATEST, "docker", RELEASED_VALUES)
    return folder / "docker/chart"


@pytest.mark.parametrize(
    ("case", "flags"),
    [
        ("defaults", ()),
        ("defaults", ("--reuse-values",)),
        ("sglang", ("--reuse-values",)),
        ("everything", ("--server-side=false",)),
    ],
)
def test_chart_of_the_last_release_upgrades_in_place(apiserver, released_chart, case, flags):
    [values_file] = released_chart.parents[1].glob("tests/**/all-values.yaml")
    everything = yaml.safe_load(values_file.read_text())
    values = {"defaults": {}, "sglang": {"engine": {"kind": "sglang"}}, "everything": everything}[case]
    namespace = apiserver.create_namespace("privileged")
    apiserver.install(namespace, values, *(flag for flag in flags if "server-side" in flag), chart=released_chart)
    before = apiserver.list("Deployment", namespace)
    apiserver.install(namespace, values, *flags)
    after = apiserver.list("Deployment", namespace)
    assert {name: each["metadata"]["uid"] for name, each in after.items()} == {
        name: each["metadata"]["uid"] for name, each in before.items()
    }
    pod = after["kvferry-prefill"]["spec"]["template"]["spec"]
    assert [each["name"] for each in (*pod.get("initContainers", ()), *pod["containers"])] == ["sidecar", "engine"]
    assert apiserver.create_pods(namespace) == dict.fromkeys(before, "Deployment")


def test_helm_release_can_switch_workload_kinds_and_keeps_its_volume_claims_across_upgrades(apiserver, released_chart):
    namespace = apiserver.create_namespace("restricted")
    apiserver.install(namespace, {}, chart=released_chart)
    values = {
        "prefill": {"sidecar": STORE, "engine": {"cacheVolume": {"persistent": True, "size": "200Gi"}}},
        "decode": {"engine": {"nodes": 2, "tensorParallelSize": 16}, "autoscaling": {"enabled": True, "maxReplicas": 3}},
        "monitoring": MONITORING,
        "serviceAccount": {"create": True},
        "ingress": {"enabled": True},
    }
    apiserver.install(namespace, values, "--reuse-values")
    apiserver.install(namespace, values | {"image": {"registry": "example.com", "tag": 2}})
    assert apiserver.create_pods(namespace) == {
        "kvferry-router": "Deployment",
        "kvferry-redis": "Deployment",
        "kvferry-prefill": "StatefulSet",
        "kvferry-decode-lws": "LeaderWorkerSet",
    }
    claims = {name: each["spec"] for name, each in apiserver.list("PersistentVolumeClaim", namespace).items()}
    assert {name: (each["resources"]["requests"]["storage"], each.get("storageClassName")) for name, each in claims.items()} == {
        "cache-kvferry-prefill-0": ("200Gi", None),
        "disk-kvferry-prefill-0": ("18Gi", "local-nvme"),
    }
    # The sizes in a StatefulSet's claim templates are immutable, as the manual warns.
    values["prefill"]["sidecar"] = STORE | {"diskBytes": "32Gi"}
    with pytest.raises(HelmError, match="Forbidden: updates to statefulset spec"):
        apiserver.install(namespace, values)


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
def test_api_server_accepts_multi_node_engine_workloads_and_their_autoscalers(apiserver, kind):
    namespace = apiserver.create_namespace("privileged")
    scaled = {"autoscaling": {"enabled": True, "behavior": {"scaleDown": {"stabilizationWindowSeconds": 900}}}}
    values = {
        "engine": {"kind": kind, "runAsRoot": True},
        "prefill": scaled | {"engine": {"nodes": 2, "tensorParallelSize": 16}, "sidecar": STORE | {"hugePages": "auto"}},
        "decode": scaled | {"engine": {"dataParallelSize": 8}},
        "nixl": NIXL["nixl"],
        "rdma": ALL_VALUES["rdma"],
        "pod": {"annotations": ALL_VALUES["pod"]["annotations"]},
        "monitoring": MONITORING,
    }
    apiserver.install(namespace, values)
    kinds = apiserver.create_pods(namespace)
    for role, target in (("prefill", "0.3"), ("decode", "0.7")):
        scaler = apiserver.list("ScaledObject", namespace)[f"kvferry-{role}"]["spec"]
        reference = scaler["scaleTargetRef"]
        trigger = scaler["triggers"][0]["metadata"]
        assert kinds[reference["name"]] == reference["kind"]
        assert trigger["threshold"] == target
        assert f'{{namespace="{namespace}",service="kvferry-router",role="{role}"}}' in trigger["query"]

    [(name, group)] = apiserver.list("LeaderWorkerSet", namespace).items()
    assert name not in apiserver.list("Service", namespace)  # The controller needs this name for its own.
    (leader_sidecar, leader), (worker_sidecar, worker) = (each["spec"]["containers"] for each in list_pod_templates(group))
    assert set(leader_sidecar["args"]) - set(worker_sidecar["args"]) == {"--role=prefill"}
    assert leader["resources"]["limits"] == worker["resources"]["limits"] == {"nvidia.com/gpu": 8, "rdma/hca": 1}
    assert ("--headless" in worker["args"]) == ("startupProbe" not in worker) == (kind == "vllm")
    assert len(apiserver.list("PersistentVolumeClaim", namespace)) == 2


def test_ingress_and_httproute_reach_the_router_over_https_and_pods_use_the_service_account(apiserver):
    namespace = apiserver.create_namespace("restricted")
    hosts = ["llm.example.com"]
    values = {
        "ingress": {"enabled": True, "className": "nginx", "hosts": hosts, "tlsSecret": "public"},
        "httpRoute": {"enabled": True, "parentRefs": [{"name": "gateway"}], "hosts": hosts, "paths": ["/v1", "/admin"]},
        "serviceAccount": {"create": True, "annotations": {"eks.amazonaws.com/role-arn": "role"}},
        "router": {"service": {"port": 443}},
    }
    apiserver.install(namespace, values)
    apiserver.create_pods(namespace)
    assert {each["spec"]["serviceAccountName"] for each in apiserver.list("Pod", namespace).values()} == {"kvferry"}
    assert (
        apiserver.list("ServiceAccount", namespace)["kvferry"]["metadata"]["annotations"]["eks.amazonaws.com/role-arn"] == "role"
    )

    [port] = apiserver.list("Service", namespace)["kvferry-router"]["spec"]["ports"]
    [ingress], [route], [policy] = (
        apiserver.list(kind, namespace).values() for kind in ("Ingress", "HTTPRoute", "BackendTLSPolicy")
    )
    [path] = ingress["spec"]["rules"][0]["http"]["paths"]
    assert (path["path"], path["backend"]["service"]) == ("/v1", {"name": "kvferry-router", "port": {"name": port["name"]}})
    assert ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/backend-protocol"] == "HTTPS"
    [backend] = route["spec"]["rules"][0]["backendRefs"]
    assert (backend["name"], backend["port"]) == ("kvferry-router", port["port"])

    validation = policy["spec"]["validation"]
    authority = apiserver.list("ConfigMap", namespace)[validation["caCertificateRefs"][0]["name"]]["data"]["ca.crt"]
    served = x509.load_pem_x509_certificate(decode(apiserver.list("Secret", namespace)["kvferry-https-tls"], "tls.crt").encode())
    served.verify_directly_issued_by(x509.load_pem_x509_certificate(authority.encode()))
    names = served.extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    assert validation["hostname"] in names


@pytest.mark.parametrize(("mode", "memory", "num_warnings"), [("ReadWriteOnce", "1Gi", 4), ("ReadWriteMany", "3Gi", 0)])
def test_install_warns_of_an_unshareable_cache_volume_and_a_small_sidecar_memory_request(apiserver, mode, memory, num_warnings):
    namespace = apiserver.create_namespace("restricted")
    claim = {"metadata": {"name": "cache"}, "spec": {"accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}}}
    apiserver.create(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims", claim)
    values = {"engine": {"cacheClaim": "cache"}, "sidecar": {"resources": {"requests": {"memory": memory}}}}
    assert apiserver.install(namespace, values).count("WARNING") == num_warnings
