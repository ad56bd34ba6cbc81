"""One trace through the router, two real vLLMs and their sidecars."""

import asyncio
import contextlib
import re
from functools import partial

import httpx
import pytest

from tests.fakes.otlp import receiving, traceparent
from tests.fakes.vllm import free_port
from tests.support.daemons import eventually, processes
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import kvferry_of, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

TRACE = "1" * 32
PREFILL = "router:completions > router:prefill"
DECODE = "router:completions > router:decode"
PUSH = f"{DECODE} > d-vllm:kv.load > p:Push"
CHAINS = {
    f"{PREFILL} > p-vllm:llm_request",
    f"{PREFILL} > p-vllm:kv.store.lookup > p:Acquire",
    f"{DECODE} > d-vllm:llm_request",
    PUSH,
}


@pytest.mark.healthy_fleet
async def test_one_trace_covers_the_router_both_vllms_and_both_sidecars(tmp_path, monkeypatch):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    port = free_port()
    async with contextlib.AsyncExitStack() as stack:
        receiver = stack.enter_context(receiving())
        enter = stack.enter_async_context
        for name, value in (receiver.environment | {"OTEL_BSP_SCHEDULE_DELAY": "50"}).items():
            monkeypatch.setenv(name, value)
        pair = await enter(processes(tmp_path, "--store-bytes=16MiB", "--metrics-listen=127.0.0.1:0", pool_bytes=64 << 20))
        flag = f"--otlp-traces-endpoint={receiver.environment['OTEL_EXPORTER_OTLP_ENDPOINT']}"
        as_prefill, as_decode = (("env", f"OTEL_SERVICE_NAME={name}-vllm") for name in "pd")
        serve = partial(serving, model, forks=False)  # A child can abort in gRPC if it forks while vLLM exports spans.
        prefill = await enter(serve(tmp_path / "prefill.log", kvferry_of(pair.source), flag, within=as_prefill))
        decode = await enter(serve(tmp_path / "decode.log", kvferry_of(pair.target), flag, within=as_decode))
        await ready([prefill, decode])
        await verify_fleet([prefill], [decode])
        flags = f"--port={port}", f"--prefill={prefill}", f"--decode={decode}"
        router = await asyncio.create_subprocess_exec(PYTHON, "-m", "kvferry.cli", "router", *flags)
        stack.push_async_callback(router.wait)
        stack.callback(router.terminate)
        await ready([f"http://127.0.0.1:{port}"])
        http = await enter(httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=120))

        async def is_whole():
            return (await http.get("/ready")).json()["whole"]

        async def has_all_spans():
            return receiver.list_chains(TRACE).keys() >= CHAINS

        await eventually(is_whole, "the router has both instances", 60)
        body = {"model": "tiny", "prompt": "confidential " * 40, "max_tokens": 4}
        (await http.post("/v1/completions", json=body, headers=traceparent(TRACE))).raise_for_status()
        with contextlib.suppress(TimeoutError):
            await eventually(has_all_spans, "all spans have arrived", 30)
        chains = receiver.list_chains(TRACE)
        assert chains.keys() >= CHAINS, "\n".join(chains)
        assert chains[PUSH].attributes["kvferry.bytes"] > 0
        assert b"confidential" not in b"".join(receiver.payloads)

        sidecar = re.search(r"probes: url=(\S+)", pair.source.log.read_text())[1]
        assert (await http.get(f"{sidecar}/ready")).status_code == 200
        metrics = (await http.get(f"{sidecar}/metrics")).text
        assert 'kvferry_sidecar_transfers_total{outcome="complete",path="shm",traffic="handoff"} 1.0' in metrics
        assert re.search(r'kvferry_sidecar_pool_capacity_blocks\{pool="p.store0"\} [1-9]', metrics)
