"""A stand-in for the kubelets of several nodes, which runs the pods that the real scheduler binds to them.

It has the kubelet's order of init containers and sidecars, its probes, restarts, preStop hooks and grace periods. It enforces
no resource limits.
"""

import contextlib
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from tests.system.deploy.pods import Sandbox

_CAPACITY = {"cpu": "64", "memory": "512Gi", "pods": "110", "ephemeral-storage": "1Ti", "nvidia.com/gpu": "8", "rdma/hca": "8"}
_POLL_SECONDS = 0.2
_MIN_GRACE_SECONDS = 2
_MIN_BACKOFF_SECONDS = 10
_MAX_BACKOFF_SECONDS = 300


class Kubelet:
    """Registers the nodes with the API server.

    Attributes:
        nodes: The address of each.
        workers: Every pod that has run, by its UID.
        incidents: The containers that crashed, failed a probe or a hook, or outlasted their grace period.
    """

    def __init__(self, cluster, num_nodes):
        self.nodes = {f"node-{index}": cluster.network.add_host() for index in range(num_nodes)}
        self.workers = {}
        self.incidents = []
        self._cluster = cluster
        for name in self.nodes:
            status = {"capacity": _CAPACITY, "conditions": [{"type": "Ready", "status": "True"}]}
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            cluster.api.create("/api/v1/nodes", {"metadata": metadata, "status": status})
            cluster.api.patch(f"/api/v1/nodes/{name}", {"spec": {"taints": []}})

    def sync(self):
        """Start the pods that have been bound, and stop those that have been deleted."""
        for pod in self._cluster.list("Pod"):
            uid = pod["metadata"]["uid"]
            if "nodeName" not in pod["spec"]:
                continue
            if uid not in self.workers:
                self.workers[uid] = PodWorker(self._cluster, pod)
                self._cluster.spawn(self.workers[uid].run)
            self.workers[uid].update(pod)


class PodWorker:
    """Runs one pod until it is deleted, and reports its status."""

    def __init__(self, cluster, pod):
        self.cluster = cluster
        self.spec = pod["spec"]
        self.name = pod["metadata"]["name"]
        self.deleted = threading.Event()
        self._metadata = pod["metadata"]
        self._path = f"/api/v1/namespaces/{cluster.namespace}/pods/{self.name}"
        self._is_on_host = self.spec.get("hostNetwork", False)
        address = cluster.kubelet.nodes[self.spec["nodeName"]] if self._is_on_host else cluster.network.add_host()
        self.sandbox = Sandbox(cluster.runtime, self.name, self.spec, address, cluster.read_secret)
        if not self._is_on_host or self.spec["dnsPolicy"] == "ClusterFirstWithHostNet":
            self.sandbox.mounts["/etc/resolv.conf"] = (cluster.network.resolver, True)
        self._init = [ContainerWorker(self, each, is_init=True) for each in self.spec.get("initContainers", ())]
        self._main = [ContainerWorker(self, each, is_init=False) for each in self.spec["containers"]]
        self._reported = None

    def update(self, pod):
        self._metadata = pod["metadata"]
        self.sandbox.update_secrets()
        if "deletionTimestamp" in self._metadata:
            self.deleted.set()

    def run(self):
        self.cluster.log(f"{self.name} starts on {self.spec['nodeName']} at {self.sandbox.address}")
        self._report("Pending", is_ready=False)
        for each in self._init:
            self.cluster.spawn(each.run)
            while not (each.has_started or self.deleted.is_set()):
                self.cluster.sleep(_POLL_SECONDS)
        for each in self._main:
            self.cluster.spawn(each.run)
        while not self.deleted.is_set():
            self._report("Running", is_ready=all(each.is_ready for each in (*self._init, *self._main)))
            self.cluster.sleep(_POLL_SECONDS)
        self._terminate()

    def _terminate(self):
        self.cluster.log(f"{self.name} terminates")
        deadline = time.monotonic() + self._metadata["deletionGracePeriodSeconds"]
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda each: each.stop(deadline), self._main))
        for each in reversed(self._init):
            each.stop(deadline)
        if not self._is_on_host:
            self.cluster.runtime.disconnect(self.sandbox.address)
        self.cluster.api.delete(self._path, gracePeriodSeconds=0)
        self.cluster.log(f"{self.name} is gone")

    def _report(self, phase, *, is_ready):
        if (phase, is_ready) == self._reported:
            return
        self._reported = (phase, is_ready)
        self.cluster.log(f"{self.name} is {phase} and {'ready' if is_ready else 'not ready'}")
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        address = self.sandbox.address
        status = {"phase": phase, "podIP": address, "podIPs": [{"ip": address}], "conditions": [condition]}
        self.cluster.api.patch(f"{self._path}/status", {"status": status})


