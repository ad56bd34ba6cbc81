"""A stand-in for a container runtime, which needs root.

A container has its own root directory, user and capabilities, and a network namespace on an isolated bridge.
Unless its image was built, it sees the host's system directories, this checkout and the test environments, all read-only.
"""

import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests.system.deploy import enter

ROOT = Path(__file__).parents[3]
GATEWAY = "10.88.0.1"
DOCKERFILE = (ROOT / "docker/Dockerfile").read_text()
# The interpreter that stands in for each engine image. Other images use this one.
ENGINE_PYTHONS = {engine: os.environ.get(f"KVFERRY_{engine.upper()}_PYTHON", "") for engine in ("vllm", "sglang")}
_ENTRY_POINTS = {"python": "", "python3": "", "kvferry": "-m kvferry.cli", "vllm": "-m vllm.entrypoints.cli.main"}
_SYSTEM_DIRECTORIES = ("/bin", "/etc", "/lib", "/lib64", "/sbin", "/sys", "/usr")


class Container:
    """Runs commands with one set of mounts, variables and credentials."""

    def __init__(self, runtime, name, spec):
        self._runtime = runtime
        self._spec = spec
        self.log = runtime.folder / f"{name}.log"
        self.process = None
        self.may_exit = False
        self._processes = []

    def start(self, command):
        self.process = self.spawn(command)
        self._runtime.containers.append(self)
        self._runtime.stack.callback(self.kill)

    def spawn(self, command):
        """Start a process that writes to the container's log and is killed with the container."""
        with self.log.open("ab") as log:
            process = subprocess.Popen(self._wrap(command), stdout=log, stderr=log, start_new_session=True)
        self._processes.append(process)
        return process

    def execute(self, command, seconds=300):
        return subprocess.run(
            self._wrap(command), capture_output=True, text=True, timeout=seconds, check=False, start_new_session=True
        )

    def read_status(self, field):
        return re.search(rf"^{field}:\s+(\S+)", Path(f"/proc/{self.process.pid}/status").read_text(), re.MULTILINE)[1]

    def _wrap(self, command):
        return [sys.executable, "-IS", enter.__file__, json.dumps(self._spec | {"command": command})]

    def kill(self):
        processes = self._processes
        self._processes = []
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


class Runtime:
    """Hosts and containers that last until ``stack`` closes. Until then, the calling thread is on their bridge."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        self.containers = []
        self.images = {}  # by Dockerfile target
        self.trees = {}  # By image tag: the source tree that replaces this checkout.
        self.pythons = dict(ENGINE_PYTHONS)
        self.vllm_script = None  # It replaces the command vllm.
        self.on_close = contextlib.ExitStack()  # The owner closes this before ``stack``.
        self._numbers = itertools.count()
        self._networks = {}
        (folder / "hosts").write_text("127.0.0.1 localhost\n")
        (folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        stack.callback(enter.join_network, stack.enter_context(Path("/proc/thread-self/ns/net").open()))  # noqa: SIM115
        with self._create_network().open() as namespace:
            enter.join_network(namespace)
        run_ip("link add name pods address 02:00:00:00:00:01 up type bridge")
        run_ip(f"address add {GATEWAY}/24 dev pods")

    def add_host(self, *names, is_routed=False):
        """Create a network namespace that ``names`` resolve to, and return its address.

        If ``is_routed``, all its packets pass through the gateway's firewall.
        """
        number = len(self._networks) + 2
        network = self._create_network()
        address = f"10.88.0.{number}"
        self._networks[address] = network
        run_ip(f"link add veth{number} master pods up type veth peer name eth0 netns {network.name}")
        run_ip(f"-n {network.name} address add {address}/{32 if is_routed else 24} dev eth0")
        run_ip(f"-n {network.name} link set eth0 up")
        if is_routed:
            run_ip(f"-n {network.name} route add 10.0.0.0/8 via {GATEWAY} dev eth0 onlink")
        with (self.folder / "hosts").open("a") as hosts:
            print(address, *names, file=hosts)
        return address

    def disconnect(self, address):
        """Remove a host's interface, so that nothing answers at its address."""
        run_ip(f"-n {self._networks[address].name} link delete eth0")

    def create_directory(self, mode=0o755, uid=0, gid=0):
        path = self.folder / str(next(self._numbers))
        path.mkdir()
        os.chown(path, uid, gid)
        path.chmod(mode)
        return path

    def create_container(self, name, *, target, address, env, mounts, uid, gid, is_read_only, capabilities=(), tag=""):
        """Prepare a container of the Dockerfile's ``target``. ``mounts`` maps each path to (source, is_read_only)."""
        if image := self.images.get(target):
            table = {"/": (image.root, True), "/sys": ("/sys", True)}
            variables = image.variables
        else:
            tree = self.trees.get(tag, ROOT)
            table = self._mount_host(target, tree)
            variables = {"PATH": "/image:/usr/bin:/bin", "PYTHONPATH": str(tree)}
        table |= {"/dev": ("/dev", False), "/proc": ("/proc", False)}
        table |= {f"/etc/{file}": (self.folder / file, True) for file in ("hosts", "resolv.conf")}
        table["/dev/shm"] = (self.create_directory(0o1777), False)
        if not is_read_only:
            table["/tmp"] = (self.create_directory(0o1777), False)
        spec = {
            "root": str(self.create_directory()),
            "network": str(self._networks[address]),
            "mounts": {str(path): (str(source), flag) for path, (source, flag) in (table | mounts).items()},
            "env": variables | {"HOME": "/var/lib/kvferry"} | env,
        }
        return Container(self, name, spec | {"uid": uid, "gid": gid, "capabilities": list(capabilities)})

    def wait_for(self, condition, what, seconds=900, interval=0.5):
        """Poll ``condition``. Fail with the logs if a container exits or the time runs out."""
        deadline = time.monotonic() + seconds
        while not condition():
            for container in self.containers:
                assert container.may_exit or container.process.poll() is None, container.log.read_text()[-8000:]
            assert time.monotonic() < deadline, "\n".join([what, *(each.log.read_text()[-1500:] for each in self.containers)])
            time.sleep(interval)

    def _mount_host(self, target, tree):
        """Return the mounts that stand in for an image."""
        python = Path(self.pythons.get(target, sys.executable))
        python = python.parent.resolve() / python.name  # The environment may be a link out of the checkout.
        shared = (*_SYSTEM_DIRECTORIES, tree, sys.base_prefix, python.parents[1])
        return {path: (path, True) for path in shared if Path(path).exists()} | {"/image": (self._create_image(python), True)}

    def _create_image(self, python):
        image = self.create_directory()
        entry_points = dict(_ENTRY_POINTS)
        if self.vllm_script:
            shutil.copy(self.vllm_script, image / "serve.py")
            entry_points["vllm"] = "/image/serve.py"
        for name, arguments in entry_points.items():
            (image / name).write_text(f'#!/bin/sh\nexec "{python}" {arguments} "$@"\n')
            (image / name).chmod(0o755)
        capability, name = re.search(r"setcap (\S+) /usr/local/bin/(\S+)", DOCKERFILE).groups()
        subprocess.run(["setcap", capability, shutil.copy("/usr/bin/setpriv", image / name)], check=True)
        return image

    def _create_network(self):
        name = f"kvferry-deploy-{os.getpid()}-{next(self._numbers)}"
        run_ip(f"netns add {name}")
        self.stack.callback(run_ip, f"netns delete {name}")
        run_ip(f"-n {name} link set lo up")
        return Path("/run/netns", name)


def run_ip(arguments):
    subprocess.run(["ip", *arguments.split()], check=True)
