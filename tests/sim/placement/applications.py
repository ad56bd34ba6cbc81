"""Draws what requests contain. An application sends one kind of request, with habits of its own."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import islice
from random import Random
from typing import NamedTuple

from kvferry.sim.model.spec import Media, Request
from kvferry.sim.model.timing import EngineSpec

_MAX_CONTEXT_TOKENS = 128 * 1024
_MAX_OUTPUT_TOKENS = 16 * 1024


class Kind(NamedTuple):
    """The means from which an application chooses its own.

    Attributes:
        sigmas: Of the log-normal lengths.
        context_tokens: What a conversation's first turn has besides the system prompt and its new tokens.
        fork_share: The turns that are continued twice.
    """

    new_tokens: tuple[int, ...]
    output_tokens: tuple[int, ...]
    sigmas: tuple[float, ...]
    system_tokens: tuple[int, ...] = (0,)
    context_tokens: tuple[int, ...] = (0,)
    num_turns: tuple[int, ...] = (1,)
    fork_share: float = 0.0


KINDS = {
    "benchmark": Kind((128, 1024, 1024, 8192, 8192), (128, 1024, 1024), (0.0, 0.07)),
    "one-token": Kind((512, 2048, 8192), (1,), (0.0, 0.8), (0, 0, 1024)),
    "documents": Kind((2000, 6000, 16000), (8, 30, 200), (0.5, 1.0), (0, 512, 4096)),
    "reasoning": Kind((200, 1000), (500, 2000), (0.8, 1.3), (0, 512)),
    "chat": Kind((100, 500, 1500), (100, 400), (0.8,), (0, 512, 2048), num_turns=(2, 4, 8), fork_share=0.03),
    "agent": Kind((500, 2000), (60, 300), (0.8,), (4096, 12288), (8000, 30000, 80000), (6, 20), 0.1),
}


class Application:
    """Draws requests without arrival times.

    Args:
        new_keys: Block keys that nothing else uses.
        num_conversations: How many it keeps open.
    """

    def __init__(
        self, rng: Random, engine: EngineSpec, traits: Collection[str], new_keys: Iterator[int], num_conversations: int
    ) -> None:
        self.name = rng.choice(("benchmark", *KINDS))
        kind = KINDS[self.name]
        self._rng = rng
        self._engine = engine
        self._traits = traits
        self._new_keys = new_keys
        self._num_conversations = num_conversations
        self._new_tokens = rng.choice(kind.new_tokens)
        self._output_tokens = rng.choice(kind.output_tokens)
        self._sigma = rng.choice(kind.sigmas)
        self._system_tokens = rng.choice(kind.system_tokens)
        self._context_tokens = rng.choice(kind.context_tokens)
        self._num_turns = rng.choice(kind.num_turns)
        self._fork_share = kind.fork_share
        self._think_seconds = rng.choice((0.0, 0.3, 2.0))
        self._limit = rng.choice((None, None, 4 * self._output_tokens, _MAX_OUTPUT_TOKENS))
        self._stream_share = rng.choice((1.0, 1.0, 0.7, 0.0))
        self._has_usage = rng.random() < 0.5
        self._num_samples = min(rng.choice((2, 4, 8, 16)), engine.max_sequences)
        self._sample_share = rng.choice((0.1, 0.5, 1.0))
        self._media_share = rng.choice((0.2, 1.0))
        self._adapters = [f"adapter-{number}" for number in range(rng.choice((2, 8, 8, 24)))] + rng.choice(([], [""]))
        rng.shuffle(self._adapters)
        skew = rng.choice((0, 1))
        self._adapter_weights = [rank**-skew for rank in range(1, len(self._adapters) + 1)]
        self._tenant_weights = [rng.choice((0.1, 1, 10)) for _ in range(3)]
        # vLLM does not start unless its longest request fits into the cache. Half of that is left for the output.
        self._max_prompt_tokens = min(_MAX_CONTEXT_TOKENS, engine.kv_tokens // 2)
        self._system_keys: dict[tuple[str, str], tuple[int, ...]] = {}
        self._last_turns: list[Request] = []

    def draw_request(self, number: int) -> Request:
        rng = self._rng
        is_new = rng.randrange(self._num_conversations) >= len(self._last_turns)
        request = self._start_conversation(number) if is_new else self._continue_conversation(number)
        request = self._add_output(self._add_message(request))
        has_room = request.num_prompt_tokens + request.num_output_tokens < 0.9 * self._max_prompt_tokens
        if rng.random() * self._num_turns > 1 and has_room:
            self._last_turns.append(request)
        return request

    def _start_conversation(self, number: int) -> Request:
        [tenant] = self._rng.choices(("a", "b", "c"), self._tenant_weights)
        [adapter] = self._rng.choices(self._adapters, self._adapter_weights)
        tenant = tenant if "tenants" in self._traits else ""
        adapter = adapter if "adapters" in self._traits else ""
        if (tenant, adapter) not in self._system_keys:  # Neither shares KV with another.
            self._system_keys[tenant, adapter] = self._create_keys(0, self._system_tokens)
        num_context = min(self._draw_length(self._context_tokens), self._max_prompt_tokens * 3 // 4 - self._system_tokens)
        length = self._system_tokens + num_context
        return Request(number, 0.0, length, 0, self._system_keys[tenant, adapter], adapter=adapter, tenant=tenant)

    def _continue_conversation(self, number: int) -> Request:
        last = self._last_turns.pop(0)
        if self._rng.random() < self._fork_share:
            self._last_turns.insert(0, last)
        return replace(
            last,
            number=number,
            num_prompt_tokens=last.num_prompt_tokens + last.num_output_tokens,
            keys=last.keys + last.output_keys,
            after=last.number,
            think_seconds=self._think_seconds * self._rng.uniform(0.5, 1.5),
        )

    def _add_message(self, request: Request) -> Request:
        rng = self._rng
        length = request.num_prompt_tokens + self._draw_length(self._new_tokens)
        num_image_tokens = rng.choice((256, 1024, 2048))
        # An encoder is a small model, but works on four patches for each token.
        media = Media(num_image_tokens, 400 * num_image_tokens, num_image_tokens * rng.uniform(20e-6, 80e-6))
        has_media = rng.random() < self._media_share and "media" in self._traits
        if has_media:
            length += num_image_tokens
        length = min(length, self._max_prompt_tokens)
        keys = request.keys + self._create_keys(len(request.keys), length)
        return replace(request, num_prompt_tokens=length, keys=keys, media=media if has_media else None)

    def _add_output(self, request: Request) -> Request:
        has_samples = self._rng.random() < self._sample_share and "samples" in self._traits
        num_samples = self._num_samples if has_samples else 1
        limit = 1 if self.name == "one-token" else self._limit
        room = self._engine.kv_tokens // 3 // num_samples
        length = min(self._draw_length(self._output_tokens), limit or _MAX_OUTPUT_TOKENS, room)
        ignores_eos = self.name == "benchmark"
        return replace(
            request,
            num_output_tokens=length,
            output_keys=self._create_keys(len(request.keys), request.num_prompt_tokens + length),
            max_tokens=length if ignores_eos else limit,
            ignores_eos=ignores_eos,
            num_samples=num_samples,
            streams=self._rng.random() < self._stream_share,
            has_usage=self._has_usage,
        )

    def _draw_length(self, mean: int) -> int:
        return math.ceil(mean * self._rng.lognormvariate(-(self._sigma**2) / 2, self._sigma))

    def _create_keys(self, num_known: int, num_tokens: int) -> tuple[int, ...]:
        """Return keys for the full blocks of ``num_tokens`` after the first ``num_known``."""
        return tuple(islice(self._new_keys, num_tokens // self._engine.block_tokens - num_known))
