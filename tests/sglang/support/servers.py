"""Starts SGLang servers, sidecars and routers. Starting does not block, so start all that a test needs before waiting."""

import contextlib
import json
import os
import signal
import subprocess
import time
from itertools import count, islice
from pathlib import Path

import httpx

from tests.fakes import verify
from tests.support import healthy_fleets
from tests.support.preloading import Preloaded, preload_router, preload_sidecar

PYTHON = os.environ.get("KVFERRY_SGLANG_PYTHON", "")
PAGE_SIZE = 16
ADMIN_KEY = "test-admin-key"  # Without one, SGLang disables routes such as /pause_generation.
CPU_ENVIRONMENT = {
    "PYTHONPATH": f"{Path(__file__).parents[1] / 'cpu'}:{Path(__file__).parents[3]}",
    "PATH": f"{Path(PYTHON).parent}:{os.environ['PATH']}",  # HiCache compiles an extension with ninja.
    "TORCH_EXTENSIONS_DIR": str(Path(PYTHON).parent.parent / "extensions"),
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_ADMIN_API_KEY": ADMIN_KEY,
    "SGLANG_HOST_IP": "127.0.0.1",
    "MC_TCP_BIND_ADDRESS": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "PYTHONDONTWRITEBYTECODE": "",  # Otherwise each server could compile SGLang anew.
}
CPU_ARGUMENTS = ("--device=cpu", "--attention-backend=torch_native", "--disable-overlap-schedule", "--sleep-on-idle")
AGENT_FLAGS = (
    *("--tool-call-parser=qwen", "--reasoning-parser=qwen3", "--enable-cache-report"),
    "--load-snapshot-publish-interval=1",  # Tests slow the steps down, and wait until /v1/loads shows their requests.
)
PRELOADED = Preloaded(
    PYTHON,
    "tests.sglang.support.imports",
    late=(
        *(f"KVFERRY_{name}" for name in ("ADMIN_KEY", "DEVICE_PATH", "DIRECTORY", "SIDECAR", "SOCKET_DIR", "STAGING", "TEST")),
        *(f"SGLANG_{name}" for name in ("CPU_OMP", "ENABLE_DISAGG", "MAMBA", "MAX_NEW_TOKENS", "SWA_EVICTION", "TEST_RETRACT")),
        "KVFERRY_FEATURES",
        "SGLANG_DISAGG_STAGING_BUFFER",
        "SGLANG_MOONCAKE_CUSTOM_MEM_POOL",
        "UCX_",
    ),
)
PRELOADED_ROUTER = preload_router()

http = httpx.Client(timeout=180, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
ports = count(20000)  # The network namespace is private, and these are below the ephemeral range.


def wait_until(condition, what, seconds=120):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)
    return result


def build_hicache_arguments(socket_dir=None, **options):
    backend = {"backend_name": "kvferry", "module_path": "kvferry.workers.sglang.hicache", "class_name": "KvferryStorage"}
    backend |= {"interface_v1": 1, **options}
    if socket_dir is not None:
        backend["socket_dir"] = str(socket_dir)
    return (
        *("--enable-hierarchical-cache", "--hicache-ratio=2", "--hicache-io-backend=direct"),
        *("--hicache-mem-layout=page_first_direct", "--hicache-storage-prefetch-policy=wait_complete"),
        *("--hicache-storage-backend=dynamic", f"--hicache-storage-backend-extra-config={json.dumps(backend)}"),
    )


def wait_for_instances(router, *instances):
    """Wait until a router has found these instances ready."""

    def count_ready():
        ready = router.get("/ready").json()
        return sum(any(ready[role].get(each.url) for role in ("prefill", "decode")) for each in instances)

    for server in (*instances, router):
        server.wait()
    wait_until(lambda: count_ready() == len(instances), "the router has found all instances")


def group_urls(*instances):
    """Return the router's settings ``prefill`` and ``decode`` for these instances."""
    return {role: tuple(each.url for each in instances if each.mode in (role, "both")) for role in ("prefill", "decode")}


