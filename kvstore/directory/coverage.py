"""Decides whether a pool reports every key or only a few, and says why peers may miss its blocks. Pure; ``now`` is in seconds."""

from __future__ import annotations

import math

from kvferry.common.backoff import double_delay

# A pool that a full directory has refused tries its older keys again after a delay, which doubles up to the maximum.
_FIRST_RETRY_SECONDS = 2.0
_MAX_RETRY_SECONDS = 300.0
# Reports that have failed for less time are not announced, because they do so whenever the directory restarts.
_FAILING_SECONDS = 5.0


class Coverage:
    """Follows the outcomes of a pool's reports.

    Attributes:
        has_unrelated_keys: Whether clients name the pool's blocks, and so may look up any of them alone.
    """

    def __init__(self) -> None:
        self.has_unrelated_keys = False
        self._refusal = ""
        self._retry_seconds = 0.0
        self._retry_at = -math.inf
        self._sparse_until = -math.inf
        self._failure = ""
        self._failure_at = -math.inf
        self._failing_since = math.inf

    def is_sparse(self, now: float) -> bool:
        """Return whether to report only a few keys of each prefix. That is also the first remedy for a full directory."""
        return now < self._sparse_until or not self.has_unrelated_keys

    def may_retry(self, now: float) -> bool:
        """Return whether to report the keys again for which the directory had no room."""
        return now >= self._retry_at

    def note_success(self, now: float, *, is_complete: bool) -> None:
        """Record that the directory agrees with the pool. ``is_complete`` says that no key is left to report or withheld."""
        self._failing_since = math.inf
        if is_complete and not (now < self._sparse_until and self.has_unrelated_keys):
            self._refusal = ""
            self._retry_seconds = 0.0

    def note_refusal(self, why: str, now: float) -> None:
        """Record that the directory is full."""
        self._refusal = self._refusal or why
        if not self.is_sparse(now):
            self._sparse_until = now + _MAX_RETRY_SECONDS
        if now >= self._retry_at:
            self._retry_seconds = double_delay(self._retry_seconds, _FIRST_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        self._retry_at = now + self._retry_seconds

    def note_failure(self, why: str, now: float) -> None:
        # The cause is announced, so it is renewed only now and then: its text can differ from one call to the next.
        if now < self._failing_since or now - self._failure_at >= _FAILING_SECONDS:
            self._failure = why
            self._failure_at = now
        self._failing_since = min(self._failing_since, now)

    def explain(self, now: float) -> str:
        """Return why the directory lacks some of the pool's blocks, or an empty string."""
        return self._failure if now - self._failing_since >= _FAILING_SECONDS else self._refusal
