"""A cluster with the real API server, controller manager and scheduler, and what an operator does to it."""

import contextlib
import os
import subprocess
import threading
import time
import traceback

from tests.system.deploy.apiserver import locate, run_apiserver
from tests.system.deploy.cluster.network import Network
from tests.system.deploy.helm import helm
from tests.system.deploy.kubelet import Kubelet

_WATCHED_KINDS = ("Pod", "Secret", "Service", "EndpointSlice", "NetworkPolicy")
# The stand-in nodes send no heartbeats.
_COMMANDS = (("kube-controller-manager", "--controllers=*,-node-lifecycle-controller"), ("kube-scheduler",))


class _ClosedError(Exception):
    """Ends a thread of a cluster that is closing."""


class Cluster:
    """Runs the pods of one namespace until ``runtime`` closes. Its folder has each container's log, and ``events.log``."""

    def __init__(self, runtime, num_nodes=2, *, has_custom_kinds=False):
        self.runtime = runtime
        self.closed = threading.Event()
        self._objects = {kind: {} for kind in _WATCHED_KINDS}
        self._threads = []
        self._errors = []
        self._events = runtime.folder / "events.log"
        self._control_plane = contextlib.ExitStack()
        runtime.on_close.callback(self._close)
        apiserver = run_apiserver(runtime.create_directory(), has_custom_kinds=has_custom_kinds)
        self.api = self._control_plane.enter_context(apiserver)
        self.namespace = self.api.create_namespace("privileged")
        for command in _COMMANDS:
            self._start_component(command)
        self.network = Network(self)
        self.kubelet = Kubelet(self, num_nodes)
        for kind in _WATCHED_KINDS:
            self.spawn(self._watch, kind)
        self.spawn(self._repeat, self.network.sync)
        self.spawn(self._repeat, self.kubelet.sync)

    def list(self, kind):
        return list(self._objects[kind].values())

    def get(self, kind, name):
        return self._objects[kind].get(name)

    def read_secret(self, name):
        return (self.get("Secret", name) or {}).get("data")

    def list_pods(self, component=""):
        """Return the kubelet's workers for the pods of a component, such as decode."""
        workers = (self.kubelet.workers.get(pod["metadata"]["uid"]) for pod in self.list("Pod"))
        return [each for each in workers if each and each.name.startswith(f"kvferry-{component}")]

    def install(self, values, *flags, **options):
        """Install or upgrade the release, and wait for its rollout."""
        self.log("helm upgrade --install")
        self.api.install(self.namespace, values, *flags, **options)
        self.settle()

    def run_helm(self, command):
        self.log(f"helm {command}")
        helm(command, "kvferry", f"--namespace={self.namespace}", kubeconfig=self.api.kubeconfig)
        self.settle()

    def delete(self, *pods):
        for pod in pods:
            self.api.delete(f"{locate('Pod', self.namespace)}/{pod.name}")
        self.settle()

    def cordon(self, node, *, is_cordoned=True):
        self.api.patch(f"/api/v1/nodes/{node}", {"spec": {"unschedulable": is_cordoned}})

    def drain(self, node):
        """Evict a node's pods as kubectl does, and uncordon it. Return the pods that a disruption budget held back at first."""
        self.log(f"drain {node}")
        self.cordon(node)
        remaining = [pod.name for pod in self.list_pods() if pod.spec["nodeName"] == node]
        assert remaining
        refused = set()

        def evict():
            remaining[:] = [name for name in remaining if not self.api.evict(self.namespace, name)]
            refused.update(remaining)
            return not remaining

        self.wait_for(evict, f"the pods of {node} are evicted")
        self.settle()
        self.cordon(node, is_cordoned=False)
        return refused

    def settle(self):
        self.wait_for(self._is_settled, "all pods are up to date and ready")

    def wait_for(self, condition, what, seconds=900):
        deadline = time.monotonic() + seconds
        while not condition():
            assert not self._errors, self._errors[0]
            assert time.monotonic() < deadline, f"timed out before {what}:\n{self._events.read_text()[-4000:]}"
            time.sleep(0.5)

    def log(self, line):
        with self._events.open("a") as events:
            print(time.strftime("%H:%M:%S"), line, file=events)

    def spawn(self, function, *arguments):
        """Call ``function`` in a thread. If it raises, so does the test's next wait."""

        def run():
            try:
                function(*arguments)
            except Exception:  # noqa: BLE001 - the test reports it
                self._errors.append(traceback.format_exc())

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        self._threads.append(thread)

    def sleep(self, seconds):
        """Pause a spawned thread, or end it if the cluster closes."""
        if self.closed.wait(seconds):
            raise _ClosedError

    def _is_settled(self):
        if not all(map(_is_serving, self.list("Pod"))):
            return False
        num_wanted = 0
        for kind in ("Deployment", "StatefulSet"):
            for workload in self.api.list(kind, self.namespace).values():
                status = workload["status"]
                counts = {status.get(name, 0) for name in ("replicas", "updatedReplicas", "readyReplicas")}
                if status.get("observedGeneration") != workload["metadata"]["generation"]:
                    return False
                if counts != {workload["spec"]["replicas"]}:
                    return False
                num_wanted += workload["spec"]["replicas"]
        pods = self.api.list("Pod", self.namespace).values()  # The watch may lag.
        return len(pods) == num_wanted and all(map(_is_serving, pods))

    def _start_component(self, command):
        flags = (f"--kubeconfig={self.api.kubeconfig}", "--leader-elect=false", "--secure-port=0")
        with (self.runtime.folder / f"{command[0]}.log").open("wb") as log:
            process = subprocess.Popen([*command, *flags], stdout=log, stderr=log, env={"PATH": os.environ["PATH"]})
        self._control_plane.enter_context(process)
        self._control_plane.callback(process.kill)

    def _watch(self, kind):
        for event in self.api.watch(kind, self.namespace):
            name = event["object"]["metadata"]["name"]
            if event["type"] == "DELETED":
                del self._objects[kind][name]
            else:
                self._objects[kind][name] = event["object"]
        raise ConnectionError(f"the watch of {kind} has ended")

    def _repeat(self, function):
        while True:
            function()
            self.sleep(0.2)

    def _close(self):
        self.closed.set()
        for container in self.runtime.containers:
            container.kill()
        self._control_plane.close()
        for thread in self._threads:
            thread.join(30)


def _is_serving(pod):
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]
