"""A real kube-apiserver that has no nodes or controllers.

Other projects' resource types are registered without their schemas. To check against those, set KVFERRY_TEST_CRDS to a directory
of YAML files that define all of them.
"""

import contextlib
import json
import os
import secrets
import ssl
import subprocess
import sys
import time
from pathlib import Path

import httpx
import pytest
import yaml

from tests.fakes.vllm import free_port
from tests.system.deploy.helm import CHART, helm, list_pod_templates

_CUSTOM_KINDS = {
    "ServiceMonitor": "monitoring.coreos.com/v1",
    "PrometheusRule": "monitoring.coreos.com/v1",
    "Certificate": "cert-manager.io/v1",
    "LeaderWorkerSet": "leaderworkerset.x-k8s.io/v1",
    "ScaledObject": "keda.sh/v1alpha1",
    "HTTPRoute": "gateway.networking.k8s.io/v1",
    "BackendTLSPolicy": "gateway.networking.k8s.io/v1",
}
_GROUPS = _CUSTOM_KINDS | {
    "Deployment": "apps/v1",
    "StatefulSet": "apps/v1",
    "EndpointSlice": "discovery.k8s.io/v1",
    "Ingress": "networking.k8s.io/v1",
    "NetworkPolicy": "networking.k8s.io/v1",
}


class ApiServer:
    def __init__(self, http, kubeconfig):
        self._http = http
        self.kubeconfig = kubeconfig

    def list(self, kind, namespace):
        """Return the objects of a kind, by name."""
        items = self._http.get(locate(kind, namespace)).raise_for_status().json()["items"]
        return {each["metadata"]["name"]: each for each in items}

    def create(self, path, body):
        response = self._http.post(path, json=body, params={"fieldValidation": "Strict"})
        assert response.is_success, response.text

    def patch(self, path, body):
        response = self._http.patch(path, json=body, headers={"content-type": "application/merge-patch+json"})
        assert response.is_success, response.text

    def delete(self, path, **options):
        self._http.delete(path, params=options).raise_for_status()

    def evict(self, namespace, pod):
        """Request a pod's eviction, and return whether its disruption budget allowed that."""
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        response = self._http.post(f"{locate('Pod', namespace)}/{pod}/eviction", json=body)
        assert response.status_code in (201, 429), response.text
        return response.is_success

    def watch(self, kind, namespace):
        """Yield an event for each object of a kind, and then for each change."""
        params = {"watch": True, "resourceVersion": 0, "timeoutSeconds": 86400}
        with self._http.stream("GET", locate(kind, namespace), params=params, timeout=None) as response:
            yield from map(json.loads, response.raise_for_status().iter_lines())

    def create_namespace(self, pod_security):
        name = f"test-{secrets.token_hex(4)}"
        self.create(
            "/api/v1/namespaces", {"metadata": {"name": name, "labels": {"pod-security.kubernetes.io/enforce": pod_security}}}
        )
        self.create(locate("ServiceAccount", name), {"metadata": {"name": "default"}})
        return name

    def install(self, namespace, values, *flags, chart=CHART):
        """Install or upgrade the release kvferry, and return Helm's output."""
        arguments = ("upgrade", "--install", "kvferry", chart, f"--namespace={namespace}", *flags)
        return helm(*arguments, values=values, kubeconfig=self.kubeconfig)

    def create_pods(self, namespace):
        """Create one pod from each template, with its claims, as the controllers would. Return the workloads' kinds by name."""
        kinds = {}
        for kind in ("Deployment", "StatefulSet", "LeaderWorkerSet"):
            for name, workload in self.list(kind, namespace).items():
                kinds[name] = kind
                claims = workload["spec"].get("leaderWorkerTemplate", workload["spec"]).get("volumeClaimTemplates", ())
                for index, pod in enumerate(list_pod_templates(workload)):
                    pod["metadata"]["name"] = f"{name}-{index}"
                    for claim in claims:
                        volume = claim["metadata"]["name"]
                        own = f"{volume}-{name}-{index}"
                        self.create(
                            locate("PersistentVolumeClaim", namespace), {"metadata": {"name": own}, "spec": claim["spec"]}
                        )
                        pod["spec"]["volumes"].append({"name": volume, "persistentVolumeClaim": {"claimName": own}})
                    self.create(locate("Pod", namespace), pod)
        return kinds


