"""Runs the services that Docker Compose resolves from a file, with the Dockerfile's entry points."""

import json
import os
import re
import subprocess
from graphlib import TopologicalSorter

from tests.system.deploy.runtime import DOCKERFILE, ROOT
from tests.system.deploy.serving import CPU_ENVIRONMENT, VLLM_ARGS, check_serving, connect

SCRIPTS = "/usr/local/lib/kvferry"


def read_instruction(target, name):
    """Return the command of an ENTRYPOINT or HEALTHCHECK in the Dockerfile, or an empty list."""
    stage = DOCKERFILE.partition(f" AS {target}\n")[2].partition("\nFROM ")[0]
    match = re.search(rf"^{name} .*?(\[.*\])$", stage, re.MULTILINE)
    return json.loads(match[1]) if match else []


def localize(command, scripts):
    return [word.replace(SCRIPTS, scripts).replace("$$", "$") for word in command]


def start_service(runtime, name, service, address, volumes, model):
    """Start a service, and wait until it has completed or is healthy."""
    target = service.get("build", {}).get("target")
    scripts = SCRIPTS if target in runtime.images else str(ROOT / "docker")
    uid, gid = map(int, service["user"].split(":"))
    mounts = {each["target"]: (volumes[each["source"]], each.get("read_only", False)) for each in service["volumes"]}
    mounts |= {path: (runtime.create_directory(0o1777), False) for path in service.get("tmpfs", ())}
    env = {key: value for key, value in service.get("environment", {}).items() if value is not None}
    env |= {"KVFERRY_MODEL": "/models/tiny", "KVFERRY_STALL_TIMEOUT": "none", "VLLM_HOST_IP": address, "USER": "kvferry"}
    container = runtime.create_container(
        name,
        target=target,
        address=address,
        env=env | CPU_ENVIRONMENT,
        mounts=mounts | {"/models/tiny": (model, True)},
        uid=uid,
        gid=gid,
        is_read_only=service.get("read_only", False),
    )
    command = localize(
        (service.get("entrypoint") or read_instruction(target, "ENTRYPOINT")) + (service.get("command") or []), scripts
    )
    if service["restart"] == "no":
        result = container.execute(command)
        assert result.returncode == 0, result.stderr
        return container
    container.start(command)
    if check := localize(service.get("healthcheck", {}).get("test", [])[1:] or read_instruction(target, "HEALTHCHECK"), scripts):
        runtime.wait_for(lambda: container.execute(check).returncode == 0, f"{name} is healthy", interval=3)
    return container


def check_project(runtime, model, file):
    """Start every service, and require that a request is served with a hand-off."""
    variables = {"MODEL": "/models/tiny", "VLLM_ARGS": " ".join([*VLLM_ARGS, "--served-model-name=tiny"])}
    variables |= {"PATH": os.environ["PATH"], "HOME": str(runtime.folder), "DOCKER_HOST": f"unix://{runtime.folder}/unused"}
    command = ["docker-compose", "--file", ROOT / "docker" / file, "config", "--format=json"]
    project = json.loads(subprocess.check_output(command, env=variables))
    services = project["services"]
    volumes = {name: runtime.create_directory(uid=10001, gid=10001) for name in project["volumes"]}
    addresses = {name: runtime.add_host(name) for name in services}
    order = TopologicalSorter({name: service.get("depends_on", ()) for name, service in services.items()}).static_order()
    for name in [*(name for name in order if name != "router"), "router"]:  # The router is healthy only once it has engines.
        router = start_service(runtime, name, services[name], addresses[name], volumes, model)
    ca, key = (router.execute(["cat", path]).stdout.strip() for path in ("/tls/ca.crt", "/keys/admin-key"))
    with connect(addresses["router"], "localhost", ca, key) as http:
        runtime.wait_for(lambda: http.get("/ready").json()["whole"], "the router has both engines")
        check_serving(runtime, http, model, "shm", "The capital of France is " * 8)
    listing = router.execute(["kvferry", "blocks"])
    assert listing.returncode == 0, listing.stderr
    assert "decode-0" in listing.stdout
    if "vllm" in file:
        verification = router.execute(["kvferry", "verify", "--skip=speed"])
        assert verification.returncode == 0, verification.stdout + verification.stderr
