"""Renders the chart, and installs it into a real kube-apiserver that has no nodes or controllers."""

import json
import re
import tomllib

import pytest
import yaml
from cryptography import x509

from kvferry.common.options import parse
from kvferry.config import DaemonConfig, RouterConfig
from kvferry.config.verify import VerifyConfig
from kvferry.types import DevicePath
from kvferry.workers.vllm import settings as vllm_settings
from tests.system.deploy.helm import CHART, HelmError, decode, find_workload, get_container, helm, list_pod_templates, render
from tests.system.deploy.values import ALL_VALUES, NIXL

PLAINTEXT = {"tls": {"source": "none"}, "auth": {"enabled": False}, "networkPolicy": {"enabled": False}}
OWN_SECRETS = {"tls": {"source": "existing", "https": False, "secrets": {"router": "a", "sidecar": "b", "redis": "c"}}}
EFA = NIXL | {"nixl": {"resources": {"vpc.amazonaws.com/efa": 32}, "privileged": True}}
_COMPONENT = "app.kubernetes.io/component"


@pytest.mark.parametrize(
    ("values", "pod_security", "num_workloads"),
    [
        (PLAINTEXT | {"engine": {"kind": "sglang"}, "prefill": {"sidecar": {"storeBytes": "1Gi"}}}, "restricted", 4),
        (OWN_SECRETS | {"engine": {"runAsRoot": True}}, "baseline", 4),
        (ALL_VALUES, "privileged", 3),
        (EFA, "privileged", 4),
    ],
    ids=["sglang-in-plaintext", "own-secrets-and-root", "everything", "efa"],
)
def test_chart_installs_and_its_pods_are_admitted(apiserver, values, pod_security, num_workloads):
    namespace = apiserver.create_namespace(pod_security)
    apiserver.install(namespace, values)
    assert len(apiserver.create_pods(namespace)) == num_workloads


@pytest.mark.parametrize("is_on", [False, True])
def test_one_chart_value_enables_the_fastokens_tokenizer_for_vllm_and_sglang(is_on):
    model = {"name": "m", "fastokens": True} if is_on else {"name": "m"}
    switches = {
        "vllm": ("env", {"name": "VLLM_USE_FASTOKENS", "value": "1"}),
        "sglang": ("args", "--tokenizer-backend=fastokens"),
    }
    for kind, (field, switch) in switches.items():
        objects = render({"model": model, "engine": {"kind": kind}})
        assert [switch in get_container(objects, role, "engine")[field] for role in ("prefill", "decode")] == [is_on, is_on]


def test_sglang_and_its_routers_share_an_admin_key_unless_they_have_their_own():
    def list_keys(values):
        objects = render(values)
        containers = [
            get_container(objects, *each) for each in (("router", "router"), ("prefill", "engine"), ("decode", "engine"))
        ]
        return [[each for each in container["env"] if each["name"] == "SGLANG_ADMIN_API_KEY"] for container in containers]

    sglang = {"engine": {"kind": "sglang"}}
    source = {"secretKeyRef": {"name": "kvferry-auth", "key": "engine-admin-key", "optional": True}}
    assert list_keys(sglang) == [[{"name": "SGLANG_ADMIN_API_KEY", "valueFrom": source}]] * 3
    assert "engine-admin-key" in render(sglang)["Secret", "kvferry-auth"]["data"]
    assert list_keys({}) == list_keys(sglang | {"auth": {"enabled": False}}) == [[]] * 3
    own = [{"name": "SGLANG_ADMIN_API_KEY", "value": "mine"}]
    assert list_keys({"engine": {"kind": "sglang", "env": own}, "router": {"env": own}}) == [own] * 3


def test_unknown_pod_field_is_refused(apiserver):
    with pytest.raises(HelmError, match="nodeSelecter"):
        apiserver.install(apiserver.create_namespace("restricted"), {"pod": {"spec": {"nodeSelecter": {"a": "b"}}}})


