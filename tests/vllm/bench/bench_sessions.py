"""Plays more agent sessions than two paced vLLMs can cache, behind kvferry's router, vllm-router and nginx.

``make bench-sessions`` runs it.
"""

import argparse
import asyncio
import contextlib
import json
import string
import tempfile
import time
from pathlib import Path
from random import Random
from statistics import fmean
from typing import NamedTuple

import httpx

from tests.fakes.cluster import eventually
from tests.fakes.vllm import free_port
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.paced_pool import PacedPool

NUM_INSTANCES = 2
CACHE_TOKENS = 8192
BLOCK_TOKENS = 32
MAX_TOKENS = 4096
SYSTEM_TOKENS = 256
TASK_TOKENS = (1000, 2000)
RESULT_TOKENS = (16, 80)
OUTPUT_TOKENS = (8, 24)
NUM_WARM_UP_BATCHES = 6
# A whole prompt takes about as long as its response, as that of a long agent turn does on GPUs.
STEP_SECONDS = 0.06
TOKEN_SECONDS = 0.0005
# vllm-router does not measure the engines, so it is given their size and their pace.
PEER_CALIBRATION = {
    "token_capacity_per_dp_rank": CACHE_TOKENS,
    "decode_buffer_tokens": max(OUTPUT_TOKENS),
    "prefill_cost_model": {
        "intercept_seconds": STEP_SECONDS,
        "linear_seconds_per_1k_tokens": 1000 * TOKEN_SECONDS,
        "quadratic_seconds_per_1k_tokens_squared": 0,
        "decode_throughput_alpha": 0.15,
    },
    "decode_throughput_model": {
        "fixed_step_seconds": STEP_SECONDS,
        "batch_step_seconds_per_request": TOKEN_SECONDS,
        "context_step_seconds_per_token": 0,
    },
}
# It learns for how long to keep a session only from 100 turns on each instance. A hint gives it the longest pause, and this.
PEER_SLACK_SECONDS = 0.25
# No other settings that were tried did clearly better. Four sessions fit into a cache.
PEER_TUNING = {"binding_strategy": "least_program_count", "metrics_interval_seconds": 0.2, "max_active_programs_per_target": 4}


class Turn(NamedTuple):
    ttft: float
    num_prompt_tokens: int
    num_cached_tokens: int


def write_text(rng, num_tokens):
    """The model has one token per byte. Prompts are text, because vllm-router takes a list of IDs for a few tokens."""
    return "".join(rng.choices(string.ascii_lowercase, k=num_tokens))


async def warm_up(http, *, has_hints):
    """Let a router learn the tokens per byte."""
    rng = Random("warm-up")
    for batch in range(NUM_WARM_UP_BATCHES):
        hints = [{"program_id": f"warm-up-{batch}-{number}", "expected_resume": False} for number in range(8)]
        await asyncio.gather(*(take_turn(http, write_text(rng, 100), 1, each if has_hints else None) for each in hints))