@contextlib.contextmanager
def run_apiserver(folder, *, has_custom_kinds=True):
    port = free_port()
    token = secrets.token_hex(16)
    subprocess.run([sys.executable, "-m", "kvferry.cli", "certs", folder], check=True)
    (folder / "tokens.csv").write_text(f"{token},test,test,system:masters\n")
    url, client_url, peer_url = f"https://127.0.0.1:{port}", *(f"http://127.0.0.1:{free_port()}" for _ in range(2))
    etcd = f"""etcd --listen-client-urls={client_url} --advertise-client-urls={client_url} --listen-peer-urls={peer_url}
        --initial-advertise-peer-urls={peer_url} --initial-cluster=default={peer_url}"""
    server = f"""kube-apiserver --etcd-servers={client_url} --bind-address=127.0.0.1 --secure-port={port}
        --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24
        --tls-cert-file=server/tls.crt --tls-private-key-file=server/tls.key --token-auth-file=tokens.csv
        --authorization-mode=RBAC --allow-privileged --service-account-issuer={url}
        --service-account-key-file=admin/tls.crt --service-account-signing-key-file=admin/tls.key"""
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": "server/ca.crt"}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (folder / "kubeconfig").write_text(json.dumps(kubeconfig))
    trust = ssl.create_default_context(cafile=folder / "server/ca.crt")
    headers = {"authorization": f"Bearer {token}"}

    def wait_for(path):
        deadline = time.monotonic() + 200
        while all(process.poll() is None for process in processes) and time.monotonic() < deadline:
            with contextlib.suppress(httpx.TransportError):
                if http.get(path).is_success:
                    return
            time.sleep(0.2)
        pytest.fail((folder / "log").read_text()[-4000:])

    with contextlib.ExitStack() as stack, (folder / "log").open("wb") as log:
        processes = []
        for command in (etcd, server):
            process = subprocess.Popen(command.split(), cwd=folder, stdout=log, stderr=log, env={"PATH": os.environ["PATH"]})
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        http = stack.enter_context(httpx.Client(base_url=url, verify=trust, headers=headers, trust_env=False, timeout=60))
        wait_for("/readyz")
        api = ApiServer(http, folder / "kubeconfig")
        for definition in _list_definitions() if has_custom_kinds else ():
            api.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        for kind in _CUSTOM_KINDS if has_custom_kinds else ():
            wait_for(locate(kind, "default"))
        yield api


def _pluralize(kind):
    name = kind.lower()
    return name.removesuffix("y") + ("ies" if name.endswith("y") else "es" if name.endswith("s") else "s")


def locate(kind, namespace):
    group = f"apis/{_GROUPS[kind]}" if kind in _GROUPS else "api/v1"
    return f"/{group}/namespaces/{namespace}/{_pluralize(kind)}"


def _list_definitions():
    if folder := os.environ.get("KVFERRY_TEST_CRDS"):
        for path in Path(folder).glob("*.yaml"):
            yield from filter(None, yaml.load_all(path.read_text(), yaml.CSafeLoader))
        return
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind, api_version in _CUSTOM_KINDS.items():
        group, version = api_version.split("/")
        names = {"kind": kind, "plural": _pluralize(kind)}
        versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
        # The API server requires this annotation in the groups under k8s.io.
        metadata = {"name": f"{names['plural']}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved, a stand-in"}}
        yield {"metadata": metadata, "spec": {"group": group, "scope": "Namespaced", "names": names, "versions": versions}}