def list_urls(*instances):
    """Return the router's flags that name these instances."""
    flags = []
    for role, urls in group_urls(*instances).items():
        flags += [f"--{role}={url}" for url in urls]
    return flags


class Server:
    """A process group with an HTTP port. It can be killed and started again."""

    def __init__(self, log, command, port, environment, ready_path):
        self.log = log
        self.url = f"http://127.0.0.1:{port}"
        self._command = [each if isinstance(each, str) else str(each) for each in command]
        self._environment = environment
        self._ready_path = ready_path
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command, env=os.environ | self._environment, stdout=log, stderr=log, process_group=0
            )
        return self

    def wait(self):
        wait_until(self._is_ready, f"the server is ready (see {self.log})", 600)
        return self

    def signal(self, number):
        if self.process.returncode is None:
            os.killpg(self.process.pid, number)

    def kill(self):
        self.signal(signal.SIGKILL)
        self.process.wait()

    def get(self, path):
        return http.get(self.url + path)

    def post(self, path, **body):
        return http.post(self.url + path, json=body, headers={"authorization": f"Bearer {ADMIN_KEY}"})

    def generate(self, tokens, num_tokens=8, **fields):
        """Return the response of a greedy ``/generate``."""
        sampling = {"temperature": 0, "max_new_tokens": num_tokens, "ignore_eos": True}
        return self.post("/generate", input_ids=tokens, sampling_params=sampling, **fields)

    def sum_metric(self, prefix):
        return sum(float(line.split()[-1]) for line in self.get("/metrics").text.splitlines() if line.startswith(prefix))

    def _is_ready(self):
        # WNOWAIT keeps the process ID reserved, so that kill() can still address the group.
        assert not os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT), self.log.read_text()[-5000:]
        with contextlib.suppress(httpx.TransportError):
            return self.get(self._ready_path).status_code == 200


