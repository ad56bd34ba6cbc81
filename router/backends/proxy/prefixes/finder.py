"""Finds exact cached prefixes of prompts, from KV events and from the directory entries of KV stores."""

from __future__ import annotations

import asyncio
from array import array
from collections import ChainMap
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice
from random import Random
from typing import Any, NamedTuple

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.common.prefixes.lookahead_keys import shift_prompt, split_salt
from kvferry.common.protocol.trails import Feature
from kvferry.common.supervisor import Spawn
from kvferry.errors import KvferryError, OverloadedError
from kvferry.keys import BlockKey, Fingerprint, Namespace
from kvferry.kvstore.directory import Directory
from kvferry.node import NodeInfo
from kvferry.router.api.bulk import offload
from kvferry.router.backends.proxy.mirrors.search import PromptSearch
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.prefixes.adapter_digests import AdapterDigests
from kvferry.router.backends.proxy.prefixes.evictions import Evictions
from kvferry.router.backends.proxy.prefixes.media import cut_opening, extend_hits
from kvferry.router.backends.proxy.prefixes.next_turns import NextTurn, estimate_hits
from kvferry.router.backends.proxy.prefixes.recent_blocks import RecentBlocks
from kvferry.router.backends.proxy.prefixes.tokenizing import NotTokenizedError, Tokenizer
from kvferry.router.fleet.cached_runs import remember_salt
from kvferry.router.fleet.instances import SGLANG, VLLM
from kvferry.router.fleet.registry import Registry
from kvferry.router.payloads.raw import retain
from kvferry.router.request.tokens import Tokens, hash_keys
from kvferry.router.scheduling.index import Index
from kvferry.router.scheduling.policy import Demand
from kvferry.router.shared.erased import ErasedTenants
from kvferry.types import NodeAddress

_TOKENIZE_SECONDS = 0.25  # The base timeout for tokenizing a prompt. A long text gets more.
_QUEUED_TOKENIZE_SECONDS = 5.0  # The timeout for a queued request, which does not wait for the result.
_LEARN_DELAY_SECONDS = 0.1  # Background tokenizing waits until the API servers have tokenized the request itself.
_NUM_TOKENIZERS = 16  # Instances whose load is compared when choosing one to tokenize a prompt.
_DEFAULT_BLOCK_TOKENS = 16


class _KeySpace(NamedTuple):
    """What stores must have in common to share blocks."""

    model: str
    fingerprint: Fingerprint
    block_tokens: int
    salt: str


class StoredPrefix(NamedTuple):
    """The keys of a whole prompt, of which a store in ``space`` has at least the first."""

    space: _KeySpace
    namespace: Namespace
    keys: tuple[BlockKey, ...]


def _pack(chains: Mapping[int, list[int]]) -> dict[int, Sequence[int]]:
    """A request keeps its hashes while it waits, and as a list they would take as much memory as its body."""
    return {size: array("q", blocks) for size, blocks in chains.items()}


