"""How long an oversized request keeps the router's event loop from other streams. Run with ``-s`` to see the figures.

A pause is the CPU time of the whole process between two ticks of the loop, so it includes threads that hold the GIL.
"""

import asyncio
import sys
import time
from asyncio.subprocess import PIPE

import pytest

from kvferry.config import Engine
from tests.fakes.cluster import eventually, serving

pytestmark = [pytest.mark.slow, pytest.mark.extended]


async def measure_pause(peer, url, example):
    peer.stdin.write(f"{url} {example}\n".encode())
    result = asyncio.create_task(peer.stdout.readline())
    pause = 0.0
    before = time.process_time()
    while not result.done():
        await asyncio.sleep(0.001)
        now = time.process_time()
        pause = max(pause, now - before)
        before = now
    assert result.result() == b"ok\n"
    return pause


@pytest.mark.parametrize("engine", [Engine.VLLM, Engine.SGLANG])
async def test_oversized_bodies_pause_the_loop_for_at_most_50_ms(engine, tmp_path):
    (tmp_path / "keys.toml").write_text('keys = [{ name = "acme", key = "secret-acme" }]')
    peer = await asyncio.create_subprocess_exec(sys.executable, "-m", "tests.fakes.bulk_peer", stdin=PIPE, stdout=PIPE)
    try:
        prefill, decode = (await peer.stdout.readline()).decode().split()
        options = {"engine": engine, "prefill": (prefill,), "decode": (decode,), "api_keys_file": tmp_path / "keys.toml"}
        async with serving([], wait_ready=False, **options) as cluster:
            records = cluster.router.cluster.registry.records
            await eventually(lambda: sum(each.is_ready for each in records.values()) == 2, "both are ready", 60)
            # On a busy machine, threads without the GIL can add to a pause, but nothing can shorten one.
            pauses = {
                example: min([await measure_pause(peer, cluster.url, example) for _ in range(3)])
                for example in ("messages", "logprobs", "token_ids", "last_event")
            }
    finally:
        peer.kill()
        await peer.wait()
    print(engine.value, {example: f"{1e3 * seconds:.0f} ms" for example, seconds in pauses.items()})
    assert max(pauses.values()) <= 0.05, pauses
