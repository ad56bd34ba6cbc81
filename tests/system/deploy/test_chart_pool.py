"""Renders one pool of role ``both``, alone and beside the fixed roles."""

import pytest

from kvferry.common.options import parse
from kvferry.config import DaemonConfig
from kvferry.types import Role
from tests.system.deploy.helm import HelmError, find_workload, get_container, render

POOL = {"roles": ["both"]}
MONITORING = {"monitoring": {"serviceMonitor": True, "prometheusUrl": "http://prometheus.monitoring:9090"}}
COMPONENT = "app.kubernetes.io/component"


def list_objects(objects, component):
    return {key: each for key, each in objects.items() if each["metadata"]["labels"].get(COMPONENT) == component}


def list_peers(objects, component, port):
    rules = objects["NetworkPolicy", f"kvferry-{component}"]["spec"]["ingress"]
    [rule] = [each for each in rules if {"port": port} in each["ports"]]
    return {peer["podSelector"]["matchLabels"][COMPONENT] for peer in rule["from"]}


def test_one_pool_replaces_the_fixed_roles_and_has_all_their_parts():
    scaled = {"autoscaling": {"enabled": True}}
    objects = render(POOL | MONITORING | {"both": scaled, "sidecar": {"storeBytes": "1Gi"}})
    fixed = render(MONITORING | {"decode": scaled})
    assert list_objects(objects, "prefill") == list_objects(objects, "decode") == list_objects(fixed, "both") == {}
    expected = {(kind, name.replace("decode", "both")) for kind, name in list_objects(fixed, "decode")}
    assert list_objects(objects, "both").keys() == expected

    words = get_container(objects, "both", "sidecar")["args"]
    arguments = [word.replace("$(POD_IP)", "10.0.0.2").replace("$(POD_NAME)", "pod") for word in words]
    sidecar = parse(DaemonConfig, arguments, {}, prog="daemon")
    assert (sidecar.role, sidecar.store_bytes) == (Role.BOTH, 1 << 30)
    hook = get_container(objects, "both", "engine")["lifecycle"]["preStop"]["exec"]["command"]
    assert {"kvferry-both", "drain"} < set(hook)

    scaler = objects["ScaledObject", "kvferry-both"]["spec"]
    [trigger] = scaler["triggers"]
    assert (scaler["scaleTargetRef"]["name"], trigger["metadata"]["threshold"]) == ("kvferry-both", "0.7")
    series = 'kvferry_pool_needed_instances{namespace="default",service="kvferry-router",role="both"}'
    assert trigger["metadata"]["query"] == f"avg_over_time(sum(avg by (model) ({series}))[2m:10s])"
    assert trigger["metricType"] == "AverageValue"
    assert not any("--scale-to-zero" in word for word in get_container(objects, "router", "router")["args"])


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ("kvferry_pool_needed_instances", "AverageValue", "0.7")),
        ({"target": 0.4}, ("kvferry_pool_pressure", "Value", "0.4")),
        ({"query": "mine"}, ("mine", "Value", "0.3")),
        ({"target": 0.4, "minReplicas": 0}, ("kvferry_pool_needed_instances", "AverageValue", "0.4")),
    ],
)
def test_target_or_query_of_a_prefill_pool_still_refers_to_its_pressure(settings, expected):
    objects = render(MONITORING | {"prefill": {"autoscaling": {"enabled": True} | settings}})
    [trigger] = objects["ScaledObject", "kvferry-prefill"]["spec"]["triggers"]
    assert expected[0] in trigger["metadata"]["query"]
    assert (trigger["metricType"], trigger["metadata"]["threshold"]) == expected[1:]


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
def test_routers_are_told_which_model_may_scale_to_zero(kind):
    scaled = {"autoscaling": {"enabled": True, "minReplicas": 0}}
    values = {"model": {"name": "org/m", "servedName": "m"}, "engine": {"kind": kind}, "prefill": scaled, "decode": scaled}
    objects = render(MONITORING | values)
    assert objects["ScaledObject", "kvferry-decode"]["spec"]["minReplicaCount"] == 0
    assert {"--scale-to-zero=m", f"--engine={kind}"} < set(get_container(objects, "router", "router")["args"])


