"""Learns how likely a cached prompt is to be continued, by the time for which it has been idle. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping

import numpy as np

from kvferry.router.estimates.caches import CacheReplay, find_continued
from kvferry.router.estimates.fits import Ratio
from kvferry.router.estimates.prefix_tree import Prefixes

# Older prompts are forgotten, which bounds the memory.
_MAX_PROMPTS = 8192
# The odds come from this many mean pauses between two turns, so that they follow a change of the traffic at its own pace.
_NUM_WINDOW_PAUSES = 4


class Reuse:
    """The recent prompts of one model, on all its instances. Each weighs as much as the tokens that it shares with no other."""

    def __init__(self) -> None:
        self._numbers = OrderedDict[int, int]()  # Of the prompts that have not been continued, by their last hash.
        self._mean_pause = Ratio(0.0)  # Long pauses weigh more, so that retries do not count.
        self._first_number = 0
        self._num_rows = 0
        # A row for each prompt. The last three columns describe the prompt that it has continued.
        self._table = np.zeros((5, 2 * _MAX_PROMPTS))
        self._sent_at, self._idle_tokens, self._pauses, self._continued_tokens, self._hit_tokens = self._table

    def add(self, prefixes: Prefixes, num_tokens: int, caches: Mapping[CacheReplay, float], now: float) -> None:
        """Note a prompt that was sent to some caches, which are given with their sizes in tokens."""
        if not (prefixes and caches):
            return
        row = self._append_row(now)
        continued = find_continued(prefixes, self._numbers)
        if continued is not None:
            earlier_row = self._numbers.pop(continued) - self._first_number
            pause = float(now - self._sent_at[earlier_row])
            self._mean_pause.add(pause**2, pause)
            self._pauses[row] = pause
            self._continued_tokens[row] = self._idle_tokens[earlier_row]
            if any(cache.has_prompt(continued) for cache in caches):
                self._hit_tokens[row] = self._idle_tokens[earlier_row]
            self._idle_tokens[earlier_row] = 0
        own_tokens = []
        for cache, max_tokens in caches.items():
            cache.forget(self._sent_at[max(0, row - _MAX_PROMPTS)])
            own_tokens.append(cache.add(prefixes, num_tokens, max_tokens, now))
        self._idle_tokens[row] = min(own_tokens)
        number = self._first_number + row
        self._numbers[prefixes[-1][0]] = number
        if next(iter(self._numbers.values())) <= number - _MAX_PROMPTS:
            self._numbers.popitem(last=False)

    def match_earlier_turn(self, prefixes: Prefixes) -> float:
        """Return the fraction of a prompt that the one which it would continue covers, or 0 if there is none."""
        return next((end for key, end in reversed(prefixes) if key in self._numbers), 0.0)

    @property
    def has_seen_reuse(self) -> bool:
        return self._mean_pause.value > 0

    def estimate_odds(self, used_at: float, num_tokens: float, now: float) -> float:
        """Return the odds that a prompt which has been idle since ``used_at`` will be continued.

        Of the prompts that were recently idle for that long, they compare those that were continued with those that were not.
        A prompt counts as not continued only after a mean pause. So does one more of ``num_tokens``, so that a few samples
        cannot give high odds.
        """
        window = _NUM_WINDOW_PAUSES * self._mean_pause.value
        ended_at = min(used_at, now - self._mean_pause.value)
        end = self._num_rows
        first_recent, first_idle, end_idle = self._sent_at[:end].searchsorted((now - window, ended_at - window, ended_at))
        is_longer = self._pauses[first_recent:end] >= now - used_at
        num_continued = self._continued_tokens[first_recent:end].dot(is_longer)
        num_idle = self._idle_tokens[first_idle:end_idle].sum()
        return float(num_continued / (num_idle + num_tokens))

    def measure_working_set(self, since: float, max_pause: float, now: float) -> float:
        """Return the mean number of tokens that the caches have kept for the turns that hit them, by Little's law.

        Only ``max_pause`` seconds of each pause count.
        """
        if self._first_number:  # Earlier rows are gone.
            since = max(since, float(self._sent_at[0]))
        end = self._num_rows
        first = self._sent_at[:end].searchsorted(since)
        token_seconds = self._hit_tokens[first:end].dot(self._pauses[first:end].clip(max=max_pause))
        return float(token_seconds) / (now - since) if now > since else 0.0

    def _append_row(self, now: float) -> int:
        if self._num_rows == 2 * _MAX_PROMPTS:
            self._table[:, :_MAX_PROMPTS] = self._table[:, _MAX_PROMPTS:]
            self._table[:, _MAX_PROMPTS:] = 0
            self._first_number += _MAX_PROMPTS
            self._num_rows = _MAX_PROMPTS
        row = self._num_rows
        self._num_rows += 1
        self._sent_at[row] = now
        return row
