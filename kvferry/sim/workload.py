"""Turns traces and generated chats into the simulator's requests, and requests into prompt text."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count, islice
from random import Random

from xxhash import xxh64_hexdigest, xxh64_intdigest

from kvferry.errors import ConfigError
from kvferry.sim.model.cache import KvCache
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.traces import TraceRequest

TOKEN_CHARS = 4

_NUM_SYSTEM_PROMPTS = 8
_NUM_OPEN_CHATS = 128
_SIGMA = 0.8  # Of the log-normal lengths. Their 99th percentile is 4.7 times the mean.
_MAX_CHAT_TOKENS = 128 * 1024


@dataclass(frozen=True, slots=True)
class Chats:
    """Multi-turn chats. The system prompts have a fixed length, and the other fields are means."""

    system_tokens: int
    user_tokens: int
    output_tokens: int
    num_turns: float

    def generate(self, num_requests: int, block_tokens: int, seed: int) -> list[Request]:
        """Return Poisson arrivals at one per second. Each is the next turn of a random open chat, and repeats its history."""
        rng = Random(seed)
        new_keys = count()
        systems = [tuple(islice(new_keys, self.system_tokens // block_tokens)) for _ in range(_NUM_SYSTEM_PROMPTS)]
        histories: dict[int, tuple[int, tuple[int, ...]]] = {}
        requests = []
        seconds = 0.0

        def draw_length(mean: int) -> int:
            return math.ceil(mean * rng.lognormvariate(-(_SIGMA**2) / 2, _SIGMA))

        # The first turns are discarded, so that the lengths of the histories have reached their steady state.
        for number in range(-10 * _NUM_OPEN_CHATS, num_requests):
            chat = rng.randrange(_NUM_OPEN_CHATS)
            length, keys = histories.pop(chat) if chat in histories else (self.system_tokens, rng.choice(systems))
            length = length + draw_length(self.user_tokens)
            num_output = draw_length(self.output_tokens)
            keys += tuple(islice(new_keys, length // block_tokens - len(keys)))
            output_keys = tuple(islice(new_keys, (length + num_output) // block_tokens - len(keys)))
            if rng.random() * self.num_turns > 1 and length + num_output < _MAX_CHAT_TOKENS:
                histories[chat] = length + num_output, keys + output_keys
            if number >= 0:
                requests.append(Request(number, seconds, length, num_output, keys, output_keys))
                seconds += rng.expovariate(1.0)
        return requests


def convert_trace(trace: Sequence[TraceRequest], block_tokens: int) -> list[Request]:
    """Return the requests of a trace, starting at time 0. Keys are chained, so an ID matches only after an equal prefix."""
    requests = []
    for number, each in enumerate(trace):
        key = 0
        keys = tuple(key := xxh64_intdigest(block, key) for block in each.keys[: each.num_prompt_tokens // block_tokens])
        requests.append(Request(number, each.seconds - trace[0].seconds, each.num_prompt_tokens, each.num_output_tokens, keys))
    return requests


def measure_rate(requests: Sequence[Request]) -> float:
    """Return the mean arrivals per second. Raises ConfigError if the requests span no time."""
    if not requests or requests[-1].seconds <= requests[0].seconds:
        why = f"its {len(requests)} requests have fewer than two different timestamps"
        raise ConfigError("the workload has no arrival rate", why=why, hint="Use a longer trace or more --requests.")
    return (len(requests) - 1) / (requests[-1].seconds - requests[0].seconds)


def set_rate(requests: Sequence[Request], rate: float) -> list[Request]:
    """Scale time so that the requests start at 0 and arrive at a mean ``rate`` per second. Bursts keep their shape."""
    scale = measure_rate(requests) / rate
    return [replace(each, seconds=(each.seconds - requests[0].seconds) * scale) for each in requests]


def find_prefill_capacity(requests: Sequence[Request], spec: ClusterSpec) -> float:
    """Return the requests per second that saturate the prefill pool, given full batches and its caches pooled into one."""
    engine = spec.engine
    seconds = 0.0
    cache = KvCache(spec.num_prefills * max(spec.store_tokens, engine.kv_tokens), engine.block_tokens)
    for request in requests:
        start = min(cache.match(request.keys), request.num_prompt_tokens - 1)
        end = request.num_prompt_tokens
        seconds += engine.time_tokens(start, end) + engine.step_seconds * (end - start) / engine.max_batched_tokens
        cache.save(request.keys)
    return spec.num_prefills * len(requests) / seconds


def render_prompt(request: Request, block_tokens: int) -> str:
    """Return text of ``TOKEN_CHARS`` characters per token, such that requests with common keys have a common prefix."""
    blocks = [_fill(b"block %d" % key, block_tokens) for key in request.keys]
    return "".join(blocks) + _fill(b"request %d" % request.number, request.num_prompt_tokens - len(blocks) * block_tokens)


def _fill(seed: bytes, num_tokens: int) -> str:
    word = xxh64_hexdigest(seed)
    length = num_tokens * TOKEN_CHARS
    return (word * (length // len(word) + 1))[:length]