def test_upgrade_keeps_keys_and_pods_and_renews_certificates(apiserver):
    namespace = apiserver.create_namespace("restricted")
    revisions = []
    for _ in range(2):
        apiserver.install(namespace, {})
        secrets = apiserver.list("Secret", namespace)
        revisions.append((secrets["kvferry-auth"], secrets["kvferry-sidecar-tls"]))
    (old_keys, old), (new_keys, new) = revisions
    assert old_keys["data"] == new_keys["data"]
    assert old["data"]["tls.crt"] != new["data"]["tls.crt"]
    authority = x509.load_pem_x509_certificate(decode(old, "ca.crt").encode())
    x509.load_pem_x509_certificate(decode(new, "tls.crt").encode()).verify_directly_issued_by(authority)
    assert {each["metadata"]["generation"] for each in apiserver.list("Deployment", namespace).values()} == {1}
    assert list(apiserver.create_pods(namespace).values()) == ["Deployment"] * 4


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"model": {}}, "Set model.name"),
        ({"image": {}}, "Set image.registry"),
        ({"decode": {"engine": {"tensorParalelSize": 2}}}, "tensorParalelSize"),
        ({"sidecar": {"storeBytes": "lots"}}, "storeBytes"),
        ({"sidecar": {"diskBytes": "1Gi"}}, "need sidecar.storeBytes"),
        ({"rdma": {"enabled": True}}, "needs rdma.resources"),
        ({"engine": {"connector": {"device_path": "nvlink"}}}, "device_path"),
        ({"decode": {"engine": {"connector": {"device_path": True}}}}, "device_path"),
        ({"engine": {"connector": {"device_path": "rdma"}}}, "needs rdma.enabled"),
        ({"decode": {"engine": {"connector": {"device_path": "nixl"}}}}, "staged for prefill but nixl for decode"),
        (NIXL | {"decode": {"engine": {"runAsRoot": False}}}, "need engine.runAsRoot"),
        ({"nixl": {"enabled": True}}, "enabled"),
        ({"tls": {"source": "existing"}}, "needs tls.secrets"),
        ({"tls": {"source": "certManager"}}, "needs tls.issuerRef"),
    ],
)
def test_invalid_chart_values_are_named_in_the_error(values, message):
    with pytest.raises(HelmError, match=message):
        render(values)


def list_connector_settings(kind):
    with pytest.raises(HelmError, match=r"engine\.connector\.staging_byte is unknown") as refusal:
        render({"engine": {"kind": kind, "connector": {"staging_byte": 1}}})
    return set(re.search(r"the settings are: (.*)\.", str(refusal.value))[1].split(", "))


def test_chart_lists_the_same_connector_settings_as_the_vllm_and_sglang_connectors_accept():
    """The chart sets the socket directory, and runs the sidecar itself."""
    assert list_connector_settings("vllm") == set(vllm_settings._PARSERS) - {"sidecar"}
    sources = "".join(path.read_text() for path in (CHART.parents[1] / "workers/sglang").rglob("*.py"))
    variables = {name.lower() for name in re.findall(r'"KVFERRY_(\w+)"', sources)}
    assert list_connector_settings("sglang") == variables - {"sidecar", "socket_dir"}


def test_chart_passes_helm_lint_and_has_the_package_version():
    helm("lint", "--strict", CHART, values={})
    version = tomllib.loads((CHART.parents[1] / "pyproject.toml").read_text())["tool"]["kvferry"]["version"]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version


