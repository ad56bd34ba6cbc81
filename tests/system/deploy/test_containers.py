"""Sidecars and mock engines in containers that the chart did not configure."""

import contextlib

import httpx


def test_pods_with_separate_socket_volumes_use_tcp_and_an_engine_with_the_wrong_uid_is_told_why(runtime, model):
    def start(name, address, volume, command, uid=10001):
        mounts = {"/run/kvferry": (volume, False), "/tiny": (model, True)}
        user = {"uid": uid, "gid": uid, "capabilities": [] if uid else ["DAC_OVERRIDE"]}
        env = {"KVFERRY_INSECURE": "1"}  # The router has no volume for a state directory.
        container = runtime.create_container(
            name, target=None, address=address, env=env, mounts=mounts, is_read_only=True, **user
        )
        container.start(command.split())
        return container

    def read(path):
        with contextlib.suppress(httpx.HTTPError):
            return http.get(path).raise_for_status().text
        return ""

    router = runtime.add_host("router")
    start("router", router, runtime.create_directory(), f"kvferry router --host={router} --directory-listen={router}:7000")
    for role in ("prefill", "decode"):
        address = runtime.add_host(role)
        volume = runtime.create_directory(0o777)
        common = f"--socket-dir=/run/kvferry --listen={address}:0"
        daemon = f"kvferry daemon {common} --node={role} --data-listen={address}:0 --directory={router}:7000 --pool-bytes=8MiB"
        engine = f"python -m tests.fakes.mock_engine worker {common} --role={role} --model=/tiny"
        start(f"{role}-sidecar", address, volume, daemon)
        start(f"{role}-engine", address, volume, engine, uid=0)
    stranger = start("stranger", address, volume, engine, uid=2000)

    with httpx.Client(base_url=f"http://{router}:8000", trust_env=False, timeout=120) as http:
        runtime.wait_for(lambda: read("/ready"), "the router is ready", 120)
        response = http.post("/v1/completions", json={"model": "tiny", "prompt": "x" * 100, "max_tokens": 8})
        assert response.is_success, response.text
        runtime.wait_for(lambda: 'path="tcp"' in read("/metrics"), "a hand-off over TCP", 60)
    message = "/run/kvferry/sidecar is private to user 10001, and the engine runs as user 2000"
    runtime.wait_for(lambda: stranger.log.read_text().count(message) == 1, "one explanation", 60)
