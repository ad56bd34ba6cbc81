"""Generates load with ``vllm bench serve`` while sampling the servers' CPU time."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import time
from collections.abc import Callable, Collection
from pathlib import Path

from kvferry.bench.vllm.config import BenchVllmConfig
from kvferry.bench.vllm.results import Round
from kvferry.common.children import kill_child
from kvferry.common.installation import build_module_command
from kvferry.errors import PeerUnavailableError
from kvferry.workers.hub import name_of

_LOAD_SECONDS = 900.0
_SAMPLE_SECONDS = 0.2


async def run_load(
    url: str, config: BenchVllmConfig, model_dir: Path, number: int, groups: Callable[[], Collection[int]], log: Path
) -> Round:
    """Run one round of requests against ``url``. The client's start-up time is excluded from the result.

    Args:
        number: The round number. It seeds the prompts, so every setup receives the same ones.
        groups: Returns the IDs of the process groups whose CPU time is counted.
        log: The file that receives the client's output.

    Raises:
        PeerUnavailableError: A request failed or the round timed out.
    """
    result = log.with_suffix(".json")
    flags = {
        "backend": "openai",
        "base-url": url,
        "model": model_dir,
        "served-model-name": name_of(model_dir),
        "dataset-name": "random",
        "random-input-len": config.input_tokens,
        "random-output-len": config.output_tokens,
        "random-range-ratio": json.dumps({"input": config.vary, "output": 0}),
        "num-prompts": config.prompts,
        "max-concurrency": config.concurrency,
        "temperature": 0,
        "seed": number,
        "result-dir": result.parent,
        "result-filename": result.name,
    }
    command = build_module_command("vllm.entrypoints.cli.main", "bench", "serve", "--ignore-eos", "--save-result")
    arguments = ("--save-detailed", "--disable-tqdm", *(f"--{name}={value}" for name, value in flags.items()))
    with log.open("wb") as output:
        client = await asyncio.create_subprocess_exec(*command, *arguments, stdout=output, stderr=subprocess.STDOUT)
    cpu_samples = []
    try:
        async with asyncio.timeout(_LOAD_SECONDS):
            while client.returncode is None:
                cpu_samples.append((time.monotonic(), read_cpu_seconds(groups())))
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(client.wait(), _SAMPLE_SECONDS)
    except TimeoutError:
        hint = "Lower --prompts or --input-tokens."
        raise PeerUnavailableError(f"the benchmark round timed out after {_LOAD_SECONDS:g} s", hint=hint) from None
    finally:
        await kill_child(client)
    saved = json.loads(result.read_text()) if client.returncode == 0 else {"failed": "all"}
    if saved["failed"]:
        raise PeerUnavailableError(f"{saved['failed']} requests failed", why=f"see {log}", hint="Keep the logs with --run-dir.")
    return Round.of(saved, cpu_samples)


def read_cpu_seconds(groups: Collection[int]) -> float:
    """Return the CPU seconds used by the processes in ``groups`` and their reaped children (see proc(5))."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process has just exited.
            _, _, group, *rest = stat.read_text().rpartition(")")[2].split()
            if int(group) in groups:
                ticks += sum(map(int, rest[8:12]))
    return ticks / os.sysconf("SC_CLK_TCK")
