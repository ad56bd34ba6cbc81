"""The examples, and the embedded sidecar on which they run."""

import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import kvferry
from kvferry import errors
from kvferry.cli import main
from tests.workers.conftest import SPEC, random_kv

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]


@pytest.mark.parametrize(
    ("name", "output"),
    [("transformers_prefix_cache", "64 of 95 tokens were cached"), ("weight_update", "the worker runs run-7/step-3")],
)
def test_torch_example_runs(name, output, capsys, caplog):
    runpy.run_path(str(ROOT / "examples" / f"{name}.py"))
    assert capsys.readouterr().out.splitlines()[-1] == output
    assert not caplog.text


def test_handoff_example_runs():
    ran = subprocess.run([sys.executable, ROOT / "examples/handoff.py"], capture_output=True, text=True, check=True)
    assert (ran.stdout, ran.stderr) == ("received 98304 bytes over shm\n", "")


def test_sidecar_of_an_unclosed_client_ends_with_the_interpreter():
    code = """
import kvferry, numpy
client = kvferry.Client()
client.publish_weights("v", {"a": numpy.zeros(1)})
print(f"/proc/{client._embedded._process.pid}", client._embedded.socket_dir)
"""
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert [Path(path).exists() for path in ran.stdout.split()] == [False, False]
    assert not ran.stderr


def test_error_for_an_invalid_sidecar_option_names_the_option():
    with kvferry.Client(SPEC, sidecar={"store_bytes": "lots"}) as client, pytest.raises(errors.ConfigError, match="store-bytes"):
        client.lookup([1])


def test_sidecar_becomes_ready_without_logging(caplog):
    caplog.set_level("INFO", "kvferry.workers.session.embedded")
    with kvferry.Client(SPEC, sidecar={"log_level": "error"}) as client:
        assert client.lookup([1]) == 0
    assert not caplog.text


@pytest.mark.parametrize("ready_fd", [0, 3, 1 << 40])
def test_daemon_refuses_a_ready_fd_that_it_cannot_write(ready_fd, tmp_path):
    command = [sys.executable, "-m", "kvferry.cli", "daemon", f"--socket-dir={tmp_path}", f"--ready-fd={ready_fd}"]
    ran = subprocess.run(command, input="", capture_output=True, text=True, timeout=60, check=False)
    assert ran.returncode
    assert f"--ready-fd {ready_fd} is not open for writing" in ran.stderr


def test_error_for_a_missing_sidecar_names_the_socket_directory(tmp_path):
    with kvferry.Client(SPEC, tmp_path, timeout=2) as client, pytest.raises(errors.PeerUnavailableError, match=str(tmp_path)):
        client.lookup([1])


def test_handoff_and_weights_work_under_mtls(tmp_path):
    assert main(["certs", str(tmp_path)]) == 0
    options = {"mtls_dir": tmp_path / "sidecar", "path": "tcp"}
    kv = random_kv(2, 4)
    blocks = np.zeros_like(kv)
    weights = np.zeros_like(kv)
    with kvferry.Client(SPEC, sidecar=options, weight_version="v1") as first, kvferry.Client(SPEC, sidecar=options) as second:
        second.fetch_weights(first.publish_weights("v1", {"w": kv}), {"w": weights})
        sender = first.register(kv)
        sender.send("r", 2).write([0, 1])
        second.register(blocks).receive("r", [0, 1], sender.address).result()
    assert np.array_equal(blocks, kv)
    assert np.array_equal(weights, kv)
