"""Builds the wheel and uses it in a fresh environment that has no checkout, compiler or torch."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from pathlib import Path

import httpx
import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from tests.fakes.vllm import free_port

ROOT = Path(__file__).parents[2]
PYTHON = os.environ.get("KVFERRY_TEST_PYTHON", sys.executable)
pytestmark = pytest.mark.timeout(1200)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    output = tmp_path_factory.mktemp("dist")
    subprocess.run([ROOT / "scripts/build-wheel", PYTHON, output], check=True)
    [path] = output.glob("*.whl")
    return path


@pytest.fixture(scope="module")
def installed(wheel):
    """Return the subprocess options that run a command with only the new environment on its PATH."""
    with tempfile.TemporaryDirectory() as home:
        subprocess.run([PYTHON, "-m", "venv", f"{home}/venv"], check=True)
        pip = [f"{home}/venv/bin/pip", "install", "--quiet", "--no-compile"]
        arguments = ["--only-binary=:all:", "--constraint", ROOT / "constraints.txt", f"{wheel}[router]"]
        subprocess.run([*pip, *arguments], check=True, cwd=home, env=os.environ | {"PYTHONPATH": ""})
        yield {"cwd": home, "env": {"PATH": f"{home}/venv/bin", "HOME": home, "KVFERRY_REQUIRE_CORE": "1"}}


def test_wheel_is_manylinux_and_has_every_module_and_asset(wheel):
    assert "-cp311-cp311-manylinux" in wheel.name or "-cp312-abi3-manylinux" in wheel.name
    with zipfile.ZipFile(wheel) as archive:
        packaged = {name for name in archive.namelist() if not name.endswith("/") and ".dist-info/" not in name}
    expected = set()
    for directory, subdirectories, names in os.walk(ROOT / "kvferry", followlinks=True):
        subdirectories[:] = [name for name in subdirectories if name not in ("node_modules", "__pycache__")]
        for path in (Path(directory, name).relative_to(ROOT) for name in names if not name.startswith(".")):
            if path.suffix in (".py", ".pyi", ".proto", ".typed") or {"static", "templates"} & set(path.parts):
                expected.add(str(path))
    assert sorted(expected - packaged) == []
    [core] = packaged - expected
    assert core.startswith("kvferry/transfer/native/_core.")


def test_engine_side_loads_without_pyverbs_or_libibverbs(installed):
    script = """
import importlib.metadata, sys
import kvferry.cli.drain, kvferry.workers.attachment, kvferry.workers.vllm.endpoint
from kvferry.transfer.native import _core
[plugin] = importlib.metadata.entry_points(group="vllm.general_plugins")
assert callable(plugin.load())
assert _core.__file__.startswith(sys.prefix) and hasattr(_core, "connect_verbs")
assert "pyverbs" not in sys.modules and "libibverbs" not in open("/proc/self/maps").read()
"""
    subprocess.run(["python", "-c", script], check=True, **installed)


def write_model(directory):
    directory.mkdir()
    vocabulary = {token: index for index, token in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}
    tokenizer = Tokenizer(models.BPE(vocab=vocabulary, merges=[]))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer.save(str(directory / "tokenizer.json"))
    (directory / "config.json").write_text(json.dumps({"max_position_embeddings": 1024, "vocab_size": 256}))


def test_installed_commands_serve_a_disaggregated_request(installed):
    home, port = Path(installed["cwd"]), free_port()
    write_model(home / "tiny")
    shutil.copy(ROOT / "tests/fakes/mock_engine.py", home)
    directory = f"unix:{home}/directory.sock"
    commands = [["kvferry", "router", f"--port={port}", f"--directory-listen={directory}"]]
    for role in ("prefill", "decode"):
        sockets = f"--socket-dir={home}/{role}"
        commands.append(["kvferry", "daemon", sockets, f"--directory={directory}", "--pool-bytes=8MiB"])
        commands.append(["python", "mock_engine.py", "worker", sockets, f"--role={role}", f"--model={home}/tiny"])
    processes = [subprocess.Popen(command, **installed) for command in commands]

    def wait_for(path, text):
        deadline = time.monotonic() + 120
        while True:
            try:
                if (last := http.get(path)).is_success and text in last.text:
                    return
            except httpx.TransportError as error:
                last = error
            assert all(process.poll() is None for process in processes)
            assert time.monotonic() < deadline, getattr(last, "text", last)
            time.sleep(0.2)

    try:
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=60, follow_redirects=True) as http:
            wait_for("/ready", "")
            response = http.post("/v1/completions", json={"model": "tiny", "prompt": "x" * 100, "max_tokens": 8})
            assert response.is_success, response.text
            assert response.json()["usage"]["completion_tokens"] == 8
            wait_for("/metrics", 'path="shm"')
            assert "<html" in http.get("/admin").text
    finally:
        for process in processes:
            process.kill()
            process.wait()


def test_put_get_example_runs_from_the_wheel(installed):
    example = (ROOT / "examples/put_get.py").read_text()
    assert len(example.splitlines()) <= 12
    assert example in (ROOT / "docs/client.md").read_text()
    assert subprocess.check_output(["python", "-c", example], text=True, **installed) == "64 tokens were cached\n"
