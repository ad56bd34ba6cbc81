"""Caps the rate at which all links of a sidecar send. Times are seconds on one monotonic clock.

Each link reserves a start time for its next frame, so waiting links take turns. The frame itself is sent at line rate.
"""

from __future__ import annotations

import math
import threading

_FRAME_SECONDS = 0.002
_MIN_FRAME_BYTES = 64 << 10
# The token bucket saves up at most this many seconds of unused bandwidth, so that a sender that wakes up late can catch up.
_BURST_SECONDS = 0.005
_BACKGROUND_SHARE = 1 / 16


class RateLimiter:
    """A thread-safe token bucket.

    Attributes:
        max_frame_bytes: The frame size that keeps bursts short.
        throttled_seconds: Total time during which at least one frame had to wait.
    """

    def __init__(self, bytes_per_second: int) -> None:
        self.bytes_per_second = bytes_per_second
        self.max_frame_bytes = max(_MIN_FRAME_BYTES, int(bytes_per_second * _FRAME_SECONDS))
        self.throttled_seconds = 0.0
        self._lock = threading.Lock()
        self._free_at = self._throttled_until = self._foreground_until = self._next_background_at = -math.inf

    def reserve(self, nbytes: int, now: float, *, is_background: bool) -> tuple[bool, float]:
        """Try to reserve bandwidth for ``nbytes``. Return (True, when they may be sent) or (False, when to try again).

        Only background traffic can be refused. That happens if it has used up its fixed share of the rate while other traffic is
        being sent.
        """
        seconds = nbytes / self.bytes_per_second
        with self._lock:
            start = min(self._foreground_until, self._next_background_at)
            if is_reserved := not is_background or now >= start:
                start = max(self._free_at, now - _BURST_SECONDS)
                self._free_at = start + seconds
                if is_background:
                    self._next_background_at = now + seconds / _BACKGROUND_SHARE
                else:
                    self._foreground_until = self._free_at
            self.throttled_seconds += max(0.0, start - max(now, self._throttled_until))
            self._throttled_until = max(start, self._throttled_until)
            return is_reserved, start


class Pacer:
    """Holds the bytes that one link has reserved under the sidecar's send-rate limit. The link's lock guards it."""

    def __init__(self, limiter: RateLimiter) -> None:
        self.limiter = limiter
        self._reserved_bytes = 0
        self._start = -math.inf

    def schedule(self, nbytes: int, now: float, *, is_background: bool) -> float:
        """Reserve ``nbytes`` under the send-rate limit, and return the time until which the caller must wait.

        If that time is not after ``now``, the caller may send. Otherwise it must call again at that time, which does not reserve
        the bytes twice.
        """
        if now >= self._start and nbytes > self._reserved_bytes:
            is_reserved, start = self.limiter.reserve(nbytes - self._reserved_bytes, now, is_background=is_background)
            if not is_reserved:
                return start
            self._reserved_bytes = nbytes
            self._start = start
        return self._start

    def consume(self, nbytes: int) -> None:
        """Deduct ``nbytes``, which have just been sent, from the bytes that this link has reserved under the send-rate limit."""
        self._reserved_bytes -= nbytes
