"""Runs real commands with credentials in their URLs, and checks that no output shows them."""

import contextlib
import json
import socket
import subprocess
import sys
import time

import pytest

from tests.compat import routes
from tests.kvstore.directory.redis_rig import SingleRig
from tests.support.daemons import Daemon

PASSWORD = "s3cr/s3cr#s3cr@s3cr?s3cr"  # noqa: S105
DAEMON = "daemon --node=n --socket-dir={tmp}/n --pool-bytes=1MiB"
DOCTOR = "doctor --port=0 --pool-bytes=1MiB"


@pytest.fixture
def redis_address(tmp_path):
    with contextlib.ExitStack() as stack:
        (server,) = SingleRig(tmp_path, stack).data
        server.ask("CONFIG SET", "requirepass", PASSWORD)
        yield f"127.0.0.1:{server.port}"


@pytest.fixture
def refusing_address():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


def run(command):
    argv = [sys.executable, "-m", "kvferry.cli", *command.split(), "--log-level=debug"]
    result = subprocess.run(argv, cwd=routes.ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert "s3cr" not in result.stdout + result.stderr
    assert "Traceback" not in result.stderr
    return result


def wait_until(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.parametrize(
    "command",
    [
        DOCTOR + " --directory=redis+sentinel://:{password}@{address}/main",
        DOCTOR + " --directory=redis+cluster://{address}?password={password} --json",
        DAEMON + " --directory=redis://:{password}@{address}/cache",
        DAEMON + " --directory=:{password}@{address}/0",
        DAEMON + " --directory=unix:{tmp}/none --object-url=s4://key:{password}@{address}",
        "router --port=0 --directory=:{password}@{address}",
        "router --port=0 --directry=redis://:{password}@{address}",
        "router --port=0 --prefill=http://user:{password}@{address} --decode=http://{address}",
        "router --port=0 --prefill=http://{address} --decode=http://user:s3cr,s3cr@{address}",
        "blocks --router=http://{address}?key={password}",
        "drain n --router=http://user:{password}@{address}",
    ],
)
def test_failing_command_does_not_print_the_password(command, refusing_address, tmp_path):
    result = run(command.format(password=PASSWORD, address=refusing_address, tmp=tmp_path))
    assert result.returncode != 0
    assert any(part in result.stdout + result.stderr for part in (refusing_address, "***", "master", "--directry"))


def test_successful_doctor_does_not_print_the_password(redis_address):
    rows = json.loads(run(f"{DOCTOR} --json --directory=redis://:{PASSWORD}@{redis_address}?socket_timeout=30").stdout)
    assert f"redis://***@{redis_address}" in str(rows)
    assert "0 nodes" in str(rows)


@pytest.mark.slow
def test_successful_benchmark_does_not_print_the_password(redis_address):
    url = f"redis://:{PASSWORD}@{redis_address}?socket_timeout=30"
    assert redis_address in run(f"bench directory --json --blocks=10000 --nodes=2 --against={url}").stdout


@pytest.mark.parametrize("password", [PASSWORD, PASSWORD + "x"], ids=["accepted", "rejected"])
def test_running_cluster_never_shows_the_password(password, redis_address, tmp_path, capfd):
    url = f"redis://:{password}@{redis_address}"
    daemon = Daemon("n", tmp_path, url, "--log-level=debug")
    try:
        with routes.run_router(f"--directory={url}", "--log-level=debug") as client:
            wait_until(lambda: client.get("/admin/state.json").json()["nodes" if password == PASSWORD else "directory_error"])
            wait_until(lambda: password == PASSWORD or redis_address in daemon.log.read_text())
            pages = [client.get(path).text for path in routes.ROUTES["reference"]]
    finally:
        daemon.kill()
    assert "s3cr" not in "".join([*pages, *capfd.readouterr(), daemon.log.read_text()])