class PrefixFinder:
    """Tracks the instances that have a KV store or publish KV events.

    Args:
        is_predictive: The policy has options even with one instance per role, so a lookup is always worth its cost.
        engine: The kind of the instances. The stores of SGLang are not searched, because a router cannot compute their keys.
    """

    def __init__(
        self,
        *,
        is_predictive: bool,
        engine: str = VLLM,
        clock: Clock,
        directory: Directory,
        erased: ErasedTenants,
        get_directory_error: Callable[[], KvferryError | None],
        metrics: Metrics,
        registry: Registry,
        rng: Random,
        spawn: Spawn,
    ) -> None:
        self._engine = engine
        self._clock = clock
        self._get_directory_error = get_directory_error
        self._metrics = metrics
        self._registry = registry
        self._rng = rng
        self._spawn = spawn
        self._is_predictive = is_predictive
        self.index = Index(directory, clock)
        self._tokenizer = Tokenizer(clock, engine)
        erased.listeners.append(self._tokenizer.forget_prompts)
        self._adapters = AdapterDigests(clock)
        self._recent = RecentBlocks()
        self._monitors: dict[str, ProxyMonitor] = {}
        self._publishers: dict[str, ProxyMonitor] = {}
        self._without_cache: set[str] = set()
        self._stores: dict[_KeySpace, dict[str, NodeAddress]] = {}  # By instance name.
        self._owners: dict[NodeAddress, str] = {}

    @property
    def has_stores(self) -> bool:
        return bool(self._stores)

    def get_store(self, name: str, prefix: StoredPrefix) -> NodeInfo | None:
        """Return an instance's store, if that can hold ``prefix``."""
        return self._monitors[name].store if name in self._find_fetchers(prefix.space) else None

    def update(self, monitor: ProxyMonitor) -> None:
        self.forget(name := monitor.client.name)
        if monitor.mirror:
            self._monitors[name] = self._publishers[name] = monitor
        if not (monitor.has_prefix_cache or monitor.store):
            self._without_cache.add(name)
        if self._engine != SGLANG and (store := monitor.store) and (worker := store.worker):
            self._monitors[name] = monitor
            self._owners[store.address] = name
            space = _KeySpace(monitor.instance.models[0], worker.fingerprint, worker.layout.block_tokens, store.key_salt)
            self._stores.setdefault(space, {})[name] = store.address

    def forget(self, name: str) -> None:
        self._monitors.pop(name, None)
        self._publishers.pop(name, None)
        self._without_cache.discard(name)
        for space, members in list(self._stores.items()):
            if name in members:
                self._owners.pop(members.pop(name), None)
            if not members:
                del self._stores[space]

    async def refine(self, demand: Demand, body: Mapping[str, Any], headers: Mapping[str, str]) -> Demand:
        """Return the demand with its exact length and hits, or unchanged if the prompt cannot be tokenized."""
        return found[0] if (found := await self.search(demand, body, headers)) else demand

    async def search(
        self, demand: Demand, body: Mapping[str, Any], headers: Mapping[str, str], *, is_queued: bool = False, path: str = ""
    ) -> tuple[Demand, StoredPrefix | None] | None:
        """Return the refined demand and the longest stored prefix, or None if the prompt was not tokenized.

        A prompt is tokenized only if placement has a choice, or if the request ``is_queued`` and could prefetch.
        ``path`` is its API, by default chat or completions. Of a prompt with media, only the turns before those are tokenized.
        """
        opening = await offload(demand.prompt_bytes, cut_opening, body) if demand.num_media else None
        if opening is None:
            return await self._search_text(demand, body, headers, is_queued=is_queued, path=path)
        found = await self._search_text(replace(demand, hit_ratios={}), opening, headers, is_queued=is_queued, path=path)
        if found is None:
            return None
        exact, stored = found
        return extend_hits(demand, opening, exact), stored

    async def _search_text(
        self, demand: Demand, body: Mapping[str, Any], headers: Mapping[str, str], *, is_queued: bool, path: str
    ) -> tuple[Demand, StoredPrefix | None] | None:
        remember_salt(str(body.get("cache_salt") or ""))
        candidates = self._list_candidates(demand.model, needs_choice=not (is_queued or self._is_predictive))
        if not candidates:
            return None
        seconds = _QUEUED_TOKENIZE_SECONDS if is_queued else _TOKENIZE_SECONDS
        tokenizer = self._choose_tokenizer(candidates)
        if tokenizer is None:
            self._count_fallback("no_cache_reports", is_queued=is_queued)
            return None
        adapter = demand.model if demand.model in tokenizer.adapters else None
        salt = body.get("cache_salt") or ""
        root = tuple(filter(None, (adapter, salt)))
        turn = None if demand.num_media or is_queued else self._tokenizer.recall(body, path)
        if turn is not None and (estimate := self._estimate_turn(demand, root, turn)):
            if turn.needs_rendering:
                _ = self._spawn(self._learn_turn(tokenizer, root, retain(body), headers, path))
            return estimate, None
        has_plugin = Feature.RENDER in tokenizer.features
        try:
            tokens = await self._tokenizer.tokenize(tokenizer.client, body, headers, seconds, path=path, has_plugin=has_plugin)
        except NotTokenizedError as error:
            self._count_fallback(str(error), is_queued=is_queued)
            return None
        hits = dict(demand.hit_ratios)
        chains, num_cached = self._apply_events(hits, root, tokens)
        longest = None
        stored_ratios = demand.stored_ratios
        fetchers = demand.fetchers
        spaces = [] if self._get_directory_error() else [each for each in self._stores if each.model in tokenizer.instance.models]
        digest = None
        if adapter and spaces:
            digest = await self._adapters.find(tokenizer.client, adapter, headers, seconds) if has_plugin else None
            if digest is None:
                self._count_fallback("adapter", is_queued=is_queued)
                spaces = []
        for space in spaces:
            keys, stored = await self._find_stored(space, Namespace(salt), tokens, digest)
            for name, ratio in stored.items():
                # A hand-off skips only what the decode engine itself caches. Without events, its store is the best evidence.
                if name not in self._publishers or self._publishers[name].instance.role.prefills:
                    hits[name] = max(ratio, hits.get(name, 0.0))
            if max(stored.values(), default=0) > max(stored_ratios.values(), default=0):
                stored_ratios = stored
                fetchers = self._find_fetchers(space)
                longest = StoredPrefix(space, Namespace(salt), tuple(keys))
        num_stored = round(max(stored_ratios.values(), default=0) * len(tokens))
        self._tokenizer.confirm(tokens, max([num_stored, *num_cached.values()]))
        refined = replace(
            demand,
            hit_ratios=hits,
            prompt_tokens=len(tokens),
            block_hashes=_pack(chains),
            stored_ratios=stored_ratios,
            stored_bytes_per_token=self._measure_stored_token(stored_ratios),
            fetchers=fetchers,
        )
        return self._follow_evictions(refined, num_cached), longest

    def count_unsupported(self, model: str) -> None:
        """Count a request that cannot be searched for, if placement has a choice."""
        if self._list_candidates(model, needs_choice=not self._is_predictive):
            self._count_fallback("unsupported", is_queued=False)

    def _estimate_turn(self, demand: Demand, root: tuple[str, ...], turn: NextTurn) -> Demand | None:
        """Refine the demand from the known part of its prompt, or return None if the rest could change its placement."""
        known_hits = dict(demand.hit_ratios)
        chains, num_cached = self._apply_events(known_hits, root, turn.known)
        hits = estimate_hits(turn, known_hits, self._registry.records, self._clock.now())
        if hits is None or not hits.keys() <= self._publishers.keys():
            return None
        refined = replace(demand, hit_ratios=hits, prompt_tokens=turn.num_tokens, block_hashes=_pack(chains))
        # The stores were not searched, and probably keep what the engines evict.
        return refined if self._stores else self._follow_evictions(refined, num_cached)

    def _follow_evictions(self, refined: Demand, num_cached: Mapping[str, int]) -> Demand:
        """Let a new demand notice evictions. SGLang's mean little, because HiCache may keep the prefix in host memory."""
        if num_cached and self._engine == VLLM:
            refined.find_evictions = Evictions(refined, num_cached, self._publishers, self._clock).find
        return refined

    async def _learn_turn(
        self, monitor: ProxyMonitor, root: tuple[str, ...], body: Mapping[str, Any], headers: Mapping[str, str], path: str
    ) -> None:
        """Tokenize a turn that has been placed already, so that it is known at the next one."""
        await asyncio.sleep(_LEARN_DELAY_SECONDS)
        has_plugin = Feature.RENDER in monitor.features
        with suppress(NotTokenizedError, OverloadedError):
            tokens = await self._tokenizer.tokenize(
                monitor.client, body, headers, _TOKENIZE_SECONDS, path=path, has_plugin=has_plugin
            )
            _, num_cached = self._apply_events({}, root, tokens)
            self._tokenizer.confirm(tokens, max(num_cached.values(), default=0))

    def _count_fallback(self, cause: str, *, is_queued: bool) -> None:
        if not is_queued:  # Otherwise it was counted on arrival, or placement has no choice.
            self._metrics.counter("exact_routing_fallbacks").labels(cause).inc()

    def _list_candidates(self, model: str, *, needs_choice: bool) -> list[Sequence[str]]:
        """Return the ready instances of each role, prefill first. With ``needs_choice``, omit a role with only one engine."""
        registry = self._registry
        roles: list[Sequence[str]] = []
        for side in (0, 1):
            names = registry.list_ready(model, self._engine, side)
            if self._without_cache.issuperset(names):  # SGLang's decode instances have no prefix cache by default.
                continue
            if names and (
                not needs_choice or registry.records[names[0]].num_ranks > 1 or any(each != names[0] for each in names)
            ):
                roles.append(names)
        return roles

    def _choose_tokenizer(self, candidates: Sequence[Sequence[str]]) -> ProxyMonitor | None:
        """Return a lightly loaded tracked instance of the first role that has any, if possible one that renders every API."""

        def rank(name: str) -> tuple[bool, float]:
            return Feature.RENDER not in self._monitors[name].features, self._registry.records[name].load

        for names in candidates if self._monitors else ():
            start = self._rng.randrange(len(names))
            rotated = chain(names[start:], names[:start])
            if tracked := list(islice(filter(self._monitors.__contains__, rotated), _NUM_TOKENIZERS)):
                return self._monitors[min(tracked, key=rank)]
        return None

    def _apply_events(
        self, hits: dict[str, float], root: tuple[str, ...], tokens: Tokens
    ) -> tuple[dict[int, list[int]], dict[str, int]]:
        """Correct ``hits``. Return the prompt's hashes by block size, and the tokens that each instance caches."""
        if not (self._publishers and len(tokens)):
            return {}, {}
        search = PromptSearch(root, tokens)
        search.run(self._publishers)
        self._drop_estimates(hits, search, len(tokens))
        for name, num_tokens in chain(search.num_cached.items(), search.num_inferred.items()):
            hits[name] = max(hits.get(name, 0.0), num_tokens / len(tokens))
        return search.chains, search.num_cached

    def _drop_estimates(self, hits: dict[str, float], search: PromptSearch, num_tokens: int) -> None:
        """Remove the history's hits where a mirror is complete, except for a prefix that is too new to have been reported."""
        now = self._clock.now()
        size = min(search.chains, default=_DEFAULT_BLOCK_TOKENS)
        blocks = search.hash_prompt(size)
        num_recent = self._recent.count_leading(blocks, now) * size
        self._recent.add(blocks, now)
        holders = (name for name, num_cached in search.num_cached.items() if num_cached >= num_recent)
        reported_roles = {self._publishers[name].instance.role for name in holders} if num_recent else set()
        for name in hits.keys() & self._publishers.keys():
            monitor = self._publishers[name]
            if monitor.mirror and monitor.mirror.is_complete:
                expected = hits.pop(name)
                if num_recent and monitor.mirror.ranks[0].is_delayed and monitor.instance.role not in reported_roles:
                    hits[name] = min(expected, num_recent / num_tokens)

    async def _find_stored(
        self, space: _KeySpace, namespace: Namespace, tokens: Tokens, adapter_digest: bytes | None
    ) -> tuple[list[BlockKey], dict[str, float]]:
        """Return the prompt's keys, and the fraction of it that each instance stores."""
        weights, lookahead = split_salt(space.salt)
        extra_keys = [weights.encode()] if weights else []
        if adapter_digest:
            extra_keys = [weights.encode(), adapter_digest]
        arguments = namespace, space.fingerprint, space.block_tokens, *shift_prompt(tokens, extra_keys, lookahead)
        keys = await offload(tokens.nbytes, hash_keys, *arguments)
        found = await self.index.shares(keys)
        scale = len(keys) * space.block_tokens / len(tokens)
        members = self._stores.get(space, {})  # A store that has moved on to other weights still lists its old blocks.
        return keys, {
            name: scale * ratio for address, ratio in found.items() if (name := self._owners.get(address, "")) in members
        }

    def _measure_stored_token(self, names: Iterable[str]) -> float:
        """Return the bytes that a token takes in the stores of these instances, or 0 if none has a store."""
        for name in names:
            store = self._monitors[name].store if name in self._monitors else None
            if store and store.worker:
                layout = store.worker.layout
                return layout.tp_size * layout.block_bytes / layout.block_tokens
        return 0.0

    def _find_fetchers(self, space: _KeySpace) -> Container[str]:
        """Include stores without a salt, because a store learns its engine's weights only from the first request."""
        members = self._stores.get(space, {})
        unsalted = space.salt and self._stores.get(space._replace(salt=""))
        return ChainMap(members, unsalted) if unsalted else members
