"""Sends a workload to a router at its arrival times, and times the responses."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import aiohttp
from pydantic_core import from_json, to_json

from kvferry.bench.router.engine import TOKEN
from kvferry.bench.router.workload import MODEL
from kvferry.sim.model.spec import Request
from kvferry.sim.results import Outcome
from kvferry.sim.workload import render_prompt

__all__ = ["replay"]


async def replay(session: aiohttp.ClientSession, requests: Sequence[Request], block_tokens: int) -> list[Outcome | None]:
    """Return each request's outcome, or None if it failed or lost tokens. Arrivals do not wait for responses."""
    origin, tasks = time.monotonic(), []
    async with asyncio.TaskGroup() as group:
        for request in requests:
            await asyncio.sleep(origin + request.seconds - time.monotonic())
            tasks.append(group.create_task(_send(session, request, block_tokens)))
    return [task.result() for task in tasks]


async def _send(session: aiohttp.ClientSession, request: Request, block_tokens: int) -> Outcome | None:
    body = {"model": MODEL, "prompt": render_prompt(request, block_tokens), "max_tokens": request.num_output_tokens}
    data, started = to_json({**body, "stream": True, "stream_options": {"include_usage": True}}), time.monotonic()
    try:
        async with session.post("/v1/completions", data=data, raise_for_status=True) as response:
            first = await response.content.readline()
            ttft = time.monotonic() - started
            text = first + await response.content.read()
    except (aiohttp.ClientError, TimeoutError):
        return None
    if text.count(TOKEN.encode()) != request.num_output_tokens:
        return None
    facts = from_json(first.removeprefix(b"data:"))["mock"]
    return Outcome(request, ttft, time.monotonic() - started, facts["cached_tokens"], facts["is_local"])
