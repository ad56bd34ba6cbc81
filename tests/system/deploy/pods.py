"""Runs a pod's containers on the stand-in runtime, with the kubelet's volumes, variables, probes and hooks."""

import base64
import os
import re
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import httpx

from tests.system.deploy.helm import find_workload, list_pod_templates

# Like the kubelet, this accepts any certificate and opens a connection for each probe.
_PROBER = httpx.Client(verify=False, trust_env=False, headers={"connection": "close"})  # noqa: S501


class Sandbox:
    """The address and volumes of a pod with the PodSpec ``spec``. ``read_secret`` returns a Secret's data by its name.

    Attributes:
        containers: The latest container of each name.
        variables, mounts: What every container gets in addition to its own.
    """

    def __init__(self, runtime, name, spec, address, read_secret):
        self.name = name
        self.address = address
        self.containers = {}
        self.variables = {}
        self.mounts = {}
        self._runtime = runtime
        self._spec = spec
        self._read_secret = read_secret
        self._written = {}
        self._volumes = {volume["name"]: self._create_volume(volume) for volume in spec.get("volumes", ())}
        self.update_secrets()

    def update_secrets(self):
        """Replace the files of each Secret that has changed, all at once."""
        for volume in self._spec.get("volumes", ()):
            if secret := volume.get("secret"):
                data = self._read_secret(secret["secretName"])
                if data and data != self._written.get(volume["name"]):
                    self._written[volume["name"]] = data
                    _write_secret(self._volumes[volume["name"]], secret, data)

    def start(self, spec):
        """Start the container that ``spec`` describes, and return it."""
        env = dict(self.variables)

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: env.get(match[1], match[0]), text)

        for variable in spec.get("env", ()):
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": field}}}:
                    value = {"metadata.name": self.name, "status.podIP": self.address}[field]
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    value = base64.b64decode(self._read_secret(name)[key]).decode()
                case _:
                    value = expand(variable["value"])
            env[variable["name"]] = value
        security = self._spec["securityContext"] | spec.get("securityContext", {})
        assert security["runAsUser"] or not security["runAsNonRoot"]
        mounts = dict(self.mounts)
        for mount in spec.get("volumeMounts", ()):
            mounts[mount["mountPath"]] = (self._volumes[mount["name"]], mount.get("readOnly", False))
        target, tag = re.search(r"(\w+):([^:]+)$", spec["image"]).groups()
        container = self._runtime.create_container(
            f"{self.name}-{spec['name']}",
            target=target,
            tag=tag,
            address=self.address,
            env=env,
            mounts=mounts,
            uid=security["runAsUser"],
            gid=security["runAsGroup"],
            is_read_only=security.get("readOnlyRootFilesystem", False),
            capabilities=security.get("capabilities", {}).get("add", ()),
        )
        container.start([expand(word) for word in (*spec["command"], *spec.get("args", ()))])
        self.containers[spec["name"]] = container
        return container

    def probe(self, spec, kind):
        """Run a container's probe once, and return whether it succeeded."""
        seconds = spec[kind].get("timeoutSeconds", 1)
        try:
            if "exec" in spec[kind]:
                seconds += 20  # Entering a container starts an interpreter here, which is slow on a busy machine.
                return self.containers[spec["name"]].execute(spec[kind]["exec"]["command"], seconds).returncode == 0
            probe = spec[kind]["httpGet"]
            [port] = [port["containerPort"] for port in spec["ports"] if port["name"] == probe["port"]]
            url = f"{probe.get('scheme', 'HTTP').lower()}://{self.address}:{port}{probe['path']}"
            return _PROBER.get(url, timeout=seconds).is_success
        except (httpx.TransportError, subprocess.TimeoutExpired):
            return False

    def _create_volume(self, volume):
        if "hostPath" in volume:
            return volume["hostPath"]["path"]
        return self._runtime.create_directory(0o2777, gid=self._spec["securityContext"]["fsGroup"])


class Pod(Sandbox):
    """One replica of a rendered workload, without a cluster. Construction starts its containers, and nothing restarts them.

    In a LeaderWorkerSet, ``worker_index`` is the pod's position in its group.
    """

    def __init__(self, runtime, objects, component, index=0, worker_index=0):
        workload = find_workload(objects, component)
        template = list_pod_templates(workload)[worker_index > 0]
        leader = f"{workload['metadata']['name']}-{index}"
        name = f"{leader}-{worker_index}" if worker_index else leader
        group = workload["spec"].get("leaderWorkerTemplate")
        claims = (group or workload["spec"]).get("volumeClaimTemplates", ())
        volumes = [*template["spec"].get("volumes", ()), *({"name": each["metadata"]["name"]} for each in claims)]
        labels = template["metadata"]["labels"].items()
        services = []
        for (kind, service), each in objects.items():
            if kind == "Service" and "clusterIP" not in each["spec"] and each["spec"]["selector"].items() <= labels:
                services.append(service)
        address = runtime.add_host(name, *services)
        spec = template["spec"] | {"volumes": volumes}
        super().__init__(runtime, name, spec, address, lambda secret: objects["Secret", secret]["data"])
        if group:
            self.variables = {"LWS_LEADER_ADDRESS": leader, "LWS_WORKER_INDEX": str(worker_index)}
        self._specs = [*spec.get("initContainers", ()), *spec["containers"]]
        for each in self._specs:
            self.start(each)
            if each.get("restartPolicy") == "Always":
                runtime.wait_for(partial(self.probe, each, "startupProbe"), f"{name} has started")

    def is_ready(self):
        kinds = ("startupProbe", "livenessProbe", "readinessProbe")
        return all(self.probe(spec, kind) for spec in self._specs for kind in kinds if kind in spec)

    def delete(self):
        """Run the preStop hooks and stop the containers, all at once and then native sidecars. Return the hooks' output."""
        for container in self.containers.values():
            container.may_exit = True
        with ThreadPoolExecutor() as threads:
            output = "".join(threads.map(self._stop, self._spec["containers"]))
        return output + "".join(map(self._stop, self._spec.get("initContainers", ())))

    def _stop(self, spec):
        container = self.containers[spec["name"]]
        output = ""
        if "lifecycle" in spec:
            hook = container.execute(spec["lifecycle"]["preStop"]["exec"]["command"])
            output = hook.stdout + hook.stderr
        container.process.terminate()
        container.process.wait(self._spec["terminationGracePeriodSeconds"])
        return output


def _write_secret(directory, secret, data):
    """Write a new version of a Secret's volume, and switch the link through which its files are reached."""
    version = directory / f"..{uuid.uuid4().hex}"
    version.mkdir()
    version.chmod(0o755)
    for item in secret.get("items") or [{"key": key, "path": key} for key in data]:
        path = version / item["path"]
        path.write_bytes(base64.b64decode(data[item["key"]]))
        os.chown(path, 0, directory.stat().st_gid)
        path.chmod(secret["defaultMode"])
        if not (directory / path.name).is_symlink():
            (directory / path.name).symlink_to(f"..data/{path.name}")
    (directory / "..next").symlink_to(version.name)
    (directory / "..next").replace(directory / "..data")
