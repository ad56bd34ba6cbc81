"""Measures how long a real vLLM decode instance with eight long streams takes to become empty, with and without moves."""

import argparse
import asyncio
import contextlib
import tempfile
import time
from pathlib import Path

import httpx

from tests.fakes.agent_streams import ONLY_BYTES, QUESTION, TEXT, build_case
from tests.fakes.cluster import eventually
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.agent_fleet import discovering, drain, restart, running
from tests.vllm.support.deployment import Instance
from tests.vllm.support.moves import count_computed

NUM_STREAMS = 8


async def measure(fleet, num_tokens, *flags):
    """Drain the first decode instance. Return the seconds until it has no requests and until it has drained, and the tokens."""
    leaving, staying = fleet.decode
    async with contextlib.AsyncExitStack() as stack:
        router = await stack.enter_async_context(discovering(fleet, *flags))
        old, new = [Instance(await stack.enter_async_context(httpx.AsyncClient(base_url=url))) for url in fleet.decode]
        await new.post("/pause")  # All streams start on the other instance.
        await asyncio.sleep(3)
        streams = [[] for _ in range(NUM_STREAMS)]
        cases = [build_case(TEXT, num_tokens, prompt=QUESTION * 4, ignore_eos=True, **ONLY_BYTES) for _ in streams]
        reading = asyncio.gather(*(router.sdks.read(*case, events=events) for case, events in zip(cases, streams, strict=True)))
        await eventually(lambda: all(len(events) > 40 for events in streams), "all streams have started", 300)
        await new.post("/resume")
        await asyncio.sleep(3)
        assert await old.read_metric("num_requests_running") == NUM_STREAMS
        before = await count_computed(leaving) + await count_computed(staying)
        started = time.monotonic()
        draining = asyncio.create_task(drain(router, "d0"))

        async def is_empty():
            return not await old.read_metric("num_requests_running")  # A stream runs on both instances while it moves.

        await eventually(is_empty, "the streams have left", 600)
        empty_seconds = time.monotonic() - started
        await draining
        drained_seconds = time.monotonic() - started
        await reading
        num_computed = await count_computed(leaving) + await count_computed(staying) - before
    await restart(leaving)
    return empty_seconds, drained_seconds, num_computed / NUM_STREAMS


async def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output-tokens", type=int, default=600)
    num_tokens = parser.parse_args().output_tokens
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        async with running(folder, tiny_llama(folder / "model", head_dim=32), ("p", "d0", "d1")) as fleet:
            rows = {"moves": await measure(fleet, num_tokens), "waiting": await measure(fleet, num_tokens, "--max-failovers=0")}
    print("| | Streams have left, s | `kvferry drain` has returned, s | Tokens computed again per stream |\n|---|---|---|---|")
    for name, row in rows.items():
        print(f"| {name} | " + " | ".join(f"{each:.1f}" for each in row) + " |")


if __name__ == "__main__":
    asyncio.run(main())
