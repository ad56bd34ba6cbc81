"""``kvferry doctor --gpu`` between two processes, with real sidecars and the real NIXL library on host memory."""

import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import torch

from kvferry.cli import main
from kvferry.cli.checks.device_paths import rank
from kvferry.cli.checks.device_paths.verdict import Engine, Fault
from kvferry.types import DevicePath

COMMAND = [sys.executable, "-m", "kvferry.cli", "doctor", "--gpu", "--host-memory", "--port=0", "--pool-bytes=64KiB"]


def test_doctor_command_verifies_host_staged_and_nixl_transfers_with_a_peer_under_mtls(tmp_path):
    assert main(["certs", str(tmp_path)]) == 0
    command = [*COMMAND, f"--mtls-dir={tmp_path / 'sidecar'}", "--prompt-tokens=128"]
    environment = os.environ | {"UCX_NET_DEVICES": "lo", "UCX_TLS": "tcp", "COLUMNS": "400"}
    options = {"env": environment, "text": True, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*command, "--listen=127.0.0.1:0", "--json", "--device-path=nixl"], **options) as listener:
        try:
            peer = next(filter(None, (re.search(r"--gpu --host-memory --peer (\S+)", line) for line in listener.stderr)))[1]
            other = subprocess.run([*command, f"--peer={peer}", "--device-path=rdma"], check=False, **options)
            rows = {row["what"]: row for row in json.load(listener.stdout)["rows"]}
            assert listener.wait() == 0, rows
        finally:
            listener.kill()
    for engine in ("vLLM", "SGLang"):
        for path, carrier in (("staged", "shm"), ("nixl", "nixl")):
            row = rows[f"{path} path, {engine} cache"]
            assert [row["data"][direction]["carrier"] for direction in ("send", "receive")] == [carrier] * 2
            assert row["state"] == "ok", row
        assert rows[f"rdma path, {engine} cache"]["data"]["fault"] == "unavailable"
        assert f"Recommended device path for {engine} in host memory:" in other.stdout
    setting = rows["device path for SGLang"]["data"]["device_path"]
    assert f"\n  environment: KVFERRY_DEVICE_PATH={setting}\n" in other.stdout
    assert other.returncode == 1
    assert "Required checks failed: rdma path, vLLM cache, rdma path, SGLang cache." in other.stdout


def test_doctor_handoff_check_detects_corruption_in_both_transferred_and_unrelated_blocks(monkeypatch):
    """CPU tensors take the branches of GPU tensors."""
    accelerator = SimpleNamespace(current_accelerator=lambda: "cpu", synchronize=lambda: None)
    monkeypatch.setattr(rank, "_open_gpu", lambda *_: SimpleNamespace(from_numpy=torch.from_numpy, accelerator=accelerator))
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        sender, receiver = (rank.Rank(stack, 0, Engine.VLLM, DevicePath.STAGED, 64, {}) for _ in range(2))
        sender.prepare(7, "")
        receiver.prepare(7, "127.0.0.1:{}/0/{}".format(*sender.get_address()))
        assert receiver.verify().fault is Fault.CORRUPT
        sent = thread.submit(sender.transfer, 60)
        receiver.transfer(60)
        assert (sent.result(), sender.verify(), receiver.verify()) == (None, None, None)
        receiver._tensors[-1][:, -1, 0, -1] ^= 1
        assert receiver.verify().why == "4 bytes are wrong in the hand-off's blocks, and 4 have changed in others"