class Servers(contextlib.ExitStack):
    """Kills the servers that it started on exit. Their logs and sockets are in ``directory``."""

    def __init__(self, directory, model):
        super().__init__()
        self.directory = directory
        self.model = model

    def start(self, name, command, port, environment=None, ready_path="/health"):
        server = Server(self.directory / f"{name}.log", command, port, environment or {}, ready_path)
        self.callback(server.kill)
        return server

    def start_sglang(self, name, *arguments, tp_size=1, pp_size=1, port=None, overlaps=False, spawns=False, **environment):
        """Start SGLang. ``arguments`` override the defaults. ``overlaps`` selects the scheduler that GPUs use by default.

        With ``spawns``, nothing is imported in advance and no process is forked, as in production.
        """
        port = port or next(ports)
        cores = sorted(os.sched_getaffinity(0))
        command = [
            *(PRELOADED, "-m", "tests.sglang.support.launch_server"),
            *(f"--model-path={self.model}", "--served-model-name=tiny", "--dtype=float32"),
            *("--host=127.0.0.1", f"--port={port}", f"--tp-size={tp_size}", f"--pp-size={pp_size}", *CPU_ARGUMENTS),
            *("--max-total-tokens=4096", "--max-running-requests=8", f"--page-size={PAGE_SIZE}", *arguments),
        ]
        if any(each.startswith("--attn-dp-size") for each in arguments):  # SGLang takes the ports that follow this one.
            command.append(f"--dist-init-addr=127.0.0.1:{min(islice(ports, 16))}")
            if healthy_fleets.IS_ON:  # An idle rank would hold up the others for a second, which verify rightly reports as slow.
                command.remove("--sleep-on-idle")
        if spawns:
            command[:3] = PYTHON, "-m", "sglang.launch_server"
            environment["OMP_NUM_THREADS"] = "2"  # With one thread, cpu_patches makes SGLang fork.
        if overlaps:
            command.remove("--disable-overlap-schedule")
        if (size := tp_size * pp_size) > 1:
            environment["SGLANG_CPU_OMP_THREADS_BIND"] = "|".join(str(cores[rank % len(cores)]) for rank in range(size))
        return self.start(name, command, port, CPU_ENVIRONMENT | environment)

    def start_instance(
        self, name, mode, *arguments, backend="kvferry", router=None, has_store=False, is_managed=False, disk=(), **options
    ):
        """Start an instance of the mode prefill, decode or both. With kvferry, its ``sidecar`` announces it to ``router``."""
        port = next(ports)
        bootstrap_port = port if "SGLANG_RUST_SERVER" in options else next(ports)
        sidecar = None
        if backend == "kvferry" and not is_managed:
            announced = [f"--directory={router.directory}", f"--engine-url={port}"] if router else []
            store = ["--store-bytes=32MiB", *disk] if has_store else []
            sidecar = self.start_sidecar(name, "--pool-bytes=1MiB", "--grow-pool", "--verify=full", *announced, *store)
            arguments = (*build_hicache_arguments(sidecar.socket_dir), *arguments) if has_store else arguments
            options["KVFERRY_SOCKET_DIR"] = str(sidecar.socket_dir)
        flags = {"mode": mode, "transfer-backend": backend, "bootstrap-port": bootstrap_port}
        if mode == "both":
            flags = {}
        if mode == "decode":
            flags["decode-retraction-backup"] = "cpu_tensor"  # The default needs CUDA.
        server = self.start_sglang(
            name, *(f"--disaggregation-{flag}={value}" for flag, value in flags.items()), *arguments, port=port, **options
        )
        server.sidecar = sidecar
        server.bootstrap_port = bootstrap_port
        server.mode = mode
        server.router = router
        return server

    def verify_fleet(self, *instances):
        """With ``--verify-fleets``, run ``kvferry verify`` on these instances, and end the test. They get a router if need be."""
        if not healthy_fleets.IS_ON:
            return
        urls = list_urls(*(each.wait() for each in instances))
        with Servers(self.directory, self.model) as own:
            router = instances[0].router
            if not all(each.router for each in instances):
                router = own.start_router("verifying", "--engine=sglang", *urls)

            def count_ready():
                return sum(each["state"] == "ready" for each in verify.call(router.url, "ListInstances")["instances"])

            router.wait()
            wait_until(lambda: count_ready() >= len(instances), "the router has found all instances")
            verify.verify_fleet(router.url)

    def start_sidecar(self, name, *arguments):
        """Start a sidecar. The result has its ``socket_dir``."""
        port = next(ports)
        socket_dir = self.directory / name
        command = [preload_sidecar(), "-m", "kvferry.cli", "daemon", f"--node={name}", f"--socket-dir={socket_dir}"]
        sidecar = self.start(
            f"{name}-sidecar", [*command, f"--metrics-listen=127.0.0.1:{port}", *arguments], port, ready_path="/metrics"
        )
        sidecar.socket_dir = socket_dir
        return sidecar

    @property
    def audit_options(self):
        """The environment with which an instance follows audits, and has the faults of :meth:`planting`."""
        return {"KVFERRY_ADMIN_KEY": verify.ADMIN_KEY, "KVFERRY_TEST_FAULT": str(self.directory / "fault")}

    @contextlib.contextmanager
    def planting(self, **fault):
        def publish(fields):  # A scheduler may read the file at any time.
            (draft := self.directory / "next-fault").write_text(json.dumps(fields))
            draft.rename(self.directory / "fault")

        publish(fault | {"id": time.monotonic_ns()})
        try:
            yield
        finally:
            publish({})

    def start_router(self, name, *arguments, module="kvferry.cli"):
        """Start kvferry's router. The result has the address of its ``directory``."""
        port = next(ports)
        directory = f"127.0.0.1:{next(ports)}"
        command = [PRELOADED_ROUTER, "-m", module, "router", f"--port={port}", f"--directory-listen={directory}"]
        command += arguments
        if healthy_fleets.IS_ON:  # This comes last, so that it replaces the test's own key.
            command.append(f"--admin-key={verify.ADMIN_KEY}")
        router = self.start(name, command, port, ready_path="/ready")
        router.directory = directory
        return router
