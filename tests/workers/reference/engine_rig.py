"""Runs sequences on an engine that has no sidecar."""

import asyncio
import contextlib

from kvferry.workers.reference.engine import Engine
from kvferry.workers.reference.scheduler import Scheduler


@contextlib.asynccontextmanager
async def stepping(model, num_blocks=64, max_sequences=64, chunk_tokens=24):
    """Yield a running engine, and check at the end that all blocks are free. Its KV starts as NaN, so a wrong read shows."""
    engine = Engine(model, Scheduler(num_blocks, max_sequences, chunk_tokens))
    engine.kv.view("uint8").fill(0xFF)
    steps = asyncio.create_task(engine.run())
    try:
        yield engine
    finally:
        steps.cancel()
        await asyncio.wait([steps])
    assert (engine.scheduler.usage, engine.scheduler.running, len(engine.scheduler.waiting)) == (0, [], 0)


async def compute(engine, sequence):
    """Return the tokens that a sequence generates."""
    async with engine.allocate(sequence), contextlib.aclosing(engine.compute(sequence)) as outputs:
        return [token async for token in outputs if token]


def list_ids(tokens):
    return [token.token_id for token in tokens]
