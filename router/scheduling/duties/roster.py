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
from kvferry.router.scheduling.duties.needs import Needs, Split
from kvferry.types import Role

# Prefill keeps an instance of its own if its share is at least this part of one.
_MIN_PREFILL_SHARE = 0.2
# The share may differ from the decoding instances by this much in either direction, so that noise changes no duty.
_MARGIN_INSTANCES = 0.15
_MARGIN_FRACTION = 0.02
# Streams that fill their instances get more at once and for this long, as far as prefill can spare them.
_SURGE_SECONDS = 60.0
# A surge may use part of the margin in decode's need, and may leave prefill short of this part of an instance.
_SURGE_TOLERANCE = 0.95
_MAX_PREFILL_SHORTFALL = 0.35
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
        self._was_known = False

    def assign(self, records: Sequence[Record], needs: Needs, now: float) -> dict[Record, Role]:
        """Return the duty of each instance of role ``both``."""
        flexible = sorted((each for each in records if each.instance.role is Role.BOTH), key=lambda each: each.instance.name)
        fixed_size = sum(needs.sizes[each] for each in records if each.instance.role is Role.DECODE)
        totals = list(accumulate((needs.sizes[each] for each in flexible), initial=fixed_size))

        def count(size: float) -> int:
            """Return how many of the flexible instances must decode for that size. Some instance always does."""
            return min(bisect_left(totals, max(size - _ROUNDING, _ROUNDING)), len(flexible))

        number = count(self._decoding_fraction * len(records))
        surge = self._follow_surge(needs, len(records), now)
        share = _find_share(needs.mean, len(records))
        margin = _MARGIN_INSTANCES + _MARGIN_FRACTION * share if self._was_known else 0.0
        self._was_known = needs.is_known
        min_size = share - margin if needs.is_known else 0.0
        max_number = count(max(share + margin, surge + margin)) if needs.is_known else len(flexible)
        chosen = max(count(max(min_size, surge)), min(number, max_number))
        reason = _explain_surge(needs) if surge > min_size else _explain_share(needs.mean)
        if needs.is_known and chosen == number < max_number and self._is_used_by_others(flexible[number]):
            chosen += 1
            reason = "Another router sends it streams."
        if chosen != number:
            self._decoding_fraction = totals[chosen] / len(records)
            self._changed_at = now
            self.reason = reason
        return {each: Role.DECODE if index < chosen else Role.PREFILL for index, each in enumerate(flexible)}

    def _follow_surge(self, needs: Needs, num_instances: int, now: float) -> float:
        """Return the size that the running streams have recently needed, as far as prefill could spare it."""
        surge = min(_SURGE_TOLERANCE * needs.current.num_instances, _find_spare_size(needs.mean, num_instances))
        if surge >= self._surge or now - self._surge_at > _SURGE_SECONDS:
            self._surge = surge
            self._surge_at = now
        return self._surge

    def _is_used_by_others(self, record: Record) -> bool:
        return record.backlog.mirrored_decode_at > self._changed_at + _AGREEMENT_SECONDS


def _find_share(mean: Split, num_instances: int) -> float:
    """Return a size which, rounded up, leaves the busier phase as little load per instance as possible."""
    if num_instances * (1 - mean.decode_fraction) < _MIN_PREFILL_SHARE:
        return num_instances
    return (num_instances - 1) * mean.decode_fraction


def _find_spare_size(mean: Split, num_instances: int) -> float:
    """Return a size which, rounded up, leaves prefill enough instances.

    Short queues take spare instances in proportion to the square root of the need. Fewer suffice if most instances decode,
    because long responses tolerate some prefills among their steps.
    """
    num_prefills = mean.prefill + math.sqrt(mean.prefill) * (1 - mean.decode_fraction)
    return num_instances - num_prefills + _MAX_PREFILL_SHORTFALL - 1


def _explain_surge(needs: Needs) -> str:
    return f"The running streams need {needs.current.num_instances:.1f} instances to stay within the {needs.current.limit}."


def _explain_share(mean: Split) -> str:
    return f"The load takes {mean.decode:.2f} instances for decode, and {mean.prefill:.2f} for prefill."
