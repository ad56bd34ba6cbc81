"""Decides which instances of a pool decode. Pure.

Prefill and decode divide the instances in proportion to their needs, so the duties depend on the mix of the load and not on its
rate. All routers order the instances by name, and the first ones decode. They thus have only that number to agree on, and each
derives it from the load that they all see.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.duties.needs import Needs
from kvferry.types import Role

# Decode's share is rounded up, unless that would add an instance for less than this part of it, or half an instance.
_MAX_SHORTFALL = 0.1
# An instance stops decoding only once the others could hold this much more, so that noise changes no duty.
_MARGIN_INSTANCES = 0.2
_MARGIN_FRACTION = 0.04
# Streams that fill their instances get more at once and for this long, if prefill keeps this multiple of its need.
_SURGE_SECONDS = 60.0
_PREFILL_RESERVE = 1.15
# After this time, the other routers have made the same change, or will not.
_AGREEMENT_SECONDS = 3.0
_ROUNDING = 1e-6


class Roster:
    """The duties of one pool. Sizes are in instances of the pool's mean capacity.

    Attributes:
        reason: A sentence that explains the latest change.
    """

    def __init__(self) -> None:
        self.reason = "Half of the instances decode until the lengths of responses are known."
        self._decoding_fraction = 0.5
        self._changed_at = -math.inf
        self._surge = 0.0
        self._surge_at = -math.inf

    def assign(self, records: Sequence[Record], needs: Needs, now: float) -> dict[Record, Role]:
        """Return the duty of each instance of role ``both``."""
        flexible = sorted((each for each in records if each.instance.role is Role.BOTH), key=lambda each: each.instance.name)
        fixed_size = sum(needs.sizes[each] for each in records if each.instance.role is Role.DECODE)
        totals = list(accumulate((needs.sizes[each] for each in flexible), initial=fixed_size))

        def count(size: float) -> int:
            """Return how many of the flexible instances must decode for that size. Some instance always does."""
            return min(bisect_left(totals, max(size - _ROUNDING, _ROUNDING)), len(flexible))

        number = count(self._decoding_fraction * len(records))
        size, reason = self._choose_size(needs, len(records), now)
        min_number = count(size)
        max_number = count(size + _MARGIN_INSTANCES + _MARGIN_FRACTION * size) if needs.is_known else len(flexible)
        chosen = max(min_number, min(number, max_number))
        if needs.is_known and chosen == number < max_number and self._is_used_by_others(flexible[number]):
            chosen += 1
            reason = "Another router sends it streams."
        if chosen != number:
            self._decoding_fraction = totals[chosen] / len(records)
            self._changed_at = now
            self.reason = reason
        return {each: Role.DECODE if index < chosen else Role.PREFILL for index, each in enumerate(flexible)}

    def _choose_size(self, needs: Needs, num_instances: int, now: float) -> tuple[float, str]:
        """Return the least size that must decode, and why."""
        mean = needs.mean
        required, limit = needs.current
        surge = min(_reduce(required), num_instances - _PREFILL_RESERVE * mean.prefill)
        if surge >= self._surge or now - self._surge_at > _SURGE_SECONDS:
            self._surge = surge
            self._surge_at = now
        share = _reduce(num_instances * mean.decode_fraction) if needs.is_known else 0.0
        if self._surge > share:
            return self._surge, f"The running streams need {required:.1f} instances to stay within the {limit}."
        return share, f"The load takes {mean.decode:.2f} instances for decode, and {mean.prefill:.2f} for prefill."

    def _is_used_by_others(self, record: Record) -> bool:
        return record.backlog.mirrored_decode_at > self._changed_at + _AGREEMENT_SECONDS


def _reduce(size: float) -> float:
    return size - min(_MAX_SHORTFALL * size, 0.5)
