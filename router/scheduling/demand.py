"""What the scheduler knows about a request. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field, replace

from kvferry.common.protocol.generation import REFERENCE
from kvferry.errors import KvferryError

# A smaller hit counts as a miss. Otherwise the first instance to cache a common system prompt would attract nearly all requests.
MIN_HIT_RATIO = 0.3

MAX_LOOKUP_AGE_SECONDS = 5.0
"""Stores report no evictions to routers, so a request that has queued for this long has its stored prefix looked up again."""


@dataclass(slots=True)  # It is never modified, but a frozen dataclass takes four times as long to create.
class Demand:
    """What a request needs from the instances that serve it.

    Attributes:
        num_tokens: Always 0, because each engine checks by itself whether a request fits into its KV cache.
        hit_ratios: The fraction of the prompt that each instance caches, by instance name.
        hit_weight: The number of in-flight requests that a full hit on the prefill instance outweighs.
        aggregated: The request cannot be split.
        only: The one instance that can serve the request, if it depends on state there.
        needs_handoff: Instances of the role decode cannot prefill, so a pair that recently failed is the last resort. An
            instance that serves alone can still take it.
        prompt_tokens: The prompt's length, or 0 if the router has not tokenized it.
        prompt_bytes: The size of its text, from which an unknown length is estimated.
        stored_ratios: The fraction of the prompt that others can fetch from each instance's KV store.
        fetchers: The instances that can fetch from those stores, or None for all.
        streams: The router sees when the first token is generated.
        prefetched_at: The instance that started to restore the prefix while the request was queued, if any.
        block_hashes: The prompt's hashes in the mirrors of KV events, by block size, for choosing a data-parallel rank.
        sibling_prefill: The instance that has just prefilled another sample of the same request. It is used if it is available.
        is_prefill_only: The request generates nothing, and a prefill instance must serve it alone.
        prefixes: (hash, fraction of the prompt) for prefixes of increasing length, as in the routing history.
        has_right_of_way: Its tenant is within its share, while another one has more requests than the instances can take.
        max_output_tokens: The most that each of its sequences may still generate, or 0 if the request sets no limit.
        min_output_tokens: The least. With ``ignore_eos``, that is its limit.
        num_samples: The sequences that it generates, for all of its prompts together.
        is_adapter: ``model`` is an adapter, which needs one of an engine's adapter slots.
        num_media: The images, videos and sounds in its prompt.
        num_waiting: The requests that stayed in the routers' queues when it was admitted.
        too_short: The instances whose context is probably too short for it, or that lack a medium which it names only by its ID.
            They are the last resort.
        find_evictions: Returns the hit ratio that is left in each engine which has evicted some of it since the lookup.
        stored_bytes_per_token: The size of its KV in the stores, or 0 if that is unknown.
        max_backlog: The seconds of prefill that an instance should have queued at most, while requests wait in routers.
        crowded: The instances on which it would displace a session, as admission has found.
        without_rank: The instances that lack the data-parallel rank which it names. They are not even the last resort.
    """

    model: str
    num_tokens: int = 0
    hit_ratios: Mapping[str, float] = field(default_factory=dict)
    hit_weight: float = 1.0
    aggregated: bool = False
    engine: str = REFERENCE
    only: str | None = None
    needs_handoff: bool = False
    prompt_tokens: int = 0
    prompt_bytes: int = 0
    stored_ratios: Mapping[str, float] = field(default_factory=dict)
    fetchers: Container[str] | None = None
    streams: bool = True
    prefetched_at: str = ""
    block_hashes: Mapping[int, Sequence[int]] = field(default_factory=dict)
    sibling_prefill: str = ""
    is_prefill_only: bool = False
    prefixes: Sequence[tuple[int, float]] = ()
    has_right_of_way: bool = False
    max_output_tokens: int = 0
    min_output_tokens: int = 0
    num_samples: int = 1
    is_adapter: bool = False
    num_media: int = 0
    num_waiting: int = 0
    too_short: frozenset[str] = frozenset()
    find_evictions: Callable[[], Mapping[str, float]] = field(default=dict, compare=False)
    stored_bytes_per_token: float = 0.0
    max_backlog: float = math.inf
    crowded: frozenset[str] = frozenset()
    without_rank: frozenset[str] = frozenset()

    def refresh_hits(self) -> Demand:
        """Return the demand with its present hits. Under overload, many are evicted while their requests wait."""
        evictions = self.find_evictions()
        if not evictions:
            return self
        hits = dict(self.hit_ratios)
        for name, ratio in evictions.items():
            hits[name] = min(hits.get(name, 0.0), max(ratio, self.stored_ratios.get(name, 0.0)))
        return replace(self, hit_ratios={name: ratio for name, ratio in hits.items() if ratio})

    def release_hashes(self) -> None:
        """Free the hashes of a request that is streaming, and keep their block sizes.

        They take an eighth of the memory of its body.
        """
        if isinstance(self.block_hashes, dict):
            self.block_hashes.update(dict.fromkeys(self.block_hashes, ()))


def has_prompt(demand: Demand) -> bool:
    """Return whether a request needs prefill, unlike one that tokenizes text or reads a stored response."""
    return bool(demand.prompt_tokens or demand.prompt_bytes)


@dataclass(slots=True)
class Failures:
    """Where a request has failed. It uses ``pairs`` again only as a last resort, and the named instances never.

    Attributes:
        excluded: Instances that it must not use although they have not failed.
    """

    pairs: set[tuple[str, str]] = field(default_factory=set)
    prefills: dict[str, KvferryError] = field(default_factory=dict)
    decodes: dict[str, KvferryError] = field(default_factory=dict)
    excluded: set[str] = field(default_factory=set)
