"""Runs the commands in docs/operate/scheduling.md against a router over real vLLM. ``make test-loadgen`` installs the tools."""

import asyncio
import contextlib
import json
import os
import re

import pytest
import pytest_asyncio

from tests.fakes.vllm import router_process
from tests.support.daemons import ROOT, processes
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.servers import fetched, minimal_config, ready, serving

TOOLS = os.environ.get("KVFERRY_LOADGEN_BIN", "")
COMMANDS = {
    each.split()[0]: each for each in re.findall(r"(?s)```sh\n(.*?)```", (ROOT / "docs/operate/scheduling.md").read_text())
}
NUM_REQUESTS = 16
NUM_OUTPUT_TOKENS = 32

pytestmark = [
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not TOOLS, reason="run make test-loadgen"),
    pytest.mark.asyncio(loop_scope="module"),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def run_tool(tmp_path_factory):
    """Yield a function that runs a tool, checks that each request had a hand-off, and returns the report."""

    async def run(tool, report):
        before = await fetched(decode, "kvferry_received_prompts")
        log = folder / f"{tool}.log"
        environment = {"PATH": f"{TOOLS}:{os.defpath}", "HOME": str(folder), "HF_HUB_DISABLE_TELEMETRY": "1"}
        environment |= {"URL": str(router.base_url).rstrip("/"), "MODEL": "tiny", "TOKENIZER": str(model)}
        environment |= {f"AIPERF_SERVICE_{name}_TIMEOUT": "300" for name in ("REGISTRATION", "START")}  # For busy machines.
        with log.open("wb") as output:
            process = await asyncio.create_subprocess_shell(
                COMMANDS[tool], stdout=output, stderr=output, cwd=folder, env=environment
            )
        assert await process.wait() == 0, log.read_text()[-5000:]
        assert await fetched(decode, "kvferry_received_prompts") == before + NUM_REQUESTS
        return json.loads((folder / report).read_text())

    folder = tmp_path_factory.mktemp("load")
    model = tiny_llama(folder / "model", head_dim=32)
    async with processes(folder, pool_bytes=POOL_BYTES) as daemons, contextlib.AsyncExitStack() as stack:
        prefill, decode = [
            await stack.enter_async_context(serving(model, folder / f"{number}.serve.log", minimal_config(daemon), forks=True))
            for number, daemon in enumerate((daemons.source, daemons.target))
        ]
        await ready([prefill, decode])
        async with router_process([prefill], [decode]) as router:
            yield run


async def test_documented_aiperf_command_runs(run_tool):
    report = await run_tool("aiperf", "aiperf/profile_export_aiperf.json")
    assert not report["error_summary"]
    assert report["request_count"]["avg"] == NUM_REQUESTS
    assert report["output_sequence_length"]["min"] == report["output_sequence_length"]["max"] == NUM_OUTPUT_TOKENS
    assert 0 < report["time_to_first_token"]["avg"] < report["request_latency"]["avg"]


async def test_documented_guidellm_command_runs(run_tool):
    [metrics] = [each["metrics"] for each in (await run_tool("guidellm", "guidellm.json"))["benchmarks"]]
    assert metrics["request_totals"]["successful"] == metrics["request_totals"]["total"] == NUM_REQUESTS
    assert metrics["output_token_count"]["successful"]["mean"] == NUM_OUTPUT_TOKENS
    assert metrics["time_to_first_token_ms"]["successful"]["mean"] > 0
    assert metrics["inter_token_latency_ms"]["successful"]["mean"] > 0
