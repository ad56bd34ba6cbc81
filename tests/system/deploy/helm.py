"""Calls Helm on the chart, isolated from the user's clusters and configuration."""

import base64
import json
import os
import subprocess
import tempfile
from pathlib import Path

import yaml

CHART = Path(__file__).parents[3] / "docker/chart"
_REQUIRED = {"image": {"registry": "registry.example.com"}, "model": {"name": "org/model"}}


class HelmError(Exception):
    pass


def helm(*arguments, values=None, kubeconfig=os.devnull):
    with tempfile.TemporaryDirectory() as home:
        result = subprocess.run(
            ["helm", *arguments, *(() if values is None else ("--values=-",))],
            input=json.dumps(_REQUIRED | (values or {})),
            env={"PATH": os.environ["PATH"], "HOME": home, "KUBECONFIG": str(kubeconfig)},
            capture_output=True,
            text=True,
            check=False,
        )
    if result.returncode:
        raise HelmError(result.stdout + result.stderr)
    return result.stdout


def render(values):
    """Return the objects of a release named kvferry, by (kind, name)."""
    documents = yaml.load_all(helm("template", "kvferry", CHART, values=values), yaml.CSafeLoader)
    return {(each["kind"], each["metadata"]["name"]): each for each in documents if each}


def find_workload(objects, name):
    """Return the Deployment, StatefulSet, LeaderWorkerSet or bare Pod of a component, such as kvferry-decode."""
    keys = ("Deployment", name), ("StatefulSet", name), ("LeaderWorkerSet", f"{name}-lws"), ("Pod", name)
    [workload] = [objects[key] for key in keys if key in objects]
    return workload


def list_pod_templates(workload):
    """Return the pod template, or those of the leader and the workers."""
    group = workload["spec"].get("leaderWorkerTemplate")
    return [group["leaderTemplate"], group["workerTemplate"]] if group else [workload["spec"].get("template", workload)]


def get_container(objects, component, name, *, is_worker=False):
    pod = list_pod_templates(find_workload(objects, f"kvferry-{component}"))[is_worker]["spec"]
    [container] = [each for each in (*pod.get("initContainers", ()), *pod["containers"]) if each["name"] == name]
    return container


def decode(secret, key):
    return base64.b64decode(secret["data"][key]).decode()
