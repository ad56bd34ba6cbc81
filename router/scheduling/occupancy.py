"""How full an instance is. Admission, placement, moves and autoscaling all use this one measure. Pure.

A prefix that running requests share counts once, so an agent's fork fits beside its parent. Requests of other routers, and those
on instances with several ranks or no prefix cache, count in full, corrected by the KV usage that the engine reports.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from kvferry.router.estimates.engines import Profile
from kvferry.router.fleet.records import Record


class Occupancy(NamedTuple):
    """What a response that starts soon would share an instance with, over all its data-parallel ranks.

    Attributes:
        context_tokens: The KV that a step reads.
        kv_tokens: The KV that must fit into the cache, with the responses at half of their length.
    """

    num_sequences: float
    context_tokens: float
    kv_tokens: float
    max_sequences: float
    max_kv_tokens: float

    def measure_fill(self, num_sequences: float = 0, num_tokens: float = 0) -> float:
        """Return the used part of the batch or the KV cache, whichever is fuller, with these added. Above 1, requests wait."""
        return max((self.num_sequences + num_sequences) / self.max_sequences, (self.kv_tokens + num_tokens) / self.max_kv_tokens)


def measure_occupancy(record: Record, profile: Profile) -> Occupancy:
    """Combine an instance's last report with what the routers have sent it since."""
    decodes = record.backlog.decodes
    kv = record.backlog.kv
    responses = decodes.responses
    num_requests, num_prompt_tokens = decodes.predict_batch(profile.prompt_tokens.value)
    num_grown = responses.num_tokens / 2
    num_held = decodes.decode_tokens - decodes.distant_tokens if kv.used_tokens else num_prompt_tokens
    return Occupancy(
        num_requests + responses.num_extra_samples,
        num_prompt_tokens + responses.extra_context_tokens + num_grown,
        kv.kv_share * (decodes.unique_fraction * num_held + kv.sending_tokens) + max(num_grown, kv.unseen_tokens),
        _find_max_sequences(record),
        kv.capacity_tokens or 1,
    )


def _find_max_sequences(record: Record) -> float:
    """Return the limit of an instance's batch, apart from its KV cache.

    A measured limit assumes that requests are equally large. If prompts have filled the cache, their own sizes are more exact.
    """
    batch = record.batch
    if record.backlog.kv.is_short_for_prompts and batch.max_size < math.inf:
        return batch.max_size
    return batch.num_slots


def count_adapters(record: Record) -> float:
    """Return the adapters that want one of the slots of each data-parallel rank."""
    return (len(record.backlog.decodes.adapters) + len(record.batch.foreign_adapters)) / record.num_ranks


def has_adapter(record: Record, name: str) -> bool:
    return name in record.backlog.decodes.adapters or name in record.batch.foreign_adapters