async def take_turn(http, prompt, max_tokens, hints):
    body = {"model": "tiny", "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    if hints:
        body["vllm_xargs"] = {"agentic_context": json.dumps(hints)}
    started_at = time.monotonic()
    events = []
    async with http.stream("POST", "/v1/completions", json=body) as response:
        assert response.is_success, await response.aread()
        async for line in response.aiter_lines():
            if line.startswith("data: {"):
                event = json.loads(line.removeprefix("data: "))
                events.append((time.monotonic() - started_at, event))
    ttft, _ = events[0]
    usage = events[-1][1]["usage"]
    assert usage["completion_tokens"] == max_tokens
    details = usage.get("prompt_tokens_details") or {}
    return Turn(ttft, usage["prompt_tokens"], details.get("cached_tokens", 0))


async def play_session(http, name, system, options, *, has_hints):
    """Return a session's turns. Its prompts are scripted, so every router gets the same ones."""
    rng = Random(name)
    prompt = system + write_text(rng, rng.randint(*TASK_TOKENS))
    turns = []
    for number in range(options.turns):
        if number:
            await asyncio.sleep(rng.uniform(0, 2 * options.think))
        prompt += write_text(rng, rng.randint(*RESULT_TOKENS))
        max_tokens = rng.randint(*OUTPUT_TOKENS)
        hints = {"program_id": name, "expected_resume": number + 1 < options.turns, "expected_output_tokens": max_tokens}
        hints["kv_retention_ttl_seconds"] = 2 * options.think + PEER_SLACK_SECONDS
        turns.append(await take_turn(http, prompt, max_tokens, hints if has_hints else None))
    return turns


async def measure(pool, label, front, options, *, has_hints=False):
    system = write_text(Random(options.seed), SYSTEM_TOKENS)
    names = [f"agent-{options.seed}-{number}" for number in range(options.sessions)]
    async with front as http:
        for instance in pool.instances:
            await instance.rpc("set_pace", step_seconds=STEP_SECONDS, token_seconds=TOKEN_SECONDS)
        await warm_up(http, has_hints=has_hints)
        for instance in pool.instances:
            await instance.reset_prefix_cache()
        started_at = time.monotonic()
        sessions = await asyncio.gather(*(play_session(http, name, system, options, has_hints=has_hints) for name in names))
        seconds = time.monotonic() - started_at
    turns = [turn for session in sessions for turn in session]
    hit_ratio = sum(each.num_cached_tokens for each in turns) / sum(each.num_prompt_tokens for each in turns)
    ttfts = [each.ttft for each in turns]
    print(f"{label:14}{len(turns) / seconds:>9.2f}{hit_ratio:>7.0%}{fmean(ttfts):>10.1f} s{max(ttfts):>10.1f} s", flush=True)


@contextlib.asynccontextmanager
async def run_peer(pool, tuning, log):
    """Yield a client of a new vllm-router with program scheduling."""
    port = free_port()
    command = [PYTHON, "-m", "vllm_router.launch_router", "--host=127.0.0.1", f"--port={port}"]
    command += ["--prometheus-host=127.0.0.1", f"--prometheus-port={free_port()}", "--enable-program-scheduling"]
    command += [f"--program-scheduling-config-json={json.dumps(PEER_CALIBRATION | tuning)}"]
    command += ["--worker-urls", *(each.url for each in pool.instances)]
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output)
    url = f"http://127.0.0.1:{port}"
    try:
        async with httpx.AsyncClient(base_url=url, timeout=600, trust_env=False) as http:

            async def is_ready():
                assert process.returncode is None, log.read_text()
                with contextlib.suppress(httpx.ConnectError):
                    return (await http.get("/health")).is_success
                return False

            await eventually(is_ready, "vllm-router is ready", 60)
            yield http
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


async def compare(folder, options):
    model = tiny_llama(folder / "model", head_dim=32, num_hidden_layers=1, max_position_embeddings=MAX_TOKENS)
    flags = f"--num-gpu-blocks-override={CACHE_TOKENS // BLOCK_TOKENS} --enable-prompt-tokens-details"
    flags += f" --max-model-len={MAX_TOKENS} --max-num-batched-tokens=1024"
    async with contextlib.aclosing(PacedPool(folder, PYTHON, [flags] * NUM_INSTANCES, model=model)) as pool:
        await pool.resize(NUM_INSTANCES)
        print(f"{'':14}{'turns/s':>9}{'hits':>7}{'mean TTFT':>12}{'max TTFT':>12}")
        for _ in range(options.rounds):
            if "kvferry" in options.only:
                await measure(pool, "kvferry", pool.routing(), options)
            if "vllm-router" in options.only:
                await measure(
                    pool, "vllm-router", run_peer(pool, options.peer_config, folder / "peer.log"), options, has_hints=True
                )
        if "nginx" in options.only:
            await measure(pool, "nginx", pool.balancing(), options)


def main():
    routers = ["kvferry", "vllm-router", "nginx"]
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--only", choices=routers, nargs="+", default=routers, help="run these routers")
    add("--sessions", type=int, default=20, help="number of agents")
    add("--turns", type=int, default=8, help="number of turns in a session")
    add("--think", type=float, default=0.25, help="mean seconds between a response and the next turn")
    add("--peer-config", type=json.loads, default=PEER_TUNING, help="vllm-router's settings, as JSON")
    add("--rounds", type=int, default=3, help="how often to run each router. nginx varies little, and runs once.")
    add("--seed", type=int, default=0)
    add("--run-dir", type=Path, help="keep the logs in this directory")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(compare(options.run_dir or Path(temporary), options))


if __name__ == "__main__":
    main()
