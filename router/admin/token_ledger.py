"""Adds up counters that restart and leave, in a form that routers can exchange. Pure.

A ledger has its totals together with the readings that they include. So a router can replace its own with any other router's: the
next readings add exactly what that one lacks. All routers keep the one that has counted the most.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

from kvferry.router.admin.latency import add_totals

# What a count of tokens stands for. Those of the misses are metric labels.
PROMPT = "prompt"
SAVED = "saved"
REQUEST_MISS = "router"
STORE_MISS = "store"
# The measured prefill time of a reading's request misses. It is a count, because stored baselines have only counts.
MICROSECONDS = "microseconds"

Counts = dict[tuple[str, str], int]
"""Tokens by their kind, and by source or cause."""

_MAX_REPORTERS = 1 << 14
# Two routers' readings that are closer than this may have been taken in the opposite order.
_REORDER_SECONDS = 5.0


class Reading(NamedTuple):
    """One reporter's counters. ``total`` falls only if it restarts. ``time`` is on the directory's clock, or 0 if unknown."""

    reporter: str
    model: str
    total: int
    counts: Counts
    time: float = 0.0

    @property
    def is_timed(self) -> bool:
        """Whether the tokens come with their measured time, and need no estimate."""
        return any(kind == MICROSECONDS for kind, _ in self.counts)


class _Baseline(Struct, array_like=True):
    """A reporter's last total, and what has been counted of it."""

    total: int = 0
    counts: Counts = {}
    time: float = 0.0


class ModelTotals(Struct):
    tokens: Counts = {}
    unpriced: Counts = {}
    seconds: dict[tuple[str, str], float] = {}
    token_seconds: float = 0.0

    def price(self) -> None:
        """Convert the new tokens to seconds, once the model has been timed."""
        if self.token_seconds:
            add_totals(self.seconds, {key: count * self.token_seconds for key, count in self.unpriced.items()})
            self.unpriced = {}


class TokenLedger(Struct):
    models: dict[str, ModelTotals] = {}
    baselines: dict[str, _Baseline] = {}

    def count_progress(self) -> int:
        """Return a number that grows with each token that is counted, and again when it is priced."""
        return sum(2 * sum(each.tokens.values()) - sum(each.unpriced.values()) for each in self.models.values())

    def add(self, reading: Reading, previous_total: int) -> None:
        """Add the growth of a reporter's counters. ``previous_total`` is from this router's own previous reading."""
        baseline = self.baselines.get(reading.reporter) or _Baseline()
        if reading.time < baseline.time or (reading.total, reading.counts) == (baseline.total, baseline.counts):
            return
        if reading.total < baseline.total:
            has_seen_fall = reading.total < previous_total <= baseline.total
            if not has_seen_fall and reading.time <= baseline.time + _REORDER_SECONDS:  # Another router's reading is newer.
                return
            baseline = _Baseline()
        growth = _find_growth(baseline.counts, reading.counts)
        add_totals(baseline.counts, growth)
        self.baselines.pop(reading.reporter, None)
        self.baselines[reading.reporter] = _Baseline(reading.total, baseline.counts, reading.time)
        if len(self.baselines) > _MAX_REPORTERS:
            del self.baselines[next(iter(self.baselines))]
        totals = self.models.setdefault(reading.model, ModelTotals())
        tokens = {key: count for key, count in growth.items() if key[0] != MICROSECONDS}
        add_totals(totals.tokens, tokens)
        if reading.is_timed:
            seconds = {(REQUEST_MISS, cause): count / 1e6 for (kind, cause), count in growth.items() if kind == MICROSECONDS}
            add_totals(totals.seconds, seconds)
        else:
            add_totals(totals.unpriced, tokens)


def _find_growth(before: Counts, counts: Counts) -> Counts:
    # An estimated split can move tokens to another source, where they must not count again.
    num_left = _count_saved(counts) - _count_saved(before)
    growth = {}
    for key, count in counts.items():
        num_added = max(0, count - before.get(key, 0))
        if key[0] == SAVED:
            num_added = max(0, min(num_added, num_left))
            num_left -= num_added
        if num_added:
            growth[key] = num_added
    return growth


def _count_saved(counts: Counts) -> int:
    return sum(count for (kind, _), count in counts.items() if kind == SAVED)