def test_prefill_and_decode_values_override_shared_ones_and_reach_the_container_commands():
    objects = render(ALL_VALUES)
    specs = {name: objects["Deployment", f"kvferry-{name}"]["spec"] for name in ("router", "prefill", "decode")}
    assert [spec.get("replicas") for spec in specs.values()] == [None, 1, 0]
    assert (
        parse(RouterConfig, specs["router"]["template"]["spec"]["containers"][0]["args"], prog="router").max_requests == 2000000
    )
    for role, num_gpus, uid, store_bytes in (("prefill", 2, 0, 8 << 30), ("decode", 4, None, 0)):
        engine, sidecar = (get_container(objects, role, name) for name in ("engine", "sidecar"))
        assert engine["image"] == "registry.example.com/kvferry-vllm:20260101"
        assert engine["args"][0] == ALL_VALUES["model"]["name"]
        assert engine["resources"]["limits"] == {"memory": "64Gi", "nvidia.com/gpu": num_gpus}
        assert engine["securityContext"].get("runAsUser") == uid
        arena_gib = num_gpus * (4 + (store_bytes >> 30))
        assert engine["startupProbe"]["failureThreshold"] == (1800 + 4 * arena_gib) // 5
        settings = json.loads(dict(word.split("=") for word in engine["args"][1:])["--kv-transfer-config"])[
            "kv_connector_extra_config"
        ]
        assert settings == {"socket_dir": "/run/kvferry", "staging_bytes": 4 << 30}
        assert sidecar["resources"]["limits"] == {"rdma/hca": 1, "hugepages-2Mi": "28Gi"}
        arguments = [word.replace("$(POD_IP)", "fd00::2").replace("$(POD_NAME)", "pod") for word in sidecar["args"]]
        config = parse(DaemonConfig, arguments, prog="daemon")
        assert (config.listen, config.store_bytes) == ("[fd00::2]:7100", store_bytes)
        rdma = config.rdma
        assert (str(rdma.devices), rdma.gid_index, rdma.traffic_class, rdma.pkey) == ("mlx5_0:1,mlx5_1", 0, 106, 0x8001)
    assert objects["PrometheusRule", "kvferry-alerts"]["spec"]["groups"]
    assert json.loads(objects["ConfigMap", "kvferry-dashboard"]["data"]["kvferry.json"])["panels"]


def test_default_network_policies_expose_only_the_api():
    objects = render({})
    components = ("router", "prefill", "decode", "redis")
    allowed = {}
    labels = {name: objects["Deployment", f"kvferry-{name}"]["spec"]["template"]["metadata"]["labels"] for name in components}

    def select(peer):
        return {name for name in components if peer["podSelector"]["matchLabels"].items() <= labels[name].items()}

    for name in components:
        policy = objects["NetworkPolicy", f"kvferry-{name}"]["spec"]
        assert select(policy) == {name}
        for rule in policy["ingress"]:
            for port in rule["ports"]:
                sources = map(select, rule["from"]) if rule.get("from") else [{"any"}]
                allowed.setdefault(name, {}).setdefault(port["port"], set()).update(*sources)
    members = {"router", "prefill", "decode"}
    pool = {8000: {"router"}, 5557: {"router"}, 7100: members, 7200: {"prefill", "decode"}}
    pools = {role: pool | {7101: {role}} for role in ("prefill", "decode")}
    assert allowed == {"router": {8000: {"any"}}, **pools, "redis": {6379: members}}


def get_engine(objects, role="decode"):
    return get_container(objects, role, "engine")


@pytest.mark.parametrize("path", DevicePath)
@pytest.mark.parametrize("kind", ["vllm", "sglang"])
def test_chart_passes_the_gpu_transport_to_the_engine_and_opens_ports_only_if_nixl_may_be_used(kind, path):
    rdma = {"enabled": True, "resources": {"rdma/sidecar": 1}}
    engine = {"kind": kind, "connector": {"device_path": path.value}, "runAsRoot": True}
    objects = render({"engine": engine, "rdma": rdma, "nixl": {"resources": {"rdma/engine": 2}}})
    for role in ("prefill", "decode"):
        engine = get_engine(objects, role)
        variables = {each["name"]: each.get("value") for each in engine["env"]}
        if kind == "vllm":
            transfer = json.loads(dict(word.split("=") for word in engine["args"][1:])["--kv-transfer-config"])
            assert transfer["kv_connector_extra_config"]["device_path"] == path.value
        else:
            assert variables["KVFERRY_DEVICE_PATH"] == path.value
        rules = objects["NetworkPolicy", f"kvferry-{role}"]["spec"]["ingress"]
        ranges = {
            f"{port['port']}-{port['endPort']}": {peer["podSelector"]["matchLabels"][_COMPONENT] for peer in rule["from"]}
            for rule in rules
            for port in rule["ports"]
            if "endPort" in port
        }
        found = ranges, engine["resources"]["limits"], engine["securityContext"]["capabilities"]["add"]
        if path in (DevicePath.AUTO, DevicePath.NIXL):
            limits = {"nvidia.com/gpu": 1, "rdma/engine": 2}
            assert found == ({variables["UCX_TCP_PORT_RANGE"]: {"prefill", "decode"}}, limits, ["DAC_OVERRIDE", "IPC_LOCK"])
        else:
            assert found == ({}, {"nvidia.com/gpu": 1}, ["DAC_OVERRIDE"])


