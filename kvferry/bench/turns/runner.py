"""Plays the cases. Every setup takes each turn before the next one is written, in an order that changes from turn to turn."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import cycle, permutations, product

from kvferry.bench.turns.apis import Codec, Request
from kvferry.bench.turns.config import Api, BenchTurnsConfig, DecodeCache, Setup
from kvferry.bench.turns.contender import Contender
from kvferry.bench.turns.report import Report
from kvferry.bench.turns.results import Case, CaseResult, Turn, summarize_case
from kvferry.bench.turns.workload import Script, Step

_OUTPUT_TOKENS = 4
_LONG_OUTPUT_TOKENS = 128
_WARMUP_REQUESTS = 4  # The first requests open connections, and show the router what the engines support.
# Another model's chat template may take more tokens than ChatML, above all for tools.
_TEMPLATE_FACTOR = 1.05
_TEMPLATE_TOKENS = 1024


def estimate_context(config: BenchTurnsConfig) -> int:
    """Return a context length that holds the longest turn."""
    num_tokens = max(config.cached_tokens) + (config.turns + 1) * config.new_tokens
    return round(num_tokens * _TEMPLATE_FACTOR) + _TEMPLATE_TOKENS


class Runner:
    """All cases of one length branch off one history, so an engine computes it again only if an API renders it differently."""

    def __init__(self, config: BenchTurnsConfig, contenders: Sequence[Contender], script: Script, codec: Codec) -> None:
        self._config = config
        self._contenders = contenders
        self._script = script
        self._codec = codec

    async def run(self, report: Report, show_progress: Callable[[str], None]) -> None:
        """Add each case to ``report`` as soon as it ends."""
        config = self._config
        for _ in range(_WARMUP_REQUESTS):
            await self._warm_up(Api.CHAT, [self._script.write_step(config.new_tokens)])
        histories = {length: self._script.write_history(length) for length in config.cached_tokens}
        for length, api, decode_cache in product(histories, config.apis, config.decode_cache):
            case = Case(length, api, decode_cache)
            show_progress(f"measuring {case}")
            steps = [*histories[length], self._script.write_step(config.new_tokens)]
            await self._warm_up(api, steps)
            report.cases.append(await _play(case, self._continue_conversation(api, steps), self._contenders))
        if config.tpot_seconds:
            show_progress("measuring the time per output token")
            case = Case(min(histories), config.apis[0], DecodeCache.WARM)
            history = histories[case.cached_tokens]
            await self._warm_up(case.api, history)
            pairs = [contender for contender in self._contenders if contender.setup is not Setup.SINGLE]
            report.long_outputs = await _play(case, self._request_long_outputs(case.api, history), pairs or self._contenders)

    async def _warm_up(self, api: Api, steps: Sequence[Step]) -> None:
        request = self._codec.build_request(api, steps, _OUTPUT_TOKENS)
        await asyncio.gather(*(contender.take_turn(request) for contender in self._contenders))

    def _continue_conversation(self, api: Api, steps: Sequence[Step]) -> Iterator[Request]:
        for _ in range(self._config.turns):
            steps = [*steps, self._script.write_step(self._config.new_tokens)]
            yield self._codec.build_request(api, steps, _OUTPUT_TOKENS)

    def _request_long_outputs(self, api: Api, history: Sequence[Step]) -> Iterator[Request]:
        deadline = time.monotonic() + self._config.tpot_seconds
        while time.monotonic() < deadline:
            steps = [*history, self._script.write_step(self._config.new_tokens)]
            yield self._codec.build_request(api, steps, _LONG_OUTPUT_TOKENS)


async def _play(case: Case, requests: Iterable[Request], contenders: Sequence[Contender]) -> CaseResult:
    turns: dict[Setup, list[Turn]] = {contender.setup: [] for contender in contenders}
    orders = cycle(permutations(contenders))
    for request in requests:
        for contender in next(orders):
            turns[contender.setup].append(await contender.take_turn(request, case.decode_cache))
    return summarize_case(case, turns)
