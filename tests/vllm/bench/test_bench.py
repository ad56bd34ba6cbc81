"""``kvferry bench vllm``, ``reuse`` and ``turns`` with real vLLMs."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.kvferry.bench.real_turns import check_turns
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import ENVIRONMENT
from tests.vllm.support.installed import PYTHON


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")
async def test_vllm_benchmark_measures_every_deployment_setup(tmp_path: Path) -> None:
    flags = {
        "model": tiny_llama(tmp_path / "tiny", head_dim=32),
        "pool-bytes": "64MiB",
        "against": "single,nixl-quiet,mooncake,kvferry",
        "run-dir": tmp_path / "run",
        "rounds": 2,
        "prompts": 3,
        "input-tokens": 100,
        "vary": 0.5,
        "output-tokens": 4,
    }
    environment = {name: value for name, value in (os.environ | ENVIRONMENT).items() if name != "VLLM_CPU_KVCACHE_SPACE"}
    process = await asyncio.create_subprocess_exec(
        *(PYTHON, "-m", "kvferry.cli", "bench", "vllm", "--json", *(f"--{name}={value}" for name, value in flags.items())),
        stdout=asyncio.subprocess.PIPE,
        env=environment,
    )
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()
    assert process.returncode == 0
    rows = {row["setup"]: row for row in json.loads(output)["rows"]}
    assert list(rows) == ["single", "nixl-quiet", "mooncake", "kvferry"]
    for row in rows.values():
        assert 0 < row["ttft_p50"]["least"] <= row["ttft_p50"]["median"] <= row["ttft_p50"]["most"]
        assert row["cpu"]["median"] > 0


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")
def test_reuse_benchmark_shows_a_higher_hit_ratio_and_unchanged_output_with_each_kv_store(tmp_path: Path) -> None:
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    flags = [f"--model={model}", "--against=kvferry,offloading", "--turns=4", "--system-tokens=64", "--vllm-args=--enforce-eager"]
    environment = {name: value for name, value in (os.environ | ENVIRONMENT).items() if name != "VLLM_CPU_KVCACHE_SPACE"}
    command = [PYTHON, "-m", "kvferry.cli", "bench", "reuse", "--engine=vllm", "--json", *flags]
    none, *stores = json.loads(subprocess.check_output(command, env=environment, timeout=850))["rows"]
    assert [row["setup"] for row in stores] == ["kvferry", "offloading"]
    for row in stores:
        assert row["hit_ratio"] > none["hit_ratio"] + 0.1
        assert row["num_different"] == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")
def test_multi_turn_benchmark_uses_disaggregated_prefill_on_every_api(tmp_path: Path) -> None:
    command = PYTHON, "-m", "tests.kvferry.bench.forked_turns", "--vllm-args=--enforce-eager"
    check_turns(command, tmp_path, os.environ | ENVIRONMENT)
