"""Plays the cases. Every setup takes each turn before the next one is written, in an order that changes from turn to turn."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import cycle, permutations, product

from kvferry.bench.turns.affinity import reserve_core
from kvferry.bench.turns.apis import Codec, Request
from kvferry.bench.turns.config import Api, BenchTurnsConfig, DecodeCache, Setup
from kvferry.bench.turns.contender import Contender
from kvferry.bench.turns.report import Report
from kvferry.bench.turns.results import Case, CaseResult, Turn, compare_simultaneous, summarize_case
from kvferry.bench.turns.workload import Script, Step
from kvferry.launch.gpus import list_gpus

_OUTPUT_TOKENS = 4
_LONG_OUTPUT_TOKENS = 128
_SIMULTANEOUS_OUTPUT_TOKENS = 300  # Two streams must overlap although one starts much later.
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
            requests = self._request_long_outputs(case.api, history, _LONG_OUTPUT_TOKENS)
            report.long_outputs = await _play(case, requests, pairs or self._contenders)
            if len(pairs) == 2 and not list_gpus():
                show_progress("measuring it again on a shared core")
                requests = self._request_long_outputs(case.api, history, _SIMULTANEOUS_OUTPUT_TOKENS)
                report.shared_core_ratios = await self._compare_on_shared_core(requests, *pairs)

    async def _compare_on_shared_core(self, requests: Iterable[Request], ours: Contender, peer: Contender) -> list[float]:
        """Return the ratio of TPOT for each request, which both decode engines serve at once on the same CPU core.

        A virtual core's speed can halve from one turn to the next. Here that slows both engines equally.
        """
        parts = {os.getpid(): "client"}
        for contender in self._contenders:
            parts |= contender.parts
        engines = {pid for pid, part in parts.items() if part == "decode-0 core"}
        ratios = []
        with reserve_core(engines, parts.keys() - engines):
            for request in requests:
                our_turn, peer_turn = await asyncio.gather(ours.take_turn(request), peer.take_turn(request))
                ratio = compare_simultaneous(our_turn.token_seconds, peer_turn.token_seconds)
                if ratio is not None and not (our_turn.flaw or peer_turn.flaw):
                    ratios.append(ratio)
        return ratios

    async def _warm_up(self, api: Api, steps: Sequence[Step]) -> None:
        request = self._codec.build_request(api, steps, _OUTPUT_TOKENS)
        await asyncio.gather(*(contender.take_turn(request) for contender in self._contenders))

    def _continue_conversation(self, api: Api, steps: Sequence[Step]) -> Iterator[Request]:
        for _ in range(self._config.turns):
            steps = [*steps, self._script.write_step(self._config.new_tokens)]
            yield self._codec.build_request(api, steps, _OUTPUT_TOKENS)

    def _request_long_outputs(self, api: Api, history: Sequence[Step], num_tokens: int) -> Iterator[Request]:
        deadline = time.monotonic() + self._config.tpot_seconds
        while time.monotonic() < deadline:
            steps = [*history, self._script.write_step(self._config.new_tokens)]
            yield self._codec.build_request(api, steps, num_tokens)


async def _play(case: Case, requests: Iterable[Request], contenders: Sequence[Contender]) -> CaseResult:
    turns: dict[Setup, list[Turn]] = {contender.setup: [] for contender in contenders}
    orders = cycle(permutations(contenders))
    for request in requests:
        for contender in next(orders):
            turns[contender.setup].append(await contender.take_turn(request, case.decode_cache))
    return summarize_case(case, turns)
