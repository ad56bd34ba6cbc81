"""Describes a simulated request to the scheduler, with only what a router can know about it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache, partial

from kvferry.router.fleet.instances import SGLANG, VLLM
from kvferry.router.scheduling.history import RoutingHistory, hash_prefixes
from kvferry.router.scheduling.policy import MIN_HIT_RATIO, Demand
from kvferry.sim.config import Dispatch
from kvferry.sim.model.cluster import Cluster
from kvferry.sim.model.spec import Request
from kvferry.sim.policies import JOINT_REMOTE
from kvferry.sim.routing import Routing
from kvferry.sim.workload import TOKEN_CHARS, render_prompt

MODEL = "simulated"
_HIT_WEIGHT = 4.0
_MEDIA_BYTES = 4096  # The most that the router counts for an image.


def name_engine(dispatch: Dispatch) -> str:
    """Return the scheduler's name for the engine that uses this protocol."""
    return SGLANG if dispatch is Dispatch.SGLANG else VLLM


class Demands:
    """The lookups of one router. With ``is_exact``, KV events replace its history for prompts without media."""

    def __init__(self, cluster: Cluster, routing: Routing, history: RoutingHistory | None) -> None:
        self.is_exact = routing.has_kv_events
        self._cluster = cluster
        self._spec = cluster.spec
        self._routing = routing
        self._history = history

    def hash_prompt(self, request: Request) -> list[tuple[int, float]]:
        """Return the prefixes under which the routing history keeps a request."""
        return [] if self.is_exact and not request.media else _hash_prompt(request, self._spec.engine.block_tokens)

    def build(self, request: Request) -> Demand:
        """Estimate hits from the routing history. KV events and stores make them exact."""
        prefixes = self.hash_prompt(request)
        length = request.num_prompt_tokens
        block_tokens = self._spec.engine.block_tokens
        stores = self._cluster.stores
        has_events = self._routing.has_kv_events
        hits = self._history.match(prefixes) if self._history else {}
        stored = {}
        cached = {}
        is_sglang = self._routing.dispatch is Dispatch.SGLANG
        needs_handoff = is_sglang and (self._spec.num_prefills > 0 or self._spec.num_pooled > 0)
        is_tokenized = self._history and (has_events or stores) and not request.media
        for name, engine in self._cluster.engines.items() if is_tokenized and request.keys else ():
            if has_events:
                cached[name] = engine.cache.match(request.keys) / length
                hits[name] = cached[name]
            if name in stores and (ratio := stores[name].match(request.keys) / length):
                stored[name] = ratio
                hits[name] = max(ratio, hits.get(name, 0.0))
        return Demand(
            request.adapter or MODEL,
            hit_ratios={name: ratio for name, ratio in hits.items() if ratio},
            hit_weight=_HIT_WEIGHT,
            engine=name_engine(self._routing.dispatch),
            needs_handoff=needs_handoff or self._routing.policy == JOINT_REMOTE,
            prompt_tokens=length if is_tokenized else 0,
            prompt_bytes=_count_prompt_bytes(request),
            stored_ratios=stored,
            stored_bytes_per_token=self._spec.engine.kv_bytes_per_token,
            fetchers=stores.keys(),
            streams=request.streams,
            max_output_tokens=request.max_tokens or 0,
            min_output_tokens=request.num_output_tokens if request.ignores_eos else 0,
            num_samples=request.num_samples,
            is_adapter=bool(request.adapter),
            num_media=int(request.media is not None),
            prefixes=prefixes or _sample_keys(request, block_tokens),
            find_evictions=partial(self._find_evictions, request, cached),
        )

    def _find_evictions(self, request: Request, cached: Mapping[str, float]) -> dict[str, float]:
        ratios = {}
        for name, earlier in cached.items():
            if earlier >= MIN_HIT_RATIO:
                ratios[name] = self._cluster.engines[name].cache.match(request.keys) / request.num_prompt_tokens
        return {name: ratio for name, ratio in ratios.items() if ratio < cached[name]}


def _sample_keys(request: Request, block_tokens: int) -> list[tuple[int, float]]:
    """Return block keys in place of a prompt's hashes. Like those, each covers an eighth more than the previous one."""
    prefixes = []
    num_blocks = 1
    while num_blocks <= len(request.keys):
        prefixes.append((request.keys[num_blocks - 1], num_blocks * block_tokens / request.num_prompt_tokens))
        num_blocks += max(1, num_blocks // 8)
    return prefixes


def _count_prompt_bytes(request: Request) -> int:
    if media := request.media:
        return (request.num_prompt_tokens - media.num_tokens) * TOKEN_CHARS + min(media.num_bytes, _MEDIA_BYTES)
    return request.num_prompt_tokens * TOKEN_CHARS


@lru_cache(maxsize=4096)  # Consecutive runs serve the same requests.
def _hash_prompt(request: Request, block_tokens: int) -> list[tuple[int, float]]:
    return hash_prefixes(MODEL, render_prompt(request, block_tokens).encode()) if request.keys else []
