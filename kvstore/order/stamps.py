"""The clock that all sidecars share to order puts, deletes and erases.

A *stamp* is a reading of it in nanoseconds. Data that earlier kvferry releases stored has the stamp 0.
"""

from __future__ import annotations

from kvferry.clock import Clock

SECOND = 10**9
# A lower bound on real timestamps. It distinguishes them from the small counters that earlier kvferry releases wrote into the
# same field of a disk record.
MIN_STAMP = 1 << 50
# Earlier kvferry releases did not timestamp the data that clients put. When such data arrives from a peer, it gets this
# placeholder, which is older than every real timestamp.
UNKNOWN_STAMP = 1
MAX_STAMP = 7 << 60  # The highest valid timestamp, in the year 2225. It leaves the clock room to run within 63 bits.


class FleetClock:
    """A clock that starts at ``start`` nanoseconds, advances monotonically, and jumps ahead to any later timestamp that it sees.

    Sidecars that have exchanged messages therefore agree to within a message's latency, whatever their hosts' clocks show.
    """

    def __init__(self, clock: Clock, start: int) -> None:
        self._clock = clock
        self._offset = start - int(clock.now() * SECOND)
        self._last = 0

    def stamp(self) -> int:
        """Return a timestamp that is later than all that this clock has returned or observed."""
        self._last = max(self._last + 1, int(self._clock.now() * SECOND) + self._offset)
        return self._last

    def observe(self, stamp: int) -> None:
        """Advance this clock to the timestamp ``stamp`` if it is behind, so that all its later timestamps are newer."""
        if stamp > self._last:
            self._last = stamp
            self._offset = max(self._offset, stamp - int(self._clock.now() * SECOND))

    def to_monotonic(self, stamp: int) -> float:
        """Convert a timestamp on the sidecars' shared clock to this host's monotonic clock, in seconds."""
        return (stamp - self._offset) / SECOND
