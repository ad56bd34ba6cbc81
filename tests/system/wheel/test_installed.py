"""Uses the installed wheel as a user would, with dependency versions that no constraints file has chosen."""

import asyncio
import contextlib
import json
import shutil
import time

import httpx
import pytest

from tests.fakes import otlp
from tests.fakes.vllm import FakeVllm, free_port, listening
from tests.kvstore.directory.redis_rig import SingleRig
from tests.system.wheel.environments import ROOT

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def model(folder):
    """A tiny Llama with one token per byte. Its tokenizer.json enables truncation and padding, which the worker must ignore."""
    from tokenizers import Tokenizer

    from tests.support.tiny_models import tiny_llama

    directory = tiny_llama(folder / "tiny")
    tokenizer = Tokenizer.from_file(str(directory / "tokenizer.json"))
    tokenizer.enable_truncation(50)
    tokenizer.enable_padding(length=200)
    tokenizer.save(str(directory / "tokenizer.json"))
    return directory


class Cluster:
    """A router from the environment that has only the ``router`` extra, and other processes. All end when ``stack`` closes."""

    def __init__(self, stack, installed, *router_flags):
        self._stack = stack
        self._processes = []
        port = free_port()
        self.http = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=60))
        self.start(installed["router"], "kvferry", "router", f"--port={port}", *router_flags)

    def start(self, environment, *command):
        self._processes.append(process := self._stack.enter_context(environment.start(*command)))
        self._stack.callback(process.kill)

    def wait_for(self, path, text=""):
        deadline = time.monotonic() + 120
        while True:
            try:
                if (last := self.http.get(path)).is_success and text in last.text:
                    return
            except httpx.TransportError as error:
                last = error
            assert all(process.poll() is None for process in self._processes)
            assert time.monotonic() < deadline, getattr(last, "text", last)
            time.sleep(0.2)

    def post(self, path, **body):
        response = self.http.post(path, json=body)
        assert response.is_success, response.text
        return response.json()


def test_engine_side_loads_without_pyverbs_or_libibverbs(installed):
    script = """
import importlib.metadata, sys
import kvferry.cli.drain, kvferry.workers.attachment, kvferry.workers.vllm.sidecar.endpoint
from kvferry.native import _core
[plugin] = importlib.metadata.entry_points(group="vllm.general_plugins")
assert callable(plugin.load())
assert _core.__file__.startswith(sys.prefix) and hasattr(_core, "connect_verbs")
assert "pyverbs" not in sys.modules and "libibverbs" not in open("/proc/self/maps").read()
"""
    installed["base"].run("python", "-c", script)


def test_router_and_sidecars_serve_a_disaggregated_request(installed, model):
    base = installed["base"]
    engine = installed["engine"]
    shutil.copy(ROOT / "tests/fakes/mock_engine.py", engine.home)
    directory = f"unix:{base.home}/directory.sock"
    with contextlib.ExitStack() as stack:
        cluster = Cluster(stack, installed, f"--directory-listen={directory}")
        for role in ("prefill", "decode"):
            sockets = f"--socket-dir={base.home}/{role}"
            cluster.start(base, "kvferry", "daemon", sockets, f"--directory={directory}", "--pool-bytes=8MiB")
            cluster.start(engine, "python", "mock_engine.py", "worker", sockets, f"--role={role}", f"--model={model}")
        cluster.wait_for("/ready")
        completion = cluster.post("/v1/completions", model="tiny", prompt="x" * 100, max_tokens=8)
        assert (completion["usage"]["prompt_tokens"], completion["usage"]["completion_tokens"]) == (100, 8)
        chat = cluster.post("/v1/chat/completions", model="tiny", messages=[{"role": "user", "content": "Hi"}], max_tokens=8)
        assert chat["choices"][0]["message"]["content"]
        cluster.wait_for("/metrics", 'path="shm"')
        assert "<html" in cluster.http.get("/admin").text


async def test_router_splits_a_request_between_vllm_servers(installed):
    kept = {}
    prefill = FakeVllm(kept)
    decode = FakeVllm(kept)

    def serve(*flags):
        with contextlib.ExitStack() as stack:
            cluster = Cluster(stack, installed, *flags)
            cluster.wait_for("/ready")
            cluster.post("/v1/completions", model="m", prompt="x" * 1000, max_tokens=4)

    async with listening(prefill) as prefill_url, listening(decode) as decode_url:
        await asyncio.to_thread(serve, f"--prefill={prefill_url}", f"--decode={decode_url}")
    assert (decode.fetched, decode.lost) == (1, 0)


def test_put_get_example_runs(installed):
    example = (ROOT / "examples/put_get.py").read_text()
    assert len(example.splitlines()) <= 12
    assert example in (ROOT / "docs/start/client.md").read_text()
    assert installed["base"].run("python", "-c", example) == "64 tokens were cached\n"


@pytest.mark.extended
def test_demo_serves_with_the_reference_engine_and_exports_traces(full, folder):
    from tests.support.tiny_models import tiny_llama

    model = tiny_llama(folder / "demo", max_position_embeddings=8192)
    demo = ("kvferry", "demo", "--json", f"--model={model}", "--pool-bytes=64MiB")
    with otlp.receiving() as receiver:
        assert json.loads(full.run(*demo, **receiver.environment))  # The demo fails if tokens differ.
    assert {"kvferry-router", "kvferry-sidecar"} <= {span.attributes["service.name"] for span in receiver.spans}


@pytest.mark.extended
def test_client_uses_redis_and_restores_from_the_object_tier(full, tmp_path):
    script = """
import pathlib, sys, time, numpy as np, kvferry
spec = kvferry.KVSpec("m", layers=1, heads=1, head_dim=8, dtype="float32")
tokens, kv = list(range(128)), np.random.default_rng().random((1, 2, 128, 1, 8), np.float32)
sidecar = {"store_bytes": "1MiB", "directory": sys.argv[1], "object_url": f"file://{sys.argv[2]}"}
def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)
with kvferry.Client(spec, sidecar=sidecar) as client:
    client.put(tokens, kv)
    wait_for(lambda: any(path.is_file() for path in pathlib.Path(sys.argv[2]).rglob("*")))
    import redis
    wait_for(lambda: redis.Redis.from_url(sys.argv[1]).hlen("{kvferry}:inventories"))
with kvferry.Client(spec, sidecar=sidecar) as client:
    wait_for(lambda: np.array_equal(client.get(tokens), kv))
"""
    with contextlib.ExitStack() as stack:
        full.run("python", "-c", script, SingleRig(tmp_path, stack).url, tmp_path / "objects")


@pytest.mark.extended
def test_certs_and_sim_commands_run(full, tmp_path):
    full.run("kvferry", "certs", tmp_path / "certs")
    assert "BEGIN CERTIFICATE" in (tmp_path / "certs/sidecar/tls.crt").read_text()
    full.run("kvferry", "sim", "plan", "--rate=1", "--requests=50", f"--plot={tmp_path}/plan.svg")
    assert "<svg" in (tmp_path / "plan.svg").read_text()


def test_command_reports_the_version_of_the_wheel(installed, wheel):
    assert installed["base"].run("kvferry", "--version") == f"kvferry {wheel.name.split('-')[1]}\n"