def test_prestop_hook_of_worker_pods_waits_for_the_leader_pods_whole_grace_period():
    objects = render({"drainSeconds": 100, "engine": {"nodes": 2, "dataParallelSize": 2}})
    hook = get_container(objects, "decode", "engine", is_worker=True)["lifecycle"]["preStop"]["exec"]["command"][-1]
    assert hook == "130"
    pods = list_pod_templates(find_workload(objects, "kvferry-decode"))
    assert [each["spec"]["terminationGracePeriodSeconds"] for each in pods] == [130, 130]


def test_engine_container_is_privileged_only_if_the_values_ask_for_it_and_enable_nixl():
    assert get_engine(render(EFA))["securityContext"]["privileged"]
    for values in (NIXL, EFA | {"engine": {}}):
        assert "privileged" not in get_engine(render(values))["securityContext"]


def test_values_of_a_release_without_nixl_still_render():
    """``helm upgrade --reuse-values`` omits the defaults that the installed release did not have."""
    assert get_engine(render({"nixl": None})) == get_engine(render({}))
    assert (
        get_engine(render({"nixl": None, "engine": {"connector": {"device_path": "auto"}}}))["securityContext"]["capabilities"][
            "add"
        ]
        == []
    )


@pytest.mark.parametrize("user", [1000680000, None])
def test_values_change_or_remove_the_user_of_all_pods(user):
    identity = dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), user)
    pod = {"pod": {"spec": {"securityContext": identity}}}
    objects = render({"router": pod, "redis": pod, **pod})
    pods = [each["spec"]["template"] for (kind, _), each in objects.items() if kind in ("Deployment", "StatefulSet")]
    for each in (*pods, objects["Pod", "kvferry-verify"]):
        assert {name: each["spec"]["securityContext"].get(name) for name in identity} == identity, each["metadata"]


def test_helm_test_pod_runs_kvferry_verify_and_the_network_policy_lets_it_reach_the_router():
    objects = render({"networkPolicy": {"clients": [{"podSelector": {"matchLabels": {"app": "gateway"}}}]}})
    pod = objects["Pod", "kvferry-verify"]
    config = parse(VerifyConfig, pod["spec"]["containers"][0]["args"], {}, prog="verify")
    assert (pod["metadata"]["annotations"]["helm.sh/hook"], config.router) == ("test", "https://kvferry-router:8000")
    for volume in pod["spec"]["volumes"]:
        assert volume["secret"]["items"][0]["key"] in objects["Secret", volume["secret"]["secretName"]]["data"]
    assert "audit-key" in objects["Secret", "kvferry-auth"]["data"]
    for name, container in (("router", "router"), ("prefill", "engine"), ("decode", "engine")):
        containers = objects["Deployment", f"kvferry-{name}"]["spec"]["template"]["spec"]["containers"]
        variables = {each["name"]: each for found in containers if found["name"] == container for each in found["env"]}
        assert variables["KVFERRY_AUDIT_KEY"]["valueFrom"]["secretKeyRef"]["key"] == "audit-key"
    peers = objects["NetworkPolicy", "kvferry-router"]["spec"]["ingress"][0]["from"]
    assert peers[-1]["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert ("Pod", "kvferry-verify") not in render({"auth": {"enabled": False}})
