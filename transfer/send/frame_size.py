"""Chooses the size of a link's frames, the batches in which it writes pages, from its measured rate. Pure (no I/O).

A frame costs each end the same Python time whatever its size, so frames of a fixed duration bound that overhead at any rate. If
nothing else uses the link, a hand-off whose pages are all ready at once may use larger frames.

A new hand-off can wait behind the frames in flight. If a link suddenly slows, those can be two or three frames of the old size,
after which frames shrink. Priorities and cancellation are not delayed by large frames, because the transport applies them to
small slices of a frame. Frames of background traffic and of rate-limited links keep the base size.
"""

from __future__ import annotations

from kvferry.transfer.send.session import FRAME_BYTES

MAX_SCALE = 64

_FRAME_SECONDS = 0.004
# The rate is measured over at least this many bytes, because fewer would only measure round-trip latency.
_SAMPLE_BYTES = 4 * FRAME_BYTES
# The most full-size writes (frames) in flight on a link at once. Concurrent writes finish close together, which would inflate the
# measured link rate. The measurement therefore takes the elapsed time to be at least a write's latency divided by this number.
_MAX_FULL_FRAMES = 4
# The size of a link's writes (frames) follows its measured rate, which is normally updated only after enough bytes have been
# delivered. A write that takes this long forces an update, even if it was cancelled and delivered nothing, so that frames shrink
# promptly on a stalled link.
_STALL_SECONDS = 0.1
# The size limit of a single network write, in multiples of FRAME_BYTES. With default settings, each batch of KV that a decode
# rank stages in host memory fits in one write. Larger transfers are split, so that the receiver can checksum one write while the
# next arrives.
_MAX_OVERSIZE = 128
# The maximum number of contiguous byte ranges in one frame. Computing more would noticeably delay the frame's first byte.
_MAX_RUNS = 32768


def choose_oversize(run_bytes: int) -> int:
    """Return the size limit of one write, in multiples of FRAME_BYTES, for a transfer that is alone on its link.

    ``run_bytes`` is the length of each contiguous byte range of the KV. A write has a bounded number of such ranges, so shorter
    ones give a lower limit.
    """
    return min(_MAX_OVERSIZE, run_bytes * _MAX_RUNS // FRAME_BYTES)


class FrameSizer:
    """Measures a link's rate while it has frames in flight. ``scale`` is the frame size as a multiple of FRAME_BYTES."""

    def __init__(self) -> None:
        self.scale = 1
        self._since = 0.0
        self._seconds = 0.0
        self._bytes = 0

    def start(self, now: float) -> None:
        """Record that a frame was submitted to an idle link."""
        self._since = now

    def record(self, nbytes: int, latency: float, now: float) -> None:
        """Update the frame size from the link's throughput, after frames (batches of page writes) have delivered ``nbytes``.

        ``latency`` is the number of seconds since the oldest of these frames was submitted.
        """
        self._bytes += nbytes
        self._seconds += now - self._since
        self._since = now
        if latency >= _STALL_SECONDS or (self._bytes >= _SAMPLE_BYTES and self._seconds >= _FRAME_SECONDS / 4):
            # Concurrent writes finish close together even on a slow link, so the time between completions can overstate the
            # link's rate. Use the oldest write's latency to set a lower bound on the elapsed time.
            rate = self._bytes / max(self._seconds, latency / _MAX_FULL_FRAMES)
            self.scale = max(1, min(MAX_SCALE, int(rate * _FRAME_SECONDS / FRAME_BYTES)))
            self._bytes = 0
            self._seconds = 0.0
