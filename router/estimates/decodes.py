"""Counts the responses of one instance, the KV that they take, and its hand-offs. Pure."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

from kvferry.router.estimates.lengths import Responses
from kvferry.router.estimates.prefix_tree import Prefixes, PrefixTree
from kvferry.router.estimates.stalls import Streams


@dataclass(slots=True)
class DecodeLoad:
    """The requests that decode on one instance, or will after their prefill.

    Attributes:
        num_decodes: The flights among them, whose prompts have ``decode_tokens``.
        num_foreign: Requests that are no flight here, when the engine's metrics were last read.
        num_mirrored_decodes: The other routers' part of ``num_decodes``, which has ``mirrored_tokens``.
        num_awaiting_prefill: The part of ``num_decodes`` that is still in a prefill queue. It has ``awaiting_tokens``.
        num_distant: The part of ``num_awaiting_prefill`` that will start only after the present responses have ended. It has
            ``distant_tokens``.
        prompts: Those of ``num_decodes`` that can share KV. They would count ``shared_tokens`` more than once.
        responses: What is expected of ``num_decodes``, without the distant part.
        streams: The responses of ``num_decodes``.
        adapters: The number of flights that use each adapter there.
        freed_at: When a response last left it.
    """

    num_decodes: int = 0
    decode_tokens: int = 0
    num_foreign: int = 0
    num_mirrored_decodes: int = 0
    mirrored_tokens: int = 0
    num_awaiting_prefill: int = 0
    awaiting_tokens: int = 0
    num_distant: float = 0.0
    distant_tokens: float = 0.0
    prompts: PrefixTree = field(default_factory=PrefixTree)
    shared_tokens: int = 0
    responses: Responses = field(default_factory=Responses)
    streams: Streams = field(default_factory=Streams)
    adapters: Counter[str] = field(default_factory=Counter)
    freed_at: float = -math.inf

    @property
    def unique_fraction(self) -> float:
        """The part of ``decode_tokens`` that is left if each shared prefix counts once."""
        return 1 - self.shared_tokens / self.decode_tokens if self.shared_tokens else 1.0

    def measure_unshared(self, prefixes: Prefixes) -> float:
        """Return the fraction of a further prompt whose KV no request here has."""
        return 1 - self.prompts.match(prefixes)

    def add_prompt(self, count: int, prefixes: Prefixes, num_tokens: int) -> None:
        """Add or remove the prompt of a flight. Without ``prefixes``, it shares no KV."""
        self.decode_tokens += count * num_tokens
        if not prefixes:
            return
        last_key, last_end = prefixes[-1]
        num_own = self.prompts.add(prefixes, num_tokens) if count > 0 else self.prompts.remove(last_key)
        self.shared_tokens += count * (round(last_end * num_tokens) - num_own)

    def predict_batch(self, mean_prompt_tokens: float) -> tuple[float, float]:
        """Return the requests with which a response that starts soon would share its steps, and their prompt tokens."""
        num_requests = self.num_decodes - self.num_distant + self.num_foreign
        num_tokens = self.decode_tokens - self.distant_tokens + self.num_foreign * mean_prompt_tokens
        return num_requests, num_tokens

    def add_awaiting(self, count: int, num_tokens: int, distant_fraction: float) -> None:
        """Add or remove a request that will decode here after its prefill."""
        self.num_awaiting_prefill += count
        self.awaiting_tokens += count * num_tokens
        self.num_distant += count * distant_fraction
        self.distant_tokens += count * distant_fraction * num_tokens
        if not self.num_awaiting_prefill:  # Rounding errors must not outlast the queue.
            self.num_distant = 0.0
            self.distant_tokens = 0.0


@dataclass(slots=True)
class KvUsage:
    """The KV cache of one instance, in tokens.

    Attributes:
        capacity_tokens: The size of the engine's KV cache.
        max_cached_tokens: The size of its prefix cache or of its store's memory, whichever is larger. Infinity is unknown.
        shares_prefixes: Its requests share the KV of their common prefixes. That takes one prefix cache for all of them.
        used_tokens: The KV of all running requests when the engine's metrics were last read, or None before that.
        unseen_tokens: By how much ``used_tokens`` exceeded the prompts of its flights, as by their output.
        sending_tokens: The prompts that it computes for other instances.
        kv_share: The KV that a prompt token took in its last report. Sliding windows make it less than 1, and so do
            shared prefixes that the router does not see.
        is_short_for_prompts: When requests last waited for room, the known prompts alone exceeded its capacity.
    """

    capacity_tokens: float = math.inf
    max_cached_tokens: float = math.inf
    shares_prefixes: bool = False
    used_tokens: float | None = None
    unseen_tokens: float = 0.0
    sending_tokens: int = 0
    kv_share: float = 1.0
    is_short_for_prompts: bool = False


@dataclass(slots=True)
class Handoffs:
    """The KV that one instance sends and receives.

    Attributes:
        total_received_seconds: The time for which the KV of all hand-offs to it would have filled a typical NIC.
        num_recent_handoffs: A fading count of its prefills for others. ``num_recent_responses`` counts its other requests.
        receiving_until: When the KV of the streams that move there should have arrived.
    """

    total_received_seconds: float = 0.0
    num_recent_handoffs: float = 0.0
    num_recent_responses: float = 0.0
    receiving_until: float = -math.inf
