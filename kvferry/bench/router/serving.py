"""Measures one round of a router's prefix hit ratio and CPU time, from outside its process."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from kvferry.bench.router.engine import MockEngine
from kvferry.bench.router.routers import RouterProcess
from kvferry.bench.router.workload import Turn

# Open chats outnumber requests in flight, so other chats use the caches between two turns, as they do while a user types.
_MAX_OPEN_CHATS = 64
_MAX_IN_FLIGHT = 16


@dataclass(frozen=True, slots=True)
class Round:
    """One router's results for one seed.

    Attributes:
        hit_ratio: Fraction of the prompt tokens that the prefill instances had cached.
        busiest_share: Fraction of the uncached tokens that the busiest prefill instance computed.
        request_cpu_ms: Router CPU time per unstreamed chat turn.
        token_cpu_us: Router CPU time per additional streamed token.
    """

    hit_ratio: float
    busiest_share: float
    request_cpu_ms: float
    token_cpu_us: float


async def measure_round(
    router: RouterProcess, prefills: Sequence[MockEngine], chats: Sequence[Sequence[Turn]], num_streams: int, num_tokens: int
) -> Round:
    """Time ``num_streams`` streams of ``num_tokens`` tokens, then run the chats against empty caches."""
    await _time_streams(router, num_streams, 1)  # Opens the connections.
    fixed_seconds = await _time_streams(router, num_streams, 1)
    token_seconds = await _time_streams(router, num_streams, num_tokens) - fixed_seconds
    for engine in prefills:
        engine.reset()
    chat_seconds = await _time_chats(router, chats)
    computed = [engine.num_prompt_tokens - engine.num_cached_tokens for engine in prefills]
    return Round(
        hit_ratio=sum(engine.num_cached_tokens for engine in prefills) / sum(engine.num_prompt_tokens for engine in prefills),
        busiest_share=max(computed) / sum(computed),
        request_cpu_ms=1e3 * chat_seconds / sum(map(len, chats)),
        token_cpu_us=1e6 * token_seconds / (num_streams * (num_tokens - 1)),
    )


async def _time_streams(router: RouterProcess, num_streams: int, num_tokens: int) -> float:
    turns = [Turn([{"role": "user", "content": str(number)}], num_tokens) for number in range(num_streams)]
    before = router.read_cpu_seconds()
    await asyncio.gather(*(router.complete(turn, number, stream=True) for number, turn in enumerate(turns)))
    return router.read_cpu_seconds() - before


async def _time_chats(router: RouterProcess, chats: Sequence[Sequence[Turn]]) -> float:
    open_chats = asyncio.Semaphore(_MAX_OPEN_CHATS)
    in_flight = asyncio.Semaphore(_MAX_IN_FLIGHT)

    async def run_chat(number: int, chat: Sequence[Turn]) -> None:
        async with open_chats:
            for turn in chat:
                async with in_flight:
                    await router.complete(turn, number)

    before = router.read_cpu_seconds()
    await asyncio.gather(*(run_chat(number, chat) for number, chat in enumerate(chats)))
    return router.read_cpu_seconds() - before