class ContainerWorker:
    """Probes and restarts one container. An init container that is no sidecar counts as started once it has succeeded."""

    def __init__(self, pod, spec, *, is_init):
        self.has_started = False
        self.is_ready = False
        self._pod = pod
        self._spec = spec
        self._cluster = pod.cluster
        self._runs_once = is_init and spec.get("restartPolicy") != "Always"
        self._container = None
        self._starting = threading.Lock()

    def run(self):
        backoff = 0
        while self._start():
            failed_probe = self._watch()
            if self._pod.deleted.is_set():
                return
            if failed_probe:
                self._report(f"failed its {failed_probe}")
                settings = self._pod.spec | self._spec[failed_probe]
                self.stop(time.monotonic() + settings["terminationGracePeriodSeconds"])
            elif self._runs_once and self._container.process.returncode == 0:
                self.has_started = self.is_ready = True
                return
            else:
                self._report(f"exited with {self._container.process.returncode}")
            self.has_started = self.is_ready = False
            self._container.kill()
            self._cluster.sleep(backoff)
            backoff = min(max(2 * backoff, _MIN_BACKOFF_SECONDS), _MAX_BACKOFF_SECONDS)

    def stop(self, deadline):
        """Run the preStop hook, send SIGTERM, and send SIGKILL at ``deadline``."""
        with self._starting:
            container = self._container
        if container is None or container.process.poll() is not None:
            return
        if "lifecycle" in self._spec:
            hook = container.spawn(self._spec["lifecycle"]["preStop"]["exec"]["command"])
            with contextlib.suppress(subprocess.TimeoutExpired):
                if hook.wait(deadline - time.monotonic()):
                    self._report("failed its preStop hook")
        container.process.terminate()
        try:
            container.process.wait(max(deadline - time.monotonic(), _MIN_GRACE_SECONDS))
        except subprocess.TimeoutExpired:
            self._report("outlasted its grace period")
        container.kill()

    def _start(self):
        with self._starting:
            if self._pod.deleted.is_set() or self._cluster.closed.is_set():
                return False
            self._container = self._pod.sandbox.start(self._spec)
            return True

    def _watch(self):
        """Probe until the container exits or its pod is deleted. If a probe requires a restart before that, return its kind."""
        probes = {kind: self._spec[kind] for kind in ("startupProbe", "readinessProbe", "livenessProbe") if kind in self._spec}
        due = {kind: time.monotonic() + probe.get("initialDelaySeconds", 0) for kind, probe in probes.items()}
        num_failures = dict.fromkeys(probes, 0)
        self.has_started = not (self._runs_once or "startupProbe" in probes)
        while self._container.process.poll() is None and not self._pod.deleted.is_set():
            for kind, probe in probes.items():
                if self.has_started == (kind == "startupProbe") or time.monotonic() < due[kind]:
                    continue
                due[kind] = time.monotonic() + probe["periodSeconds"]
                if self._pod.sandbox.probe(self._spec, kind):
                    num_failures[kind] = 0
                    self.has_started = True
                    self.is_ready |= kind == "readinessProbe"
                    continue
                num_failures[kind] += 1
                if num_failures[kind] >= probe["failureThreshold"]:
                    if kind != "readinessProbe":
                        return kind
                    self.is_ready = False
            if "readinessProbe" not in probes:
                self.is_ready = self.has_started
            self._cluster.sleep(_POLL_SECONDS)
        return None

    def _report(self, what):
        incident = f"{self._pod.name}/{self._spec['name']} {what}"
        self._cluster.log(incident)
        self._cluster.kubelet.incidents.append(incident)