def test_model_scales_to_zero_under_the_name_that_the_engines_arguments_give_it():
    both = {"autoscaling": {"enabled": True, "minReplicas": 0}, "engine": {"args": ["--served-model-name", "chat"]}}
    objects = render(MONITORING | POOL | {"model": {"name": "org/m"}, "both": both})
    assert "--scale-to-zero=chat" in get_container(objects, "router", "router")["args"]


def test_sglang_pool_has_plain_servers_with_a_store_and_no_staging_memory():
    objects = render(POOL | {"both": {"engine": {"kind": "sglang", "tensorParallelSize": 4}}, "sidecar": {"storeBytes": "8Gi"}})
    arguments = get_container(objects, "both", "engine")["args"]
    assert "--enable-hierarchical-cache" in arguments
    assert not any(each.startswith("--disaggregation") for each in arguments)
    sidecar = get_container(objects, "both", "sidecar")
    assert {"--role=both", "--pool-bytes=2Mi", "--grow-pool"} < set(sidecar["args"])
    assert sidecar["resources"]["requests"]["memory"] == f"{4 * (8192 + 2) + 2048}Mi"
    assert "SGLANG_ADMIN_API_KEY" in [each["name"] for each in get_container(objects, "router", "router")["env"]]


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
def test_moving_to_one_pool_restarts_no_pod_and_cuts_off_none_that_drains(kind):
    stages = ["prefill", "decode"], ["prefill", "decode", "both"], ["both"]
    fixed, mixed, pool = (render({"roles": roles, "engine": {"kind": kind}}) for roles in stages)
    for before, after, kept in (
        (fixed, mixed, ("router", "redis", "prefill", "decode")),
        (mixed, pool, ("router", "redis", "both")),
    ):
        for component in kept:
            old, new = (find_workload(each, f"kvferry-{component}")["spec"] for each in (before, after))
            # The routers' deadline follows the slowest engine's start, and changing it restarts nothing.
            assert old | {"progressDeadlineSeconds": 0} == new | {"progressDeadlineSeconds": 0}
    engines = {"prefill", "decode", "both"}
    assert [list_peers(mixed, role, 7200) for role in engines] == [engines] * 3
    assert list_peers(pool, "both", 7200) == engines
    assert list_peers(pool, "redis", 6379) == {"router", *engines}


def test_values_of_a_release_without_roles_still_render():
    """``helm upgrade --reuse-values`` omits the defaults that the installed release did not have."""
    assert render({"roles": None, "both": None}).keys() == render({}).keys()
    assert ("Deployment", "kvferry-both") in render(POOL | {"both": None})


def test_pool_values_override_shared_ones_and_size_the_routers():
    own = {"replicas": 201, "engine": {"nodes": 2, "tensorParallelSize": 16}}
    objects = render(
        POOL | {"both": own, "pod": {"spec": {"hostNetwork": True}}, "networkPolicy": {"nodeCidrs": ["10.0.0.0/16"]}}
    )
    assert objects["LeaderWorkerSet", "kvferry-both-lws"]["spec"]["replicas"] == 201
    assert get_container(objects, "router", "router")["resources"]["requests"]["memory"] == "2026Mi"
    rules = objects["NetworkPolicy", "kvferry-both"]["spec"]["ingress"]
    assert {"ipBlock": {"cidr": "10.0.0.0/16"}} in rules[-1]["from"]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"roles": ["prefill"]}, "roles must include both, or prefill and decode"),
        ({"roles": ["pool"]}, "roles"),
        ({"roles": ["decode", "both"], "both": {"engine": {"connector": {"device_path": "nixl"}}}}, "decode but nixl for both"),
    ],
)
def test_roles_that_cannot_serve_are_refused(values, message):
    with pytest.raises(HelmError, match=message):
        render(values)


def test_pool_installs_and_its_values_cause_a_warning_until_roles_names_it(apiserver):
    namespace = apiserver.create_namespace("restricted")
    values = {"both": {"replicas": 4}}
    assert "have no effect until `roles` includes it" in apiserver.install(namespace, values)
    assert "WARNING" not in apiserver.install(namespace, values | POOL)
    assert apiserver.create_pods(namespace).keys() == {"kvferry-router", "kvferry-redis", "kvferry-both"}
