"""Decides whether a request to vLLM can be split, describes it to the scheduler, and creates its attempts."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

from kvferry.router.backends.proxy.prefixes.finder import StoredPrefix
from kvferry.router.backends.proxy.ranks import RANK_HEADER
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, Call, ProxyRequest
from kvferry.router.backends.vllm import bodies
from kvferry.router.backends.vllm.attempt import VllmAttempt
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.prefetch import QueuedPrefetch
from kvferry.router.fleet.instances import Pair
from kvferry.router.payloads.bodies import is_batch
from kvferry.router.scheduling.demand import MAX_LOOKUP_AGE_SECONDS, Demand

SPLIT_PATHS = (*COMPLETION_PATHS, "/v1/responses", "/v1/messages", "/inference/v1/generate")

_CONVERSATION_PATHS = ("/v1/chat/completions", "/v1/responses", "/v1/messages")
# Moving a sample sends one request with the whole prompt to the old instance, so their number is limited.
_MAX_MOVING_SAMPLES = 128


class VllmRequest(ProxyRequest[VllmBackend]):
    """A request that runs on a pair if it can be split, and otherwise on a decode instance alone."""

    dialect = bodies.DIALECT

    def __init__(self, id_: str, call: Call, backend: VllmBackend, arrived: float, deadline: float, idle_seconds: float) -> None:
        super().__init__(id_, call, backend, arrived, deadline, idle_seconds)
        self._unsplittable = bodies.find_aggregation_reason(call.body) if call.path in SPLIT_PATHS else "endpoint"
        self._has_samples = self._unsplittable == "several_prompts" and not bodies.find_aggregation_reason(
            call.body, splits_samples=True
        )
        self.is_movable = self._unsplittable != "several_prompts"
        if self._has_samples and call.path in COMPLETION_PATHS and type(n := call.body.get("n")) is int:
            self.num_samples = n

    async def _find_demand(self) -> Demand:
        path, body = self._describe_prompt()
        if self.call.path in SPLIT_PATHS:
            await self._hash_prompt(body)
        if self._has_samples:  # Once they have different output, they need different KV.
            splits = self._backend.splits_samples(self.model)
            self._unsplittable = None if splits and not self.is_resumed else "several_prompts"
            self.is_movable = splits and 1 < self.num_samples <= _MAX_MOVING_SAMPLES
        demand = self._build_demand(await self._estimate_hits(), aggregated=self._unsplittable is not None)
        if self._unsplittable is not None or self._backend.history is None:
            return demand
        search = partial(self._backend.prefixes.search, demand, body, self.call.headers, path=path)
        found = await search()
        now = self._backend.clock.now
        expires_at = now() + MAX_LOOKUP_AGE_SECONDS if found and found[1] else math.inf

        async def look_up() -> tuple[Demand, StoredPrefix | None]:
            latest = found
            if found is None or now() >= expires_at:
                latest = await search(is_queued=True) or found
            refined, prefix = latest or (demand, None)
            return self._add_homes(refined, is_looked_up=latest is not None), prefix

        if self._backend.prefixes.has_stores:
            self.run.permit.lookahead = QueuedPrefetch(self._backend.prefetcher, look_up)
        return self._add_homes(found[0] if found else demand, is_looked_up=found is not None)

    def _describe_prompt(self) -> tuple[str, Mapping[str, Any]]:
        """Return the API and the body by which to place the request. Token IDs that replace a conversation are its prompt."""
        call = self.call
        token_ids = bodies.get_prompt_ids(call.body)
        if token_ids is None or call.path not in _CONVERSATION_PATHS:
            return call.path, call.body
        return "/inference/v1/generate", {"token_ids": token_ids, "cache_salt": call.body.get("cache_salt")}

    def _create_attempt(self, pair: Pair) -> VllmAttempt:
        had_choice = (flight := self.run.position.feedback.flight) is not None and flight.had_prefills
        reason = "same_instance" if pair.decode.role.prefills else "local_prefill" if had_choice else "no_prefill_server"
        if flight and flight.decode.is_isolated:
            reason = "no_prefill_server"
        if not self.run.position.is_moving:
            self.aggregation_reason = self._unsplittable or (reason if pair.is_aggregated else None)
        attempt = VllmAttempt(self, self._backend, pair)
        # A batch gets no rank, because vLLM spreads its prompts over the ranks itself.
        if flight and self._backend.history is not None and self.call.path in SPLIT_PATHS and not is_batch(self.call.body):
            attempt.ranks.assign(flight, self._prefixes, dict.fromkeys(pair.key, self.call.headers.get(RANK_HEADER)))
        if self.call.audit:
            attempt.ranks.follow(self.call.audit)
        self._ranks = attempt.ranks.ranks
        return attempt
