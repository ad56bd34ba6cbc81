"""A router learns which features real vLLM instances run without."""

import contextlib
from pathlib import Path

import httpx
import pytest

from tests.fakes.cluster import eventually
from tests.fakes.vllm import free_port, router_process
from tests.support.daemons import Daemon, directory_server
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import kvferry_of, managed_config, ready, serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_llama(tmp_path_factory.mktemp("features") / "model", head_dim=32)


async def wait_for_faults(router, features, reason=""):
    """Wait until the only instance has been polled, and exactly ``features`` are unexpectedly off."""

    async def are_shown():
        [instance] = (await router.get("/ready")).json()["instances"]
        faults = [each for each in instance["features_off"] if not each["expected"]]
        has_reason = all(reason in each["reason"] for each in faults)
        return instance["state"] == "ready" and has_reason and {each["feature"] for each in faults} == features

    await eventually(are_shown, f"the router shows {features}", 90)


async def test_rust_frontend_serves_and_reports_that_failover_is_off(model, tmp_path, monkeypatch):
    if not any(Path(PYTHON).parents[1].glob("lib/*/site-packages/vllm/vllm-rs")):
        pytest.skip("this wheel of vLLM has no Rust frontend")
    monkeypatch.setenv("VLLM_USE_RUST_FRONTEND", "1")
    async with serving(model, tmp_path / "log", managed_config("kv_both")) as url:
        await ready([url])
        async with router_process([url], [url]) as router:
            body = {"model": "tiny", "prompt": "Hello", "max_tokens": 3, "ignore_eos": True}
            assert (await router.post("/v1/completions", json=body)).json()["usage"]["completion_tokens"] == 3
            await wait_for_faults(router, {"failover", "moves_with_kv", "cache_feed", "connector_metrics"}, "Rust frontend")
    assert "the feature failover is off, because vLLM's Rust frontend" in (tmp_path / "log").read_text()


async def test_every_api_server_reports_that_an_idle_rank_has_lost_its_sidecar(model, tmp_path):
    async with directory_server(tmp_path / "directory.sock") as directory, contextlib.AsyncExitStack() as stack:
        sidecar = Daemon("d", tmp_path, f"unix:{tmp_path}/directory.sock", pool_bytes=POOL_BYTES)
        stack.push_async_callback(sidecar.close)
        await sidecar.ready(directory)
        url = await stack.enter_async_context(serving(model, tmp_path / "log", kvferry_of(sidecar), "--api-server-count=2"))
        await ready([url])
        router = await stack.enter_async_context(router_process([url], [url]))
        await sidecar.stop()
        await wait_for_faults(router, {"handoffs"}, "lost its sidecar")
        async with httpx.AsyncClient(base_url=url, timeout=60, trust_env=False, headers={"connection": "close"}) as http:
            for _ in range(20):  # Either server may accept a connection.
                assert "lost its sidecar" in (await http.get("/v1/kvferry/features")).text
        sidecar.start()
        await wait_for_faults(router, set())


async def test_headless_engine_reports_its_disabled_features_after_its_first_step(model, tmp_path):
    """The two commands share no journal, as on two hosts."""
    settings = {"socket_dir": str(tmp_path / "absent"), "attach_seconds": 0.1}
    transfer = {"kv_connector": "KvferryConnector", "kv_role": "kv_both", "kv_connector_extra_config": settings}
    flags = ("--data-parallel-size=1", "--data-parallel-address=127.0.0.1", f"--data-parallel-rpc-port={free_port()}")
    async with (
        serving(model, tmp_path / "engine.log", transfer, *flags, "--data-parallel-size-local=1", "--headless"),
        serving(model, tmp_path / "server.log", transfer, *flags, "--data-parallel-size-local=0") as url,
    ):
        await ready([url])
        async with router_process([url], [url]) as router:
            assert (await router.post("/v1/completions", json={"model": "tiny", "prompt": "Hello", "max_tokens": 3})).is_success
            await wait_for_faults(router, {"handoffs"}, "no sidecar serves")
