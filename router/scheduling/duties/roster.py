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
# As streams go from the first to the second part of their instances' capacity, decode's share is rounded up more readily.
_LOW_UTILIZATION = 0.72
_HIGH_UTILIZATION = 0.87
# Streams that have only this part of the instances that they need leave no room for more.
_FULL_FRACTION = 0.9
# The share may differ from the decoding instances by this much in either direction, so that noise changes no duty.
_MARGIN_INSTANCES = 0.15
_MARGIN_FRACTION = 0.02
# Streams that fill their instances get more at once and for this long, as far as prefill can spare them.
_SURGE_SECONDS = 60.0
# A surge ends early once the streams need this part of it.
_SURGE_END = 0.5
# Streams that need this multiple of their instances do not wait for the mean of prefill's need to fade.
_URGENT_OVERLOAD = 1.45
# A surge may use part of the margin in decode's need, and may leave prefill short of this part of an instance.
_SURGE_TOLERANCE = 0.95
_MAX_PREFILL_SHORTFALL = 0.35
# Until the lengths of responses are known, decode keeps this part of the pool, and this multiple of its need.
_MIN_INITIAL_FRACTION = 1 / 5
_INITIAL_RESERVE = 1.5
# It gets back what it has given to prefill once its streams have grown so far that it has only this multiple.
_MIN_INITIAL_RESERVE = 1.25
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
        self._is_surging = False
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
        min_number, max_number = map(count, self._find_range(needs, len(records)))
        steady = max(min_number, min(number, max_number))
        reason = _explain_share(needs.mean if needs.is_known else needs.load)
        may_follow = needs.is_known and steady == number < max_number and not self._is_surging
        if may_follow and self._is_used_by_others(flexible[number]):
            steady += 1
            reason = "Another router sends it streams."
        surging = count(self._follow_surge(needs, totals[steady], len(records), now))
        is_surging = surging > steady
        if steady != number:
            self._decoding_fraction = totals[steady] / len(records)
        if steady != number or is_surging or self._is_surging:
            self._changed_at = now
            self.reason = _explain_surge(needs) if is_surging else reason
        self._is_surging = is_surging
        num_decoding = max(steady, surging)
        return {each: Role.DECODE if index < num_decoding else Role.PREFILL for index, each in enumerate(flexible)}

    def _find_range(self, needs: Needs, num_instances: int) -> tuple[float, float]:
        """Return the sizes between which the mix of the load gives no reason for a change."""
        if not needs.is_known:
            min_size = min(_MIN_INITIAL_RESERVE * needs.current.num_instances, num_instances / 2)
            return min_size, _find_max_initial_size(needs, num_instances)
        absorbed = _find_absorbed_fraction(needs, num_instances)
        share = _find_share(needs.mean, num_instances, absorbed)
        margin = _MARGIN_INSTANCES + _MARGIN_FRACTION * share if self._was_known else 0.0
        self._was_known = True
        # Prefill stops if its KV has nowhere to go. So however long its queues are, decode gets room for what it delivers.
        floor = min(_FULL_FRACTION * needs.recent.streams, num_instances - 1)
        kept = min(needs.recent.streams, num_instances - 1)
        return max(share - (1 - absorbed) * margin, floor), max(share + (1 + absorbed) * margin, kept)

    def _follow_surge(self, needs: Needs, size: float, num_instances: int, now: float) -> float:
        """Return the size that the running streams have recently needed, as far as prefill could spare it."""
        required = needs.current.num_instances
        is_urgent = required > _URGENT_OVERLOAD * size
        num_prefills = max(needs.load.prefill, needs.num_backlogged)
        if not is_urgent:
            num_prefills = max(num_prefills, needs.mean.prefill)
        surge = min(_SURGE_TOLERANCE * required, _find_spare_size(num_prefills, needs.mean, num_instances))
        has_ended = required < _SURGE_END * self._surge or now - self._surge_at > _SURGE_SECONDS
        if surge >= self._surge or has_ended:
            self._surge = surge
            self._surge_at = now
        return self._surge

    def _is_used_by_others(self, record: Record) -> bool:
        return record.backlog.mirrored_decode_at > self._changed_at + _AGREEMENT_SECONDS


def _find_absorbed_fraction(needs: Needs, num_instances: int) -> float:
    """Return the part of the decoding instances' spare time that counts as capacity for prefill.

    It lets a pool divide an instance between the phases. That stalls streams, so it applies only once they need the room.
    """
    num_decoding = max(1, math.ceil(_find_share(needs.mean, num_instances, absorbed=0.0) - _MARGIN_INSTANCES))
    utilization = needs.mean.decode / num_decoding
    urgency = (utilization - _LOW_UTILIZATION) / (_HIGH_UTILIZATION - _LOW_UTILIZATION)
    return needs.stall_tolerance * max(0.0, min(urgency, 1.0))


def _find_share(mean: Split, num_instances: int, absorbed: float) -> float:
    """Return a size which, rounded up, leaves the busier phase as little load per instance as possible."""
    if num_instances * (1 - mean.decode_fraction) < _MIN_PREFILL_SHARE:
        return num_instances
    return (num_instances - 1 + absorbed) * mean.decode_fraction


def _find_max_initial_size(needs: Needs, num_instances: int) -> float:
    """Return the size that may decode before the lengths of responses are known. It gives way only to an overload of prefill."""
    # The streams of a large pool vary less for its size, so it needs a smaller part in reserve.
    reserve = min(_MIN_INITIAL_FRACTION * num_instances, math.sqrt(num_instances))
    min_size = max(reserve, _INITIAL_RESERVE * needs.current.num_instances)
    return max(min_size, num_instances - needs.load.prefill)


def _find_spare_size(num_busy: float, mean: Split, num_instances: int) -> float:
    """Return a size which, rounded up, leaves enough instances for prefills that keep ``num_busy`` of them busy.

    Short queues take spare instances in proportion to the square root of the need. Fewer suffice if most instances decode,
    because long responses tolerate some prefills among their steps.
    """
    num_prefills = num_busy + math.sqrt(num_busy) * (1 - mean.decode_fraction)
    return num_instances - num_prefills + _MAX_PREFILL_SHORTFALL - 1


def _explain_surge(needs: Needs) -> str:
    return f"The running streams need {needs.current.num_instances:.1f} instances to stay within the {needs.current.limit}."


def _explain_share(mean: Split) -> str:
    return f"The load takes {mean.decode:.2f} instances for decode, and {mean.prefill:.2f} for prefill."
