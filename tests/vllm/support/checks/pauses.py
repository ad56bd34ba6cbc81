"""Checks that real vLLM instances pause without waiting for each other."""

import asyncio
import contextlib

from tests.vllm.support.fleet import expected_tokens, make_prompts

MAX_PAUSE_SECONDS = 6
"""Less than any test's lease."""


async def control(server, path):
    """Make a control call, which must not wait for a lease."""
    async with asyncio.timeout(MAX_PAUSE_SECONDS):
        return await server.post(path)


@contextlib.asynccontextmanager
async def resuming(*servers):
    try:
        yield
    finally:
        for server in servers:
            await server.post("/resume")


async def check_request_at_paused_decode(model, prefill, decode):
    """The prefill instance keeps KV for a request that is queued on a paused instance, and is then paused too."""
    [prompt] = make_prompts("queued at a paused instance", 1)
    async with resuming(prefill, decode):
        await control(decode, "/pause?mode=keep")
        params = await prefill.prefill(prompt)
        waiting = asyncio.create_task(decode.generate([prompt], kv_transfer_params=params))
        await control(prefill, "/pause")
    assert await waiting == expected_tokens(model, [prompt])
