"""Sends a workload to a router at its arrival times, and times the responses."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import aiohttp

from kvferry.bench.load import send_request
from kvferry.bench.router.engine import TOKEN
from kvferry.bench.router.workload import MODEL
from kvferry.errors import PeerUnavailableError
from kvferry.sim.model.spec import Request
from kvferry.sim.results import Outcome
from kvferry.sim.workload import render_prompt


async def replay(session: aiohttp.ClientSession, requests: Sequence[Request], block_tokens: int) -> list[Outcome | None]:
    """Return each request's outcome, or None if it failed or lost tokens. Arrivals do not wait for responses."""
    origin = time.monotonic()
    tasks = []
    async with asyncio.TaskGroup() as group:
        for request in requests:
            await asyncio.sleep(origin + request.seconds - time.monotonic())
            tasks.append(group.create_task(_send(session, request, block_tokens)))
    return [task.result() for task in tasks]


async def _send(session: aiohttp.ClientSession, request: Request, block_tokens: int) -> Outcome | None:
    body = {"model": MODEL, "prompt": render_prompt(request, block_tokens), "max_tokens": request.num_output_tokens}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    try:
        response = await send_request(session, "/v1/completions", body, "the router")
        response.require(response.text.count(TOKEN) == request.num_output_tokens)
    except PeerUnavailableError:
        return None
    ttft, first = next(response.parse_events())
    return Outcome(request, ttft, response.chunks[-1][0], first["mock"]["cached_tokens"], first["mock"]["is_local"])
